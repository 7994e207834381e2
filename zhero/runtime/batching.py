"""Merge the enqueue calls of many callers into one engine call.

The engine needs almost as much time for a call with one job as for a call with a hundred jobs, so batching saves time.
Calls share a batch if they arrive in the same event loop iteration and have the same task and options. Each caller
still gets the answer for its own job.

Batching starts when one caller is already waiting for an answer. A call that cannot be batched is submitted after all
earlier batches.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable, Container, Hashable
from dataclasses import replace
from operator import attrgetter

from ..core.schema.requests import Accepted, Answer, Enqueue, Refusal, Refused

JOBS_MAX_COUNT = 1_000
PARAMS_MAX_BYTES = 64 * 1024

Waiter = asyncio.Future[Answer] | concurrent.futures.Future[Answer]

SHARED_FIELDS = (
    "task",
    "priority",
    "announce",
    "function",
    "definition",
    "carried",
    "is_id_exposed",
    "queue",
    "expires_ms",
    "is_extra",
)
"""Fields of `Enqueue` that apply to every job of a call. Calls can share a batch only if these are equal."""
UNBATCHABLE_FIELDS = (
    "delay_ms",
    "keyed",
    "is_resent",
    "overdue_ms",
    "key",
    "typed",
    "replaces",
    "follows",
    "unique",
    "steps",
    "result_step",
    "result_ttl_ms",
)
"""Fields of `Enqueue` that prevent batching: a call that sets any of these fields is submitted alone."""

_get_shared_fields, _get_unbatchable_fields = attrgetter(*SHARED_FIELDS), attrgetter(*UNBATCHABLE_FIELDS)


def batch_key(call: Enqueue, unbatched_tasks: Container[str] = ()) -> Hashable | None:
    """Return a key that is equal for calls that can share a batch, or None if this call cannot be batched."""
    return (
        None
        if len(call.jobs) != 1 or call.task in unbatched_tasks or any(_get_unbatchable_fields(call))
        else _get_shared_fields(call)
    )


class EnqueueBatch:
    """A single `Enqueue` call that contains the jobs of many callers.

    The batch has the methods of a future. When the engine answers the batch, each caller receives the answer for its
    own job.

    Args:
        first: The call that starts the batch.
        waiter: The future for the answer to `first`.
        resubmit: Submits one caller's job as a separate call.
    """

    def __init__(self, first: Enqueue, waiter: Waiter, resubmit: Callable[[Enqueue, Waiter], object]) -> None:
        self.call = first
        self._resubmit = resubmit
        self._waiters = [waiter]
        self._size_bytes = len(first.jobs[0][1])

    def try_add(self, call: Enqueue, waiter: Waiter) -> bool:
        """Add an enqueue call for one job, and the caller's future, to the batch. Return False if the batch is full."""
        size_bytes, count = self._size_bytes + len(call.jobs[0][1]), len(self._waiters)
        if count >= JOBS_MAX_COUNT or size_bytes > PARAMS_MAX_BYTES:
            return False
        if count == 1:  # copy the call, which still belongs to the first caller
            self.call = replace(self.call, jobs=[*self.call.jobs])
        self.call.jobs += call.jobs
        self._waiters.append(waiter)
        self._size_bytes = size_bytes
        return True

    def done(self) -> bool:
        """Return whether every caller in the batch has either received an answer or cancelled its call."""
        return all(waiter.done() for waiter in self._waiters)

    def set_result(self, answer: Answer) -> None:
        """Give each caller the answer for its own job."""
        # This module has no task definitions, so it relies on the engine's answer. The engine answers a duplicate
        # (`unique`) job with the id of the existing job, and refuses a batch for a periodic task.
        if isinstance(answer, Accepted):
            for (requested_id, _), job, waiter in zip(self.call.jobs, answer.jobs, self._waiters, strict=True):
                if not waiter.done():
                    waiter.set_result(Accepted([job], answer.existed and job != requested_id))
            return
        waiting = [pair for pair in zip(self.call.jobs, self._waiters, strict=True) if not pair[1].done()]
        if len(self._waiters) == 1:
            for _, waiter in waiting:
                waiter.set_result(answer)
        elif isinstance(answer, Refused) and answer.reason is Refusal.NOT_ACCEPTED:
            for (job, _), waiter in waiting:
                waiter.set_result(Refused(answer.reason, f"{job:032x}"))
        else:  # Nothing was enqueued. Resubmit one by one: some jobs may succeed, and the rest get their own errors.
            for entry, waiter in waiting:
                self._resubmit(replace(self.call, jobs=[entry]), waiter)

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

    def __init__(self, resubmit: Callable[[Enqueue, Waiter], object]) -> None:
        self._resubmit = resubmit
        self.batches: list[EnqueueBatch] = []
        self._open: dict[Hashable, EnqueueBatch] = {}

    def add(self, key: Hashable, call: Enqueue, waiter: Waiter, *, in_order: bool = False) -> bool:
        """Add an enqueue call to the batch for `key`, or start a new batch. Return True if a new batch was started.

        Args:
            in_order: If true, only the newest batch can take the call, so that the call never overtakes earlier calls.
        """
        batch = self._open.get(key)
        if batch is not None and (not in_order or batch is self.batches[-1]) and batch.try_add(call, waiter):
            return False
        batch = self._open[key] = EnqueueBatch(call, waiter, self._resubmit)
        self.batches.append(batch)
        return True

    def take(self) -> list[EnqueueBatch]:
        """Remove and return all batches. Calls that are added afterwards go into new batches."""
        taken, self.batches = self.batches, []
        self._open.clear()
        return taken
