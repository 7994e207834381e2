"""Enqueues of many callers that become one call.

An enqueue costs the engine nearly the same for one job as for a hundred. So while somebody waits for an answer already,
those that come in the same turn of the loop and are alike (one task, and the same options) are put to the engine
together, as one batch. Each caller is answered for its own job: a batch that is refused is put again job by job, so as
many are taken as can be, and each hears what is wrong with its own. Any other call is made after those before it.

`likeness` is the rule of who may join. What a task's definition makes of its jobs is not known here, so the answer
tells it: a job that counts as another one (`unique`) is answered with that one's id, and a batch of a periodic task is
refused.

State: what waits for the end of this turn. Bounds: `JOBS_MAX_COUNT` and `PARAMS_MAX_BYTES` a batch.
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
"""Fields of `Enqueue` that mean the same for each job of a call: calls that agree in them may be one."""
ALONE = ("delay_ms", "keyed", "key", "typed", "only", "follows", "unique", "steps", "gives")
"""All others but `jobs`: a call that says one of them is made alone."""

_shared, _alone = attrgetter(*SHARED), attrgetter(*ALONE)


def likeness(call: Enqueue, apart: Container[str] = ()) -> Hashable | None:
    """What is equal of calls that may be one batch; None: this one joins none, as no call of a task `apart` does."""
    return None if len(call.jobs) != 1 or call.task in apart or any(_alone(call)) else _shared(call)


class Batch:
    """One call for many callers: to whoever answers it, it is like one who waits.

    Args:
        first, waiter: the call that it begins with, and who waits for that.
        again: puts the call of one caller alone.
    """

    def __init__(self, first: Enqueue, waiter: Waiter, again: Callable[[Enqueue, Waiter], object]) -> None:
        self.call = first
        self._again = again
        self._waiters = [waiter]
        self._bytes = len(first.jobs[0][1])

    def join(self, call: Enqueue, waiter: Waiter) -> bool:
        """One more job, and who waits for it. Returns: False if there is no room."""
        size_bytes, count = self._bytes + len(call.jobs[0][1]), len(self._waiters)
        if count >= JOBS_MAX_COUNT or size_bytes > PARAMS_MAX_BYTES:
            return False
        if count == 1:  # until now it is the first caller's own
            self.call = replace(self.call, jobs=[*self.call.jobs])
        self.call.jobs += call.jobs
        self._waiters.append(waiter)
        self._bytes = size_bytes
        return True

    def done(self) -> bool:
        """Whether nobody waits any more."""
        return all(waiter.done() for waiter in self._waiters)

    def set_result(self, answer: Answer) -> None:
        """Tell each what became of its own job."""
        if isinstance(answer, Accepted):
            for (asked, _), job, waiter in zip(self.call.jobs, answer.jobs, self._waiters, strict=True):
                if not waiter.done():
                    waiter.set_result(Accepted([job], answer.existed and job != asked))
            return
        waiting = [it for it in zip(self.call.jobs, self._waiters, strict=True) if not it[1].done()]
        if len(self._waiters) == 1:
            for _, waiter in waiting:
                waiter.set_result(answer)
        elif isinstance(answer, Refused) and answer.why is Refusal.NOT_ACCEPTED:
            for (job, _), waiter in waiting:
                waiter.set_result(Refused(answer.why, f"{job:032x}"))
        else:  # nothing was taken, and what is wrong with all may not be wrong with one
            for named, waiter in waiting:
                self._again(replace(self.call, jobs=[named]), waiter)

    def set_exception(self, error: BaseException) -> None:
        """Nobody gets an answer."""
        for waiter in self._waiters:
            fail(waiter, error)


def fail(waiter: Waiter | Batch, error: BaseException) -> None:
    """Whoever still waits there hears that there will be no answer."""
    if waiter.done():
        return
    if not isinstance(waiter, asyncio.Future):
        waiter.set_exception(error)
    elif not waiter.get_loop().is_closed():  # else nobody there can hear it
        waiter.set_exception(error)
        waiter.exception()  # not everybody who asked still looks


class Together:
    """The batches of one turn; `batches`: in the order of their first jobs."""

    def __init__(self, again: Callable[[Enqueue, Waiter], object]) -> None:
        self._again = again
        self.batches: list[Batch] = []
        self._open: dict[Hashable, Batch] = {}

    def join(self, alike: Hashable, call: Enqueue, waiter: Waiter, *, in_order: bool = False) -> bool:
        """A call with that `likeness`; `in_order`: it passes no other. Returns: whether a batch begins with it."""
        batch = self._open.get(alike)
        if batch is not None and (not in_order or batch is self.batches[-1]) and batch.join(call, waiter):
            return False
        batch = self._open[alike] = Batch(call, waiter, self._again)
        self.batches.append(batch)
        return True

    def take(self) -> list[Batch]:
        """All that have come; nobody joins them any more."""
        taken, self.batches = self.batches, []
        self._open.clear()
        return taken
