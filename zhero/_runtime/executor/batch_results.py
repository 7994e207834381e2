"""Divide the result of one call of a batch task among its jobs. `batch_calls.py` has the format."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from msgpack import packb, unpackb

from zhero._model.codec.values import encode_all
from zhero._model.schema.values import SUCCEEDED, Failure, Outcome, Status
from zhero._system.errors import ParamsInvalid, Signal

from .batch_calls import BatchRun
from .context import RunningJob
from .results import CallResult, CompositeResult, Raised, redact_failure_with, result_from_value
from .slots import ActiveRun


class ItemResults(list[Any], CompositeResult):
    """The result of a call for each of its jobs: a value that can be encoded, or a `Raised`.

    Attributes:
        returned: The values and exceptions before they were converted.
    """

    def __init__(self, job_count: int) -> None:
        super().__init__([None] * job_count)
        self.returned: list[Any] = [*self]

    def for_middleware(self) -> list[Any]:
        return self.returned

    def to_outcome(self, result_max_bytes: int) -> Outcome:
        if all(item is None for item in self):
            return SUCCEEDED
        with suppress(ParamsInvalid):  # Usually every job has a value, and encoding them together is faster.
            if Raised not in map(type, self) and max(map(len, rows := encode_all(self, "result"))) <= result_max_bytes:
                return Outcome(Status.SUCCEEDED, packb(rows))
        results = [item if type(item) is Raised else result_from_value(item, result_max_bytes) for item in self]
        return Outcome(Status.SUCCEEDED, packb([*map(_to_row, results)]))


def item_errors(call: RunningJob) -> list[BaseException]:
    """Return the exceptions with which jobs of a call have failed, although the call has returned."""
    results: list[object] = getattr(call, "result", [])
    return [item for item in results if isinstance(item, BaseException) and not isinstance(item, Signal)]


def _to_row(result: CallResult) -> object:
    if result.failure is None:
        assert isinstance(result, Outcome)
        return result.result
    failure = result.failure.kind, result.failure.message, result.failure.traceback
    return (failure,) if isinstance(result, Outcome) else (failure, result.action, result.status.value, result.delay_ms)


def _from_row(row: Any) -> CallResult:
    if type(row) is bytes:
        return SUCCEEDED if row == SUCCEEDED.result else Outcome(Status.SUCCEEDED, row)
    if len(row) == 1:
        return replace(SUCCEEDED, failure=Failure(*row[0]))
    failure, action, status, delay_ms = row
    return Raised(Failure(*failure), action, Status(status), delay_ms)


def split_call(
    call: ActiveRun, results: list[CallResult], *, has_raised: bool
) -> Iterator[tuple[ActiveRun, CallResult]]:
    """Yield each job of a call that has ended as a run of its own, with its part of the result.

    Every pair has the same `ActiveRun`, which describes one job after the other. Use it before the next pair is
    yielded.
    """
    batch = call.run
    assert isinstance(batch, BatchRun)
    # The errors and the log lines of a call can show the arguments of any of its jobs.
    has_text = call.notes is not None or any(item.failure is not None for item in results)
    redactor = call.redactor() if has_text else None
    notes = None if call.notes is None else call.notes.shared_by(len(batch.items), redactor)
    item = ActiveRun(batch, call.node, call.handler, call.worker, call.slots, None)
    item.started_at, item.taken_at, item.notes = call.started_at, call.taken_at, notes
    item.interrupted = call.interrupted and has_raised
    item.reported = call.reported and has_raised  # Middleware reports only an exception that the call raises.
    for run, item_result in zip(batch.items.values(), results, strict=True):
        item.run, item.is_start_reported = run, call.is_start_reported
        item.stop = (call.stop if has_raised else None) or (Status.CANCELLED if run.job in batch.cancelled else None)
        if redactor is not None and item_result.failure is not None:
            item_result = replace(item_result, failure=redact_failure_with(redactor, item_result.failure))
        yield item, item_result


def results_by_item(batch: BatchRun, result: CallResult) -> list[CallResult]:
    """Return the result of each job of a call."""
    if isinstance(result, Outcome):
        is_shared = result.failure is not None or result.result == SUCCEEDED.result
        return [result] * len(batch.items) if is_shared else [*map(_from_row, unpackb(result.result))]
    if result.status is Status.CRASHED and len(batch.items) > 1:
        # Any item may have killed the process. The jobs use no retry, and each of them then runs alone.
        result = replace(result, action="snooze", delay_ms=0)
    return [result] * len(batch.items)
