"""A small pool of daemon threads for jobs that are plain functions.

Python cannot kill a thread. When the caller is cancelled, the pool *abandons* the thread: it stops waiting for
the thread and starts a replacement. `ThreadPoolExecutor` is not used, because it cannot do that and because it waits
for hanging threads at exit.

The pool grows on demand. Its size is limited by the number of worker slots, plus the bound in `stopping.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from queue import Empty, SimpleQueue

from ...concurrency.program_exit import start_thread
from .results import ResultOrAwaitable, result_from_exception

JOIN_MAX_S = 1.0
"""How long `close` waits for idle threads to exit. They normally exit within microseconds."""
SLOW_START_S = 0.02
"""The duration of a thread's start from which the pool starts no further thread in the same loop iteration.

A start waits for the new thread, and then for the GIL. In a busy process, several would block the loop for seconds.
"""
START_RETRY_S = 1.0
"""Time between attempts to start a thread for a call that is already queued."""


class _Call:
    """A function call that has been submitted to the thread pool.

    Attributes:
        abandoned: Whether the caller has stopped waiting for the result.
        collected: Whether the call has finished and the event loop has processed its result.
    """

    __slots__ = ("abandoned", "collected", "context", "future", "result", "work")

    def __init__(
        self, work: Callable[[], ResultOrAwaitable], context: Context, future: asyncio.Future[ResultOrAwaitable]
    ) -> None:
        self.work = work
        self.context = context
        self.future = future
        self.result: ResultOrAwaitable | None = None
        self.abandoned = False
        self.collected = False


class JobThreadPool:
    """The pool of threads that run jobs for one executor. Use it only on that executor's event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()  # None stops the thread that receives it
        self._completed: deque[_Call] = deque()
        self._is_wakeup_pending = False
        self._threads: set[threading.Thread] = set()
        self._serving: set[threading.Thread] = set()  # threads that are running a call
        # All counters are updated on the event loop, so they need no lock. Invariant: live threads = `_thread_count` +
        # unfinished abandoned calls + threads that have been asked to exit.
        self._thread_count = 0
        self._busy_count = 0
        self._created_count = 0
        self._next_growth: asyncio.Handle | None = None  # set while further threads must wait for a later iteration

    async def run(self, work: Callable[[], ResultOrAwaitable], context: Context) -> ResultOrAwaitable:
        """Call `work` in a thread of the pool, inside the given `contextvars` context.

        If the caller is cancelled, `work` continues and its result is lost.
        """
        call = _Call(work, context, self._loop.create_future())
        self._busy_count += 1
        try:
            if self._busy_count > self._thread_count:
                self._grow()
            self._calls.put(call)
            return await call.future
        except asyncio.CancelledError:
            if not call.collected:
                call.abandoned = True
                self._thread_count -= 1
            raise
        finally:
            self._busy_count -= 1

    def close(self) -> None:
        """Stop the idle threads, without waiting for busy ones. Those exit with their job or with the process."""
        if self._next_growth is not None:
            self._next_growth.cancel()
        with contextlib.suppress(Empty):
            while True:
                self._calls.get_nowait()
        for _ in range(len(self._threads)):
            self._calls.put(None)
        deadline = time.monotonic() + JOIN_MAX_S
        for thread in self._threads - self._serving:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _grow(self) -> None:
        """Start threads until each call has one, or until a start is slow. The existing threads take calls too."""
        while self._busy_count > self._thread_count and self._next_growth is None:
            started_at = time.monotonic()
            self._add_thread()
            if time.monotonic() - started_at >= SLOW_START_S:
                self._next_growth = self._loop.call_soon(self._resume_growth)

    def _resume_growth(self) -> None:
        self._next_growth = None
        try:
            self._grow()
        except RuntimeError:  # No thread can be started now.
            self._next_growth = self._loop.call_later(START_RETRY_S, self._resume_growth)

    def _add_thread(self) -> None:
        self._created_count += 1
        thread = threading.Thread(target=self._serve, name=f"zhero-thread-{self._created_count}", daemon=True)
        start_thread(thread)
        self._threads.add(thread)
        self._thread_count += 1

    def _collect(self) -> None:
        self._is_wakeup_pending = False  # reset first, so that a result that is added later wakes the loop again
        while self._completed:
            call = self._completed.popleft()
            call.collected = True
            if call.abandoned:
                # The abandoned job has finished after all, so the pool has one thread too many.
                self._calls.put(None)
            elif call.result is not None and not call.future.done():
                call.future.set_result(call.result)

    # --- in the pool threads ------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        thread = threading.current_thread()
        try:
            while (call := self._calls.get()) is not None:
                self._serving.add(thread)  # before the check below, so that `close` never waits for a running call
                if not call.abandoned:
                    call.result = self._execute(call)
                self._serving.discard(thread)
                self._completed.append(call)
                del call  # an idle thread must not keep the job's objects alive
                # Results return to the loop in batches: only the first finished thread wakes the loop. That costs 20-30
                # us for a single result, and 1 us each in a batch of a hundred.
                if not self._is_wakeup_pending:
                    self._is_wakeup_pending = True
                    self._loop.call_soon_threadsafe(self._collect)
        except RuntimeError:  # the loop is closed, so no caller is waiting
            pass
        finally:
            self._threads.discard(thread)

    @staticmethod
    def _execute(call: _Call) -> ResultOrAwaitable:
        try:
            return call.context.run(call.work)
        except BaseException as error:
            return result_from_exception(error)
