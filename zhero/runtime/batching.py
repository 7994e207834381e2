"""Merge the enqueues of many callers into one engine call.

An enqueue costs the engine almost as much for one job as for a hundred. So while one caller is already waiting, further
enqueues that arrive in the same loop iteration with the same task and options are submitted as one batch. Each caller
still gets the answer for its own job. Other kinds of call are submitted after the batches that precede them.

This module does not know task definitions and relies on the engine's answer instead: a duplicate (`unique`) job is
answered with the id of the existing job, and a batch for a periodic task is refused.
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

SHARED = ("task", "priority", "announce", "function", "definition", "carried")
"""Fields of `Enqueue` that apply to every job of a call. Calls can share a batch only if these are equal."""
ALONE = ("delay_ms", "keyed", "key", "typed", "only", "follows", "unique", "steps", "gives")
"""The remaining fields of `Enqueue`, except `jobs`. A call that sets any of them is never batched."""

_shared, _alone = attrgetter(*SHARED), attrgetter(*ALONE)


def likeness(call: Enqueue, apart: Container[str] = ()) -> Hashable | None:
    """Return a key that is equal for calls that can share a batch, or None if this call cannot be batched."""
    return None if len(call.jobs) != 1 or call.task in apart or any(_alone(call)) else _shared(call)


class Batch:
    """One `Enqueue` call for many callers. It has the methods of a future, and splits the answer among the callers.

    Args:
        first: The call that starts the batch.
        waiter: The future for the answer to `first`.
        resubmit: Submits one caller's job on its own.
    """

    def __init__(self, first: Enqueue, waiter: Waiter, again: Callable[[Enqueue, Waiter], object]) -> None:
        self.call = first
        self._again = again
        self._waiters = [waiter]
        self._bytes = len(first.jobs[0][1])

    def join(self, call: Enqueue, waiter: Waiter) -> bool:
        """Add a single-job call and its future. Return False if the batch is full."""
        size_bytes, count = self._bytes + len(call.jobs[0][1]), len(self._waiters)
        if count >= JOBS_MAX_COUNT or size_bytes > PARAMS_MAX_BYTES:
            return False
        if count == 1:  # copy the call, which still belongs to the first caller
            self.call = replace(self.call, jobs=[*self.call.jobs])
        self.call.jobs += call.jobs
        self._waiters.append(waiter)
        self._bytes = size_bytes
        return True

    def done(self) -> bool:
        """Return whether every caller has been answered or has cancelled."""
        return all(waiter.done() for waiter in self._waiters)

    def set_result(self, answer: Answer) -> None:
        """Give each caller the answer for its own job."""
        if isinstance(answer, Accepted):
            for (asked, _), job, waiter in zip(self.call.jobs, answer.jobs, self._waiters, strict=True):
                if not waiter.done():
                    waiter.set_result(Accepted([job], answer.existed and job != asked))
            return
        waiting = [it for it in zip(self.call.jobs, self._waiters, strict=True) if not it[1].done()]
        if len(self._waiters) == 1:
            for _, waiter in waiting:
                waiter.set_result(answer)
        elif isinstance(answer, Refused) and answer.reason is Refusal.NOT_ACCEPTED:
            for (job, _), waiter in waiting:
                waiter.set_result(Refused(answer.reason, f"{job:032x}"))
        else:  # Nothing was enqueued. Resubmit one by one: some jobs may succeed, and the rest get their own errors.
            for named, waiter in waiting:
                self._again(replace(self.call, jobs=[named]), waiter)

    def set_exception(self, error: BaseException) -> None:
        """Fail every caller that is still waiting."""
        for waiter in self._waiters:
            fail(waiter, error)


def fail(waiter: Waiter | Batch, error: BaseException) -> None:
    """Set the error on a future or batch, unless it is already done."""
    if waiter.done():
        return
    if not isinstance(waiter, asyncio.Future):
        waiter.set_exception(error)
    elif not waiter.get_loop().is_closed():  # on a closed loop, no caller is left to receive it
        waiter.set_exception(error)
        waiter.exception()  # mark it as retrieved, because the caller may never await it


class Together:
    """The batches of the current loop iteration.

    Attributes:
        batches: The batches, in the order of their first jobs.
    """

    def __init__(self, again: Callable[[Enqueue, Waiter], object]) -> None:
        self._again = again
        self.batches: list[Batch] = []
        self._open: dict[Hashable, Batch] = {}

    def join(self, alike: Hashable, call: Enqueue, waiter: Waiter, *, in_order: bool = False) -> bool:
        """Add a call to the open batch with its `batch_key`. Return whether that required a new batch.

        With `in_order`, the call may join only the newest batch, so that it overtakes no other call.
        """
        batch = self._open.get(alike)
        if batch is not None and (not in_order or batch is self.batches[-1]) and batch.join(call, waiter):
            return False
        batch = self._open[alike] = Batch(call, waiter, self._again)
        self.batches.append(batch)
        return True

    def take(self) -> list[Batch]:
        """Remove and return all batches. Later calls start new ones."""
        taken, self.batches = self.batches, []
        self._open.clear()
        return taken
