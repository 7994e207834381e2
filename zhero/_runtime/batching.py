"""Merge the enqueue calls of many callers into one engine call.

The engine needs almost as much time for a call with one job as for a call with a hundred jobs, so batching saves time.
Calls share a batch if they arrive in the same event loop iteration and have the same task and options. Only their
custom ids, the lengths of their delays and their carried headers may differ. Each caller still gets the answer for its
own job.

Batching starts when one caller is already waiting for an answer. A call that cannot be batched is submitted after all
earlier batches.
"""

import asyncio
import concurrent.futures
from collections.abc import Callable, Hashable
from operator import attrgetter

from zhero._model.rules.merged_enqueues import (
    MERGED_JOBS_MAX_COUNT,
    answers_by_job,
    depends_on_other_calls,
    merge_calls,
    shorten_delay,
)
from zhero._model.schema.payloads import carried_size, internal_headers
from zhero._model.schema.requests import Answer, Enqueue

PARAMS_MAX_BYTES = 64 * 1024
"""The maximum size of the arguments, custom ids and headers in one merged call. Further enqueues form another."""

Waiter = asyncio.Future[Answer] | concurrent.futures.Future[Answer]

SHARED_FIELDS = (
    "task",
    "priority",
    "announce",
    "function",
    "definition",
    "is_id_exposed",
    "queue",
    "expires_ms",
    "is_extra",
    "keyed",
    "unique",
    "run_at_ms",
    "parent",
)
"""Fields of `Enqueue` that apply to every job of a call. Calls can share a batch only if these are equal."""
PER_JOB_FIELDS = ("jobs", "key", "delay_ms", "carried")
"""Fields of `Enqueue` for which a batch has a value per job."""
UNBATCHABLE_FIELDS = (
    "merged",
    "is_resent",
    "is_in_doubt",
    "overdue_ms",
    "called_at_ms",
    "is_replaced",
    "first_sent_at_ms",
    "cancelled",
    "call_id",
    "typed",
    "replaces",
    "follows",
    "steps",
    "result_step",
    "result_ttl_ms",
)
"""Fields of `Enqueue` that prevent batching: a call that sets any of these fields is submitted alone."""

_get_shared_fields, _get_unbatchable_fields = attrgetter(*SHARED_FIELDS), attrgetter(*UNBATCHABLE_FIELDS)


def batch_key(call: Enqueue, merges_carried: Callable[[], bool] | None = None) -> Hashable | None:
    """Return a key that is equal for calls that can share a batch, or None if this call cannot be batched.

    Args:
        merges_carried: Returns whether the calls of a batch may have different carried headers. None means no.
    """
    if len(call.jobs) != 1 or any(_get_unbatchable_fields(call)) or (call.key and not call.keyed) or call.delay_ms < 0:
        return None
    carried = call.carried
    # A job without carried headers takes less memory in an entry of its own.
    shared = (True, internal_headers(carried)) if carried and merges_carried and merges_carried() else carried
    return _get_shared_fields(call), call.delay_ms > 0, shared


def _size_bytes(call: Enqueue) -> int:
    return len(call.jobs[0][1]) + len(call.key) + (carried_size(call.carried) if call.carried else 0)


def has_owner_options(call: Enqueue) -> bool:
    """Return whether a call has options that only the owner of the delayed queue can apply."""
    return call.delay_ms != 0 or depends_on_other_calls(call)


