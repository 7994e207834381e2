"""Freeing the worker slot of a job while it waits for another job, which may need that slot."""

import asyncio
import concurrent.futures
from collections.abc import AsyncGenerator, Generator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext

from zhero._system.concurrency.loops import BackgroundTasks

from .context import RUNNING
from .slots import ActiveRun, SlotPools


class JobWaits:
    """The waits of one executor's jobs."""

    def __init__(self, pools: SlotPools) -> None:
        self._closed = False
        self._pools = pools
        # Threads whose jobs are waiting to get a slot back.
        self._resuming_threads: set[concurrent.futures.Future[None]] = set()
        self.resumptions = BackgroundTasks("zhero-return")  # the tasks that acquire those slots
        self._loop = asyncio.get_running_loop()

    def close(self) -> None:
        """Let every thread continue that waits for a slot, now or later."""
        self._closed = True
        for resumed in list(self._resuming_threads):
            _unblock_thread(resumed)

    def waiting(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager that frees the slot of the current job, if any, while it waits for another job."""
        active = self.current_run()
        return nullcontext() if active is None else self._without_slot(active)

    @asynccontextmanager
    async def _without_slot(self, active: ActiveRun) -> AsyncGenerator[None]:
        active.slots.begin_wait(active)
        try:
            yield
        finally:
            # If several asyncio tasks of one job wait at once, the job takes a slot when the last of them stops
            # waiting.
            await active.slots.end_wait(active)

    @contextmanager
    def waiting_sync(self) -> Generator[None]:
        """Free the current job's worker slot while the `with` block runs. Call this from the job's thread."""
        active = self.current_run()
        if active is None:
            yield
            return
        self._loop.call_soon_threadsafe(active.slots.begin_wait, active)
        try:
            yield
        finally:
            self._wait_for_slot(active)

    def _wait_for_slot(self, active: ActiveRun) -> None:
        """Block the job's thread until the job has a slot again, or is asked to stop, or the executor closes."""
        resumed: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._resuming_threads.add(resumed)  # before checking `_closed`, so that a concurrent `close` cannot miss it
        try:
            if not self._closed:
                self._loop.call_soon_threadsafe(self._reacquire_slot, active, resumed)
                resumed.result()
        except RuntimeError:  # the loop is closed
            pass
        finally:
            self._resuming_threads.discard(resumed)

    def _reacquire_slot(self, active: ActiveRun, resumed: concurrent.futures.Future[None]) -> None:
        if active.slots.is_closed:
            _unblock_thread(resumed)
            return
        task = self.resumptions.start(active.slots.end_wait(active))
        task.add_done_callback(lambda _: _unblock_thread(resumed))

    def current_run(self) -> ActiveRun | None:
        """Return the state of the job that the calling code belongs to, or None if it is not running here."""
        running = RUNNING.get(None)
        return running if isinstance(running, ActiveRun) and self._pools.is_running(running) else None


def _unblock_thread(resumed: concurrent.futures.Future[None]) -> None:
    if not resumed.done():
        resumed.set_result(None)
