"""Limit how many jobs run at once, and decide which job gets the next free slot.

A worker holds a slot while it runs jobs, and is parked without one when there is no work. A job that waits for another
job's result frees its slot; otherwise, with one slot, the two would deadlock. Afterwards it gets a slot again, ahead of
any new job.

A slot is granted by resolving a future. From that moment the waiter owns the slot, and must release it if it can no
longer use it:

    slots = free + held by workers + granted to waiters

Invariant: at most `count` jobs run, not counting those that wait for other jobs or have been asked to stop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from ...core.schema.values import Run
from .handlers import Running


class Holder(Running):
    """A run with its slot state.

    Attributes:
        has_slot: Whether the run holds a slot, as it does at the start.
        wait_count: The number of its tasks or threads that are waiting for other jobs.
        is_finished: Whether the run has finished.
    """

    __slots__ = ("ended", "slot", "waits")

    slot: bool
    waits: int
    ended: bool


class Slots:
    """The slots of an executor.

    Args:
        count: The number of slots.
        queue: The runs that are waiting to start.
        start_worker: Starts a worker, which holds a slot from the beginning.
        on_waiting_changed: Called when `waiting_count` changes.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        count: int,
        queue: deque[Run],
        hire: Callable[[], None],
        changed: Callable[[], None],
    ) -> None:
        self.free = count
        self.waiting_count = 0  # runs without a slot
        self.parked: list[asyncio.Future[None]] = []
        self.returning: deque[asyncio.Future[None]] = deque()
        self._loop = loop
        self._queue = queue
        self._hire = hire
        self._changed = changed
        self._closed = False

    def close(self) -> None:
        """Drop the queued runs. Jobs that wait for a slot resume as exiting workers release theirs."""
        self._closed = True
        self._queue.clear()

    def employ(self) -> None:
        """Give a free slot to the most recently parked worker, or to a new worker if none is parked."""
        self.free -= 1
        while self.parked:
            if _grant(self.parked.pop()):
                return
        self._hire()

    def release(self) -> None:
        """Release a slot. A resuming job gets it first, then a queued job."""
        while self.returning:
            if _grant(self.returning.popleft()):
                return
        self.free += 1
        if self._queue:
            self.employ()

    async def park(self) -> None:
        """Wait until the calling worker, which holds no slot, is granted one."""
        place = self._loop.create_future()
        self.parked.append(place)
        try:
            await place
        except asyncio.CancelledError:
            if not place.cancelled():
                self.release()
            elif place in self.parked:
                self.parked.remove(place)
            raise

    def end(self, holder: Holder) -> bool:
        """Mark a run as finished. Return whether its worker holds a slot."""
        holder.ended = True
        if not holder.slot:
            self.waiting_count -= 1
        return holder.slot

    def give_back(self, holder: Holder) -> None:
        """Record that a run has started to wait for another job. The first such wait frees its slot."""
        holder.waits += 1
        if holder.slot and not holder.ended:
            holder.slot = False
            self.waiting_count += 1
            self.release()
            self._changed()

    async def take_back(self, holder: Holder) -> None:
        """Record the end of a wait. After the last one, acquire a slot again unless the run must stop."""
        holder.waits -= 1
        if not self._needs_slot(holder):
            return
        interrupted = None
        if self.free:
            self.free -= 1
        else:
            place = self._loop.create_future()
            self.returning.append(place)
            while not place.done():
                try:
                    await asyncio.shield(place)
                except asyncio.CancelledError as error:
                    if holder.stop is not None or self._closed:
                        if not place.cancel():
                            self.release()
                        raise
                    interrupted = error  # for example a timeout inside the job, which continues and so needs a slot
        if self._needs_slot(holder):
            holder.slot = True
            self.waiting_count -= 1
            self._changed()
        else:
            self.release()
        if interrupted is not None:
            raise interrupted

    def _needs_slot(self, holder: Holder) -> bool:
        # A run that was asked to stop unwinds without a slot, so that it need not wait for other jobs to finish.
        content = holder.slot or holder.waits or holder.ended or holder.stop is not None
        return not content and not self._closed


def _grant(place: asyncio.Future[None]) -> bool:
    """Grant a slot to a waiter. Return False if the waiter has been cancelled."""
    if place.done():
        return False
    place.set_result(None)
    return True