class EnqueueBatch:
    """The enqueue calls of many callers, which are submitted as one call.

    The batch has the methods of a future. When the engine answers the batch, each caller receives the answer for its
    own job.

    Args:
        first: The call that starts the batch.
        waiter: The future for the answer to `first`.
        resubmit: Submits one caller's job as a separate call.
        now_ms: Reads the clock. A job's delay counts from the time at which its call was added to the batch.
    """

    def __init__(
        self, first: Enqueue, waiter: Waiter, resubmit: Callable[[Enqueue, Waiter], object], now_ms: Callable[[], int]
    ) -> None:
        self.calls = [first]
        self._resubmit = resubmit
        self._now_ms = now_ms
        self._waiters = [waiter]
        self._added_at_ms = [now_ms()] if first.delay_ms else []
        self._size_bytes = _size_bytes(first)

    def try_add(self, call: Enqueue, waiter: Waiter) -> bool:
        """Add an enqueue call for one job, and the caller's future, to the batch. Return False if the batch is full."""
        size_bytes = self._size_bytes + _size_bytes(call)
        if size_bytes > PARAMS_MAX_BYTES or len(self.calls) >= MERGED_JOBS_MAX_COUNT:
            return False
        self.calls.append(call)
        self._waiters.append(waiter)
        self._size_bytes = size_bytes
        if call.delay_ms:
            self._added_at_ms.append(self._now_ms())
        return True

    def build_call(self) -> Enqueue:
        """Return the call that submits the batch now."""
        if len(self.calls) == 1:
            return self._single_call(0)
        waits = zip(self.calls, self._waits_ms(self._added_at_ms), strict=False)
        return merge_calls(self.calls, [max(1, call.delay_ms - waited_ms) for call, waited_ms in waits])

    def _single_call(self, index: int) -> Enqueue:
        call = self.calls[index]
        return shorten_delay(call, *self._waits_ms([self._added_at_ms[index]])) if call.delay_ms > 0 else call

    def _waits_ms(self, added_at_ms: list[int]) -> list[int]:
        # The clock rounds down, so a difference can be up to 1 ms too large. That would make a job run early.
        until_ms = self._now_ms() - 1 if added_at_ms else 0
        return [max(0, until_ms - at_ms) for at_ms in added_at_ms]

    def done(self) -> bool:
        """Return whether every caller in the batch has either received an answer or cancelled its call."""
        return all(waiter.done() for waiter in self._waiters)

    def set_result(self, answer: Answer) -> None:
        """Give each caller the answer for its own job."""
        answers = [answer] if len(self.calls) == 1 else answers_by_job([call.jobs[0][0] for call in self.calls], answer)
        for index, waiter in enumerate(self._waiters):
            if waiter.done():
                continue
            if answers is None:
                self._resubmit(self._single_call(index), waiter)
            else:
                waiter.set_result(answers[index])

    def set_exception(self, error: BaseException) -> None:
        """Fail every caller that is still waiting."""
        for waiter in self._waiters:
            fail_waiter(waiter, error)


def fail_waiter(waiter: Waiter | EnqueueBatch, error: BaseException) -> None:
    """Set `error` as the exception of a future or of a batch. Do nothing if the future or batch is already done."""
    if waiter.done():
        return
    if not isinstance(waiter, asyncio.Future):
        waiter.set_exception(error)
    elif not waiter.get_loop().is_closed():  # on a closed loop, no caller is left to receive it
        waiter.set_exception(error)
        waiter.exception()  # mark it as retrieved, because the caller may never await it


class Batcher:
    """A collector that groups the enqueue calls of the current event loop iteration into batches.

    Attributes:
        batches: The batches, in the order in which they were started.
    """

    def __init__(self, resubmit: Callable[[Enqueue, Waiter], object], now_ms: Callable[[], int]) -> None:
        self._resubmit = resubmit
        self._now_ms = now_ms
        self.batches: list[EnqueueBatch] = []
        self._open: dict[Hashable, EnqueueBatch] = {}
        self._newest: dict[str, EnqueueBatch] = {}  # by task
        self._ordered_tasks: set[str] = set()

    def add(self, key: Hashable, call: Enqueue, waiter: Waiter, *, in_order: bool = False) -> bool:
        """Add an enqueue call to the batch for `key`, or start a new batch. Return True if a new batch was started.

        Args:
            in_order: If true, only the newest batch can take the call, so that the call never overtakes earlier calls.
        """
        batch, task = self._open.get(key), call.task
        if batch is not None:
            newest = self.batches[-1] if in_order else self._newest[task] if task in self._ordered_tasks else batch
            if batch is newest and batch.try_add(call, waiter):
                return False
        # The order of a task's calls decides which of two duplicates wins, and which of two jobs of a limit is first.
        if has_owner_options(call):
            self._ordered_tasks.add(task)
        batch = self._open[key] = self._newest[task] = EnqueueBatch(call, waiter, self._resubmit, self._now_ms)
        self.batches.append(batch)
        return True

    def take(self) -> list[EnqueueBatch]:
        """Remove and return all batches. Calls that are added afterwards go into new batches."""
        taken, self.batches = self.batches, []
        self._open.clear()
        self._newest.clear()
        self._ordered_tasks.clear()
        return taken
