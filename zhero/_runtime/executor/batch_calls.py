"""One call of a batch task, which the executor runs like a single job, and the formats of its arguments and result.

Slots, timeouts, threads and child processes see only the call. The driver sees only its jobs, the *items*.

    arguments   {"item": [the argument of each job], "zhero-jobs": [an `ItemInfo` for each job]}
    result      None if every item has succeeded without a value, and otherwise a list with a row for each item
"""

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NamedTuple

from msgpack import packb

from zhero._model.codec.values import decode, decode_dict, encode
from zhero._model.schema.idempotency import salt_of, salted
from zhero._model.schema.ids import JobId, batch_call_id
from zhero._model.schema.payloads import CarriedHeaders, context_headers
from zhero._model.schema.values import Run
from zhero._system.errors import TaskInvalid

ITEM = "item"
"""The name of the only argument of a job of a batch task."""
JOBS = "zhero-jobs"
_ITEM_PREFIX = encode({ITEM: None}, "params")[:-1]
_CALL_PREFIX = b"\x82" + encode(ITEM, "params")
_ARRAY = b"\xdd"  # MessagePack's marker of an array with a four-byte length


class ItemInfo(NamedTuple):
    """The description of one job of a call, for the task's code. `Run` describes the fields."""

    job: bytes
    key: str
    attempt: int
    tries: int
    epoch: int
    enqueued_at_ms: int
    has_retries_left: bool
    carried: CarriedHeaders
    call_id: int


CALLED_ITEMS: ContextVar[list[int]] = ContextVar("zhero_batch")
"""In a call of a batch task, the positions of the jobs whose items the function receives."""


def refuse_in_batch(operation: str) -> None:
    """Raise `TaskInvalid` in a call of a batch task, for an operation that belongs to a single job."""
    if CALLED_ITEMS.get(None) is not None:
        raise TaskInvalid(
            f"a batch task cannot use {operation}, because one call runs many jobs: do that in a task with @zhero.task"
        )


class BatchRun(Run):
    """The run of one call. It gets its final id and its arguments from `seal`, when it begins.

    Attributes:
        items: The runs of the jobs, by id, in the order of their arrival.
        start_by: The `time.monotonic` deadlines of the items that expire.
        cancelled: The items that were cancelled while the call was running.
        is_interruptible: The result of `Executor.interrupt`, or None if the node has not tried to interrupt the call.
        size_bytes: The size of the items' arguments.
    """

    __slots__ = ("cancelled", "is_interruptible", "items", "size_bytes", "start_by")

    def __init__(self, job: JobId, first: Run, context: CarriedHeaders) -> None:
        header = replace(first.header, key="", carried=context, step=None, call_id=0)
        super().__init__(job, header, b"", 1, 1, first.epoch, first.enqueued_at_ms, pool=first.pool)
        self.batching = first.batching
        self.items: dict[JobId, Run] = {}
        self.start_by: dict[JobId, float] = {}
        self.cancelled: set[JobId] = set()
        self.is_interruptible: bool | None = None
        self.size_bytes = 0

    def seal(self, has_retries_left: Callable[[Run], bool]) -> None:
        """Build the call from its items. Each of them must have an `argument_of`."""
        runs = self.items.values()
        self.job = batch_call_id(self.items)
        # No item is taken for being further along than it is.
        self.attempt, self.tries = min([run.attempt for run in runs]), min([run.tries for run in runs])
        if any(run.header.sensitive for run in runs):
            self.header = replace(self.header, sensitive=(ITEM,))
        salts = [(it.header.call_id, salt_of(it.header)) for it in runs if it.header.is_unshared]
        self.header = salted(self.header, *sorted(filter(any, salts)))
        rows = [
            (
                it.job.to_bytes(16),
                it.header.key,
                it.attempt,
                it.tries,
                it.epoch,
                it.enqueued_at_ms,
                has_retries_left(it),
                it.header.carried,
                it.header.call_id,
            )
            for it in runs
        ]
        arguments = [argument_of(run.params) or b"" for run in runs]
        self.params = b"".join([_CALL_PREFIX, _ARRAY, len(arguments).to_bytes(4), *arguments, packb(JOBS), packb(rows)])


def jobs_of(run: Run) -> Iterable[JobId]:
    """Return the items of a call, or the job of any other run."""
    return run.items if isinstance(run, BatchRun) else (run.job,)


def headers_of_items(call: Run) -> list[dict[str, str]]:
    """Return the headers of each job of a call. They differ in their traces. Any other run has no items."""
    rows = decode(call.params).get(JOBS, ()) if packb(JOBS) in call.params else ()
    return [dict(ItemInfo(*row).carried) for row in rows]


def argument_of(params: bytes) -> bytes | None:
    """Return the only argument of a job in its encoded form, or None if the job does not have exactly one."""
    if params.startswith(_ITEM_PREFIX):
        return params[len(_ITEM_PREFIX) :]
    # The job may have been enqueued before a deploy turned its task into a batch task.
    values: list[Any] = [*(decode_dict(params) or {}).values()]
    return encode(values[0], "params") if len(values) == 1 else None


def shared_context(headers: CarriedHeaders) -> CarriedHeaders:
    """Return the headers that must be equal for jobs to share a call. Those of a trace differ for every request."""
    context = dict(context_headers(headers))
    # Sentry puts the id of its trace into the baggage.
    if members := [item for item in context.pop("baggage", "").split(",") if item and "sentry-" not in item[:8]]:
        context["baggage"] = ",".join(members)
    return tuple(sorted(context.items()))
