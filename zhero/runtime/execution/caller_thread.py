"""Run thread-mode jobs in a test's own thread while the test waits for them.

Frameworks keep one database connection per thread, and the rows that a test creates exist only in the test's
transaction. A job in another thread would find the tables empty or locked. So the job runs in the thread that started
the node, as soon as that thread waits for a job or advances the time. If that thread does neither within
`FALLBACK_AFTER_S`, the ordinary thread pool runs the job.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Callable
from contextvars import Context
from queue import Empty, SimpleQueue
from typing import TypeVar

from ...concurrency.background import call_on_loop
from .django_connections import TestConnections
from .results import ResultOrAwaitable, result_from_exception
from .threads import JobThreadPool

T = TypeVar("T")

FALLBACK_AFTER_S = 0.1


class CallerThread:
    """A replacement for `JobThreadPool` in tests. If possible, jobs run in the thread that created this object."""

    def __init__(self) -> None:
        self.thread_id = threading.get_ident()
        self.connections = TestConnections()
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None makes `wait` check its future
        self._pool: JobThreadPool | None = None

    def set_fallback(self, pool: JobThreadPool) -> None:
        """Set the thread pool that runs a job if the test's own thread does not start the job in time."""
        self._pool = pool

    async def run(self, work: Callable[[], ResultOrAwaitable], context: Context) -> ResultOrAwaitable:
        """Call `work` in `context`: in the test's thread if that calls `wait` in time, or else in the fallback pool."""
        assert self._pool is not None
        loop = asyncio.get_running_loop()
        future: asyncio.Future[ResultOrAwaitable] = loop.create_future()
        claim = threading.Lock()  # the side that acquires it runs the work

        def resolve(result: ResultOrAwaitable) -> None:
            if not future.done():
                future.set_result(result)

        def call() -> None:
            if not claim.acquire(blocking=False):
                return
            try:
                result = context.run(work)
            except BaseException as error:
                result = result_from_exception(error)
            call_on_loop(loop, resolve, result)

        self._calls.put(call)
        try:
            await asyncio.wait([future], timeout=FALLBACK_AFTER_S)
            if claim.acquire(blocking=False):
                return await self._pool.run(work, context)
            return await future
        finally:
            claim.acquire(blocking=False)

    def wait(self, future: concurrent.futures.Future[T], timeout: float | None) -> T:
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

    def close(self) -> None:
        assert self._pool is not None
        self._pool.close()
