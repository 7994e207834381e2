"""Limit how many jobs run at once, and decide which job gets the next free slot.

A worker coroutine holds one slot while it runs jobs. A worker without work releases its slot and sleeps. Such a worker
is called *parked*.

A job that waits for another job's result releases its slot. Otherwise, on a node with one slot, the other job could
never start. When the result arrives, the waiting job gets a slot before any new job does.

Invariant: at most `count` jobs run at once. Jobs that wait for other jobs or have been asked to stop do not count.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from ...core.schema.values import Run
from .context import RunningJob
from .prefetch import Prefetch


class SlotHolder(RunningJob):
    """A running job that also records whether it currently occupies a worker slot.

    Attributes:
        slots: The slot pool in which the job runs.
        has_slot: Whether the job holds a slot. Every job holds a slot when it starts.
        wait_count: The number of the job's asyncio tasks or threads that are waiting for other jobs.
        is_finished: Whether the job has finished running.
        code: The job's coroutine, or the id of its thread while the function runs. None if the job has neither.
    """

    __slots__ = ("code", "has_slot", "is_finished", "slots", "wait_count")

    slots: Slots
    has_slot: bool
    wait_count: int
    is_finished: bool
    code: Any


class Slots:
    """One slot pool of an executor, which limits how many jobs run at once. Each queue that a node lists has its own.

    Args:
        count: The number of slots.
        start_worker: Starts a new worker coroutine for this pool. A slot has already been reserved for that worker.
        on_waiting_changed: Called when the number of jobs that wait for other jobs changes.

    Attributes:
        queue: The jobs that are waiting to start.
        active_count: The number of the pool's jobs that have left `queue` and have not finished.
        off_loop_count: The number of the pool's jobs that are running in threads and child processes.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        count: int,
        start_worker: Callable[[Slots], None],
        on_waiting_changed: Callable[[], None],
    ) -> None:
        self.count = self.free = count
        self.queue: deque[Run] = deque()
        self.prefetch = Prefetch(count)
        self.active_count = 0
        self.off_loop_count = 0
        self.waiting_count = 0  # runs without a slot
        self.parked: list[asyncio.Future[None]] = []
        self.resuming: deque[asyncio.Future[None]] = deque()
        self._loop = loop
        self._start_worker = start_worker
        self._on_waiting_changed = on_waiting_changed
        self._closed = False

    def close(self) -> None:
        """Drop the queued jobs, which have not started yet."""
        # A running job that released its slot to wait for another job can still continue. It gets a slot when a worker
        # exits.
        self._closed = True
        self.queue.clear()

    def activate_worker(self) -> None:
        """Give a free slot to the worker that became idle most recently, or to a new worker if no worker is idle."""
        self.free -= 1
        while self.parked:
            if _grant(self.parked.pop()):
                return
        self._start_worker(self)

    def release(self) -> None:
        """Release a worker slot.

        A running job that is ready to continue after waiting for another job gets the slot first. Queued jobs come
        second.
        """
        while self.resuming:
            if _grant(self.resuming.popleft()):
                return
        self.free += 1
        if self.queue:
            self.activate_worker()

    async def park(self) -> None:
        """Make an idle worker coroutine sleep until it is given a slot.

        The worker must not hold a slot when it calls this method.
        """
        waiter = self._loop.create_future()
        self.parked.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():
                self.release()
            elif waiter in self.parked:
                self.parked.remove(waiter)
            raise

    def finish_run(self, holder: SlotHolder) -> bool:
        """Mark a running job as finished. Return whether the job's worker still holds a slot."""
        holder.is_finished = True
        if not holder.has_slot:
            self.waiting_count -= 1
        return holder.has_slot

    def begin_wait(self, holder: SlotHolder) -> None:
        """Record that a running job has started to wait for another job, and release the waiting job's worker slot."""
        holder.wait_count += 1
        if holder.has_slot and not holder.is_finished:
            holder.has_slot = False
            self.waiting_count += 1
            self.release()
            self._on_waiting_changed()

    async def end_wait(self, holder: SlotHolder) -> None:
        """Record that a job has finished waiting for another job, and acquire a worker slot so that it can continue.

        No slot is acquired if the job still waits for other jobs, or if it has been asked to stop.
        """
        holder.wait_count -= 1
        if not self._needs_slot(holder):
            return
        cancellation = None
        if self.free:
            self.free -= 1
        else:
            waiter = self._loop.create_future()
            self.resuming.append(waiter)
            while not waiter.done():
                try:
                    await asyncio.shield(waiter)
                except asyncio.CancelledError as error:
                    if holder.stop is not None or self._closed:
                        if not waiter.cancel():
                            self.release()
                        raise
                    cancellation = error  # for example a timeout inside the job, which continues and so needs a slot
        if self._needs_slot(holder):
            holder.has_slot = True
            self.waiting_count -= 1
            self._on_waiting_changed()
        else:
            self.release()
        if cancellation is not None:
            raise cancellation

    def _needs_slot(self, holder: SlotHolder) -> bool:
        # A run that was asked to stop unwinds without a slot, so that it need not wait for other jobs to finish.
        can_proceed = holder.has_slot or holder.wait_count or holder.is_finished or holder.stop is not None
        return not can_proceed and not self._closed


def _grant(waiter: asyncio.Future[None]) -> bool:
    """Give a worker slot to the code that awaits the future `waiter`. Return False if that future was cancelled."""
    if waiter.done():
        return False
    # From this moment the waiter owns the slot, and must release the slot if it can no longer use it. So: slots = free
    # + held by workers + granted to waiters.
    waiter.set_result(None)
    return True
