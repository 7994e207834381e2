"""Run thread-mode jobs in a test's own thread while the test waits for them.

Frameworks keep one database connection per thread, and the rows that a test creates exist only in the test's
transaction. A job in another thread would find the tables empty or locked. So the job runs in the thread that started
the node, as soon as that thread waits for a job or advances the time. If that thread does neither within
`FALLBACK_AFTER_S`, the ordinary thread pool runs the job.
"""

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue

from .django_connections import TestConnections

FALLBACK_AFTER_S = 0.1


class CallerThread:
    """The thread of a test, which has created this object. If possible, jobs run there and not in `JobThreadPool`."""

    def __init__(self) -> None:
        self.thread_id = threading.get_ident()
        self.connections = TestConnections()
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None makes `wait` check its future

    def offer(self, work: Callable[[], None], fall_back: Callable[[], None]) -> None:
        """Call `work` in the test's thread if that calls `wait` in time, or else `fall_back` on the running loop."""
        claim = threading.Lock()  # the side that acquires it runs the job

        def call_if_first(function: Callable[[], None]) -> None:
            if claim.acquire(blocking=False):
                function()

        self._calls.put(partial(call_if_first, work))
        asyncio.get_running_loop().call_later(FALLBACK_AFTER_S, call_if_first, fall_back)

    def wait[T](self, future: concurrent.futures.Future[T], timeout: float | None) -> T:
        """Wait for the future and return its result. If called in the test's thread, run queued jobs while waiting.

        Raises:
            TimeoutError: The timeout has passed. A job that is running in this thread is not interrupted.
            Exception: The future's own exception.
        """
        if threading.get_ident() != self.thread_id:
            return future.result(timeout)
        until_s = None if timeout is None else time.monotonic() + timeout
        future.add_done_callback(lambda _: self._calls.put(None))
        while not future.done():
            try:
                call = self._calls.get(timeout=None if until_s is None else max(0.0, until_s - time.monotonic()))
            except Empty:
                break
            if call is not None:
                call()
        return future.result(0)
