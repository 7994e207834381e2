"""The *relay*, which submits stored enqueue calls and decides which of them may be removed.

The inbox and the outboxes use these rules, and differ only in where they keep the calls. The calls are ordinary
enqueue calls, so delays, limits, custom ids and deduplication apply as usual. They go to the owner, which remembers
their ids. A call that is submitted again, after a crash or by two processes at once, therefore creates no second job.
"""

import concurrent.futures
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from operator import ne
from typing import NamedTuple

from zhero._model.codec.matching import unique_key
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ERASED, IN_DOUBT, Accepted, Answer, Enqueue, NewStep, Refusal, Refused
from zhero._model.schema.values import TaskSpec
from zhero._model.views.refusals import error_from_refusal
from zhero._system.diagnostics.logger import LOG

BATCH_COUNT = 100
BATCH_BYTES = 4 * 1024 * 1024
"""The size at which a batch of calls is complete. A batch has at most `BATCH_COUNT` calls."""
RETRY_INTERVAL_S = 3.0
"""The shortest time after which a refused call is submitted again."""
_REFUSALS_OF_ONE_CALL = (Refusal.UNKNOWN_TASK, Refusal.TOO_LARGE, Refusal.PARAMS_INVALID, Refusal.NOT_UPGRADED)
"""The refusals that do not keep the later calls from being accepted."""

Submit = Callable[[Enqueue], concurrent.futures.Future[Answer]]


class Failure(NamedTuple):
    """Why a call stays stored.

    Attributes:
        is_in_doubt: Whether an unreachable owner may have started this at-most-once job. See `Enqueue.is_in_doubt`.
    """

    error: str
    is_in_doubt: bool = False


@dataclass
class Settlement[K]:
    """The outcome of a batch of calls, which the store identifies by keys of type `K`.

    Attributes:
        finished: The calls to remove.
        refused: The calls to keep and to submit again later.
        merged: The number of jobs that were duplicates, by task.
        may_continue: Whether the cluster can accept more calls now.
    """

    finished: list[K] = field(default_factory=list[K])
    refused: dict[K, Failure] = field(default_factory=dict[K, Failure])
    merged: Counter[str] = field(default_factory=Counter[str])
    may_continue: bool = True


def is_batch_full(count: int, size_bytes: int) -> bool:
    return count >= BATCH_COUNT or size_bytes >= BATCH_BYTES


class Relay[K]:
    """One batch of stored calls, which the constructor submits in order. Wait for `futures`, and then call `settle`."""

    def __init__(self, batch: Iterable[tuple[K, StoredCall]], submit: Submit, holds: Holds) -> None:
        self._batch = list(batch)
        self.futures = [_submit(stored, submit, holds) for _, stored in self._batch]

    def settle(self) -> Settlement[K]:
        """Sort the calls by their answers."""
        settlement = Settlement[K]()
        for (key, (call, _)), future in zip(self._batch, self.futures, strict=True):
            answer = future.result(0)
            if not isinstance(answer, Refused):
                settlement.finished.append(key)
                settlement.merged[call.task] += _duplicate_count(call, answer)
            elif answer == ERASED:
                LOG.warning("! stored job dropped task=%s: it was erased by its id", call.task)
                settlement.finished.append(key)
            elif answer.reason is Refusal.ALREADY_QUEUED:
                LOG.warning("! stored duplicate job dropped task=%s: %s", call.task, error_from_refusal(answer))
                settlement.finished.append(key)
            else:
                # The writer has reported the job as accepted, so keep it. A later deploy may add its task.
                error = f"task {call.task}: {error_from_refusal(answer)}"
                settlement.refused[key] = Failure(error, call.is_in_doubt or answer == IN_DOUBT)
                settlement.may_continue &= answer == IN_DOUBT or answer.reason in _REFUSALS_OF_ONE_CALL
        return settlement


