"""Run the async jobs of a test node on the application's event loop.

In production, a node shares that loop, so its jobs can use the connections that the lifespan has opened. A test node
starts before the loop and outlives it, and therefore has a loop of its own. There, a proxy waits for each job.
"""

import asyncio
import concurrent.futures
import contextvars
import inspect
import threading
from collections.abc import Callable
from typing import Any

from zhero._system.concurrency.loops import call_on_loop
from zhero._system.errors import Snooze

Call = Callable[[dict[str, Any]], Any]
FindLoop = Callable[[], asyncio.AbstractEventLoop | None]
"""Returns the application's loop, or None if there is none that can run a job now."""

CHECK_INTERVAL_S = 0.05
"""How often a proxy checks that the application's loop can still run its job."""


def call_on_application_loop(find_loop: FindLoop, call: Call, params: dict[str, Any]) -> Any:
    """Call an async task like `call(params)`, but run its code on the application's loop if there is one."""
    loop = find_loop()
    return call(params) if loop is None else _ForeignRun(loop, call, params).wait(find_loop)


async def _call_and_await(call: Call, params: dict[str, Any]) -> Any:
    result = call(params)
    return await result if inspect.isawaitable(result) else result


class _ForeignRun:
    """One run of a job on the application's loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, call: Call, params: dict[str, Any]) -> None:
        self._loop, self._call, self._params = loop, call, params
        self._claim = threading.Lock()  # The loop that acquires it decides what becomes of the job.
        self._task: asyncio.Task[None] | None = None
        self._outcome = concurrent.futures.Future[tuple[Any, BaseException | None]]()

    async def wait(self, find_loop: FindLoop) -> Any:
        """Start the job, pass cancellations on to it, and return its result. Call this on the node's loop."""
        call_on_loop(self._loop, self._start, contextvars.copy_context())
        outcome, is_cancelled = asyncio.wrap_future(self._outcome), False
        while not self._outcome.done():
            try:
                await asyncio.wait([outcome], timeout=CHECK_INTERVAL_S)
            except asyncio.CancelledError:
                is_cancelled = True
                call_on_loop(self._loop, self._cancel)
                if self._claim.acquire(blocking=False) or not self._loop.is_running():
                    raise
            if find_loop() is not self._loop and self._claim.acquire(blocking=False):
                return await _call_and_await(self._call, self._params)
            if self._loop.is_closed() and not self._outcome.done():
                raise _interrupted()
        value, error = self._outcome.result()
        if isinstance(error, asyncio.CancelledError) and not is_cancelled and self._was_cancelled:
            raise _interrupted()
        if error is not None:
            raise error
        return value

    @property
    def _was_cancelled(self) -> bool:
        """Whether the job's asyncio task was cancelled from outside, as at the end of its loop."""
        return self._task is not None and self._task.cancelling() > 0

    def _start(self, context: contextvars.Context) -> None:
        if self._claim.acquire(blocking=False):
            # An eager start ensures that `_run` sees every cancellation.
            self._task = asyncio.Task(self._run(), name="zhero-test-job", context=context, eager_start=True)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        try:
            self._outcome.set_result((await _call_and_await(self._call, self._params), None))
        except BaseException as error:  # Even `SystemExit` is the job's failure, and must not end the application.
            self._outcome.set_result((None, error))


def _interrupted() -> Snooze:
    return Snooze("the application's event loop has ended", run_in=0)
