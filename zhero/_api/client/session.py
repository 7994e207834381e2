"""The event loop on which a `RemoteChannel` runs its router: that of the caller, or one in a background thread."""

import asyncio
import atexit
import concurrent.futures
import os
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from zhero._runtime.client.router import Router
from zhero._system.concurrency import greenlets
from zhero._system.concurrency.futures import SignalSafeFuture, run_for
from zhero._system.errors import NotReached, NotRunning, ZheroError

IDLE_S = 2.0
"""The time without calls after which an on-demand session closes its connection and ends its thread."""
TIMEOUT_S = 5.0
"""The time limit for finding a node, and for its replies, in a process that cannot choose one."""
MOVE_INTERVAL_S = 5.0
"""The interval at which an on-demand session checks whether it should use another node."""

_on_demand_sessions: set[Session] = set()
"""In a forked child, this set also keeps the parent's sessions from being finalized, which would disturb the parent."""


class Session:
    """A router, and the event loop to which any thread of this process can submit work for it.

    Args:
        loop: The running loop of the caller, who must call `aclose`. By default, the session starts a daemon thread.
        is_needed: Makes this an *on-demand* session, which ends at the program's exit, or when it is idle and this
            function returns False.

    Attributes:
        order: A lock that callers hold while they prepare an enqueue call, so that the calls keep their order.

    Raises:
        NotRunning: eventlet has replaced threads with greenlets.
    """

    def __init__(
        self,
        router: Router,
        loop: asyncio.AbstractEventLoop | None = None,
        is_needed: Callable[[], bool] | None = None,
    ) -> None:
        self.router = router
        self.order = asyncio.Lock()
        self._pid = os.getpid()
        self._is_needed = is_needed
        self._lock = greenlets.real_rlock()
        self._calls: dict[concurrent.futures.Future[Any], bool] = {}  # unfinished call -> whether closing waits for it
        self._unstarted: set[concurrent.futures.Future[Any]] = set()
        self._used_at_s = time.monotonic()
        self._is_open = self._waits_for_enqueues = True
        self._must_close = asyncio.Event()
        self._has_greenlets = greenlets.has_gevent_threads()
        if loop is not None:
            self.loop = loop
        elif self._has_greenlets:
            self._start_real_thread()
        else:
            self._start_thread()
        if is_needed is not None:
            _on_demand_sessions.add(self)

    # --- calls --------------------------------------------------------------------------------------------------------

    def submit[T](
        self, work: Callable[[Session], Awaitable[T]], *, delays_close: bool = False
    ) -> concurrent.futures.Future[T] | None:
        """Run `work` on the session's loop. Return None instead if the session has ended, or the process has forked."""
        if self._pid != os.getpid():
            return None
        future = greenlets.GeventFuture[T]() if self._has_greenlets else SignalSafeFuture[T]()
        with self._lock:
            if not self._is_open or self.loop.is_closed():
                return None
            self._unstarted.add(future)
            run_for(future, self.loop, self._run_work(work, future))
            self._calls[future] = delays_close
        future.add_done_callback(self._on_done)
        return future

    async def _run_work[T](self, work: Callable[[Session], Awaitable[T]], future: concurrent.futures.Future[T]) -> T:
        self._unstarted.discard(future)
        try:
            return await work(self)
        except asyncio.CancelledError:
            if future.cancelled():
                raise
            raise NotRunning("the client is closed") from None  # Its loop is ending.

    def _on_done(self, future: concurrent.futures.Future[Any]) -> None:
        self._used_at_s = time.monotonic()
        del self._calls[future]

    @property
    def has_unstarted_work(self) -> bool:
        """Whether code on the loop would overtake a submitted call if it used the router now."""
        return bool(self._unstarted)

    @property
    def enqueues(self) -> list[concurrent.futures.Future[Any]]:
        """The unfinished calls that delay the end of the session."""
        return [future for future, delays_close in self._calls.copy().items() if delays_close and not future.done()]

    # --- closing ------------------------------------------------------------------------------------------------------

    async def aclose(self, *, waits_for_enqueues: bool) -> None:
        """End the session, from its own loop."""
        try:
            while waits_for_enqueues and (self.enqueues or self.router.enqueues_count):
                await asyncio.gather(*map(asyncio.wrap_future, self.enqueues), return_exceptions=True)
                await self.router.wait_for_enqueues()
                await asyncio.sleep(0)  # A caller may continue with the next part of its jobs.
        finally:
            with self._lock:
                self._is_open = False
            await self.router.close()

    def close(self, *, waits_for_enqueues: bool = True) -> None:
        """End a session that has a thread, and block until the thread has ended."""
        if self._pid != os.getpid():
            return
        with self._lock:
            if self._is_open:
                # Later calls get a new on-demand session. Otherwise a daemon thread could delay the exit for ever.
                self._is_open, self._waits_for_enqueues = self._is_needed is None, waits_for_enqueues
                self.loop.call_soon_threadsafe(self._must_close.set)
        self._join()

    # --- the thread ---------------------------------------------------------------------------------------------------

    def _start_thread(self) -> None:
        greenlets.refuse_greenlets()
        self.loop = asyncio.new_event_loop()
        name = "zhero-client" if self._is_needed is None else "zhero-producer"
        thread = threading.Thread(target=self._run, name=name, daemon=True)
        thread.start()
        self._join: Callable[[], object] = thread.join

    def _start_real_thread(self) -> None:
        # gevent's sockets belong to the thread that creates them. The caller holds a real lock, so it must not yield.
        (is_starting := greenlets.real_lock()).acquire()

        def run() -> None:
            try:
                self.loop = greenlets.GeventLoop()
            finally:
                is_starting.release()
            self._run()

        self._join = greenlets.in_real_thread(run).result
        is_starting.acquire()
        if not hasattr(self, "loop"):
            raise NotReached("cannot create an event loop: check the limit on open files; nothing was sent")

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
                runner.run(self._serve())
        finally:
            _on_demand_sessions.discard(self)

    async def _serve(self) -> None:
        if self._is_needed is None:
            await self._must_close.wait()
        else:
            mover = asyncio.create_task(self._keep_preferred_node())
            await self._wait_until_unused(self._is_needed)
            mover.cancel()
        await self.aclose(waits_for_enqueues=self._waits_for_enqueues)
        await asyncio.sleep(0)  # The last submitted calls must start, or their futures would never complete.

    async def _wait_until_unused(self, is_needed: Callable[[], bool]) -> None:
        while self._is_open:
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_S if is_needed() else IDLE_S / 4):
                    await self._must_close.wait()
            # The holder of the lock may be in a signal handler that waits for this loop.
            if self._lock.acquire(blocking=False):
                if not (self._calls or is_needed()) and time.monotonic() >= self._used_at_s + IDLE_S:
                    self._is_open = False
                self._lock.release()

    async def _keep_preferred_node(self) -> None:
        while True:
            await asyncio.sleep(MOVE_INTERVAL_S)
            with suppress(ZheroError):  # The runtime directory is unusable. The next search reports that.
                await self.router.move_to_preferred_node()


@atexit.register
def close_sessions() -> None:
    """End the on-demand sessions of this process, once their enqueue calls have finished."""
    for session in list(_on_demand_sessions):
        session.close()