def _submit(stored: StoredCall, submit: Submit, holds: Holds) -> concurrent.futures.Future[Answer]:
    call = replace(_with_remaining_delay(stored), called_at_ms=stored.called_at_ns // 1_000_000)
    for held in held_parts(call, holds, time.time_ns() // 1_000_000):
        submit(held)  # The answer to the whole call covers these jobs too.
    return submit(call)


def _duplicate_count(call: Enqueue, answer: Answer) -> int:
    if not isinstance(answer, Accepted) or not answer.existed:
        return 0
    return len(call.jobs) if call.keyed else sum(map(ne, answer.jobs, [job for job, _ in call.jobs], strict=False))


def _with_remaining_delay(stored: StoredCall) -> Enqueue:
    """Return the call with the time for which it was stored deducted from its delay and its expiry."""
    call = stored.call
    waited_ms = (time.time_ns() - stored.called_at_ns) // 1_000_000  # rounded down, so that no job starts early
    remaining_ms = call.delay_ms - waited_ms
    if call.steps:
        call = replace(call, steps=[_after_waiting(step, max(0, waited_ms)) for step in call.steps])
    # If the clock was set back, a job without a delay is still due.
    return replace(call, delay_ms=max(0, remaining_ms) if call.delay_ms else 0, overdue_ms=max(0, -remaining_ms))


def _after_waiting(new: NewStep, waited_ms: int) -> NewStep:
    if new.step.needs or new.step.is_cleanup:  # Its times count from the end of other steps.
        return new
    remaining_ms = new.step.delay_ms - waited_ms
    if new.expires_ms and remaining_ms < 0:
        left_ms = new.expires_ms + remaining_ms
        new = replace(new, expires_ms=left_ms if left_ms > 0 else -1)
    return replace(new, step=replace(new.step, delay_ms=max(0, remaining_ms)))


# --- replacements -----------------------------------------------------------------------------------------------------
# Keep a stored unique job waiting until the later calls that replace its arguments have been submitted.

HOLD_MS = 60_000
"""The longest delay of a job that a later call replaces. It runs out only if the cluster refuses that call."""

Specs = Mapping[str, TaskSpec]
Holds = Mapping[JobId, float]
"""For each job that a later call replaces, the wall clock time in ms until which it may wait for that call."""


class StoredCall(NamedTuple):
    """An enqueue call from an inbox or an outbox. Its delay counts from `called_at_ns`, on the wall clock."""

    call: Enqueue
    called_at_ns: int


def find_replaced(newest_first: Iterable[StoredCall], specs: Specs) -> Holds:
    """Return the jobs of these calls that a later job replaces."""
    holds: dict[JobId, float] = {}
    last_deadlines_ms: dict[bytes, float] = {}
    for call, called_at_ns in newest_first:
        for job, key, deadline_ms in _replacing_jobs(call, called_at_ns, specs):
            # A call that has expired replaces nothing, so no job waits for it beyond its deadline.
            if key in last_deadlines_ms:
                holds[job] = min(deadline_ms, last_deadlines_ms[key])
            last_deadlines_ms[key] = max(deadline_ms, last_deadlines_ms.get(key, 0))
    return holds


def _replacing_jobs(call: Enqueue, called_at_ns: int, specs: Specs) -> Iterator[tuple[JobId, bytes, float]]:
    """Yield the id, the key and the deadline of each job that replaces its duplicates, the last one first."""
    spec = specs.get(call.task) or TaskSpec(call.task)
    rule, expires_ms = call.unique or spec.unique, call.expires_ms or spec.expires_ms or math.inf
    deadline_ms = called_at_ns // 1_000_000 + call.delay_ms + expires_ms
    if rule is not None and rule.replaces and not call.keyed:
        yield from (
            (job, unique_key(call.task, params, rule, spec.shape), deadline_ms) for job, params in reversed(call.jobs)
        )


def held_parts(call: Enqueue, holds: Holds, now_ms: int) -> list[Enqueue]:
    """Return delayed calls for the replaced jobs of `call`. Submit them first, so that `call` skips their jobs."""
    by_delay = defaultdict[int, list[tuple[JobId, bytes]]](list)
    for job, params in call.jobs:
        if (delay_ms := int(min(HOLD_MS, holds.get(job, 0) - now_ms))) > call.delay_ms:
            by_delay[delay_ms].append((job, params))
    return [replace(call, jobs=jobs, delay_ms=delay_ms, is_replaced=True) for delay_ms, jobs in by_delay.items()]
