"""Run blocking calls from coroutines, and coroutines from blocking calls.

A node uses `in_thread` instead of `asyncio.to_thread` when it starts and stops, for two reasons:

- The threads of `to_thread` stay alive after the node has stopped, until the event loop is closed.
- `to_thread` no longer works in an `atexit` function, and a program may stop its node there.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
import time
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any

running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop  # pyright: ignore[reportPrivateUsage]
"""Return the event loop that is running in this thread, or None. asyncio exports this function despite its name."""


async def result_of[T](future: concurrent.futures.Future[T]) -> T:
    """Wait for a future that another thread completes. Inside `run_without_loop`, block this thread instead."""
    return future.result() if running_loop() is None else await asyncio.wrap_future(future)


async def sleep(seconds: float) -> None:
    """Wait like `asyncio.sleep`. Inside `run_without_loop`, block this thread instead."""
    if running_loop() is None:
        time.sleep(seconds)  # there is no event loop to block
    else:
        await asyncio.sleep(seconds)


def run_without_loop[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that waits only in `result_of`, `sleep` and `asyncio.sleep(0)`, and return its result.

    Creating an event loop would cost more than an enqueue. Like a task, the coroutine gets a copy of the context.
    """
    context = copy_context()
    try:
        while True:
            context.run(coroutine.send, None)
    except StopIteration as stop:
        result: T = stop.value
        return result


def wait_for_thread[T](name: str, function: Callable[[], T]) -> T:
    """Run a function in a new thread with a copy of the context, and block until it returns."""
    future: concurrent.futures.Future[T] = concurrent.futures.Future()

    def call() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=[call], name=name, daemon=True).start()
    return future.result()


async def in_thread[T](name: str, function: Callable[[], T]) -> T:
    """Run a function in a new thread, and return its result after the thread has exited.

    If the caller is cancelled, the cancellation is delayed until the function has returned.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()
    thread = threading.Thread(target=_call, args=[function, future, loop], name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        # No thread can be started, for example during interpreter shutdown. Block the event loop instead.
        return function()
    # Delay cancellation. The function cannot be interrupted, and the caller must close whatever the function opens.
    cancelled: asyncio.CancelledError | None = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancelled = error
    thread.join()
    if cancelled is not None:
        future.exception()  # otherwise asyncio reports it as never retrieved
        raise cancelled
    return future.result()


class WorkerThread:
    """A daemon thread that runs functions one at a time until `stop` is called, even during interpreter shutdown."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None stops the thread
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def run[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a function to run in the thread, and return an asyncio future for its result."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._calls.put(partial(_call, function, future, loop))
        return future

    def stop(self, final_call: Callable[[], None]) -> None:
        """Run the queued calls and then `final_call`, and block until the thread has exited."""
        self._calls.put(final_call)
        self._calls.put(None)
        self._thread.join()

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()


def _call[T](function: Callable[[], T], future: asyncio.Future[T], loop: asyncio.AbstractEventLoop) -> None:
    try:
        resolve = partial(_resolve_future, future, function(), None)
    except BaseException as error:
        resolve = partial(_resolve_future, future, None, error)
    with contextlib.suppress(RuntimeError):  # the loop has been closed, so no caller is waiting
        loop.call_soon_threadsafe(resolve)


def _resolve_future(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if future.done():  # the caller was cancelled
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


def drive[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine whose waits block, in a thread with no event loop and in the caller's own context."""
    try:
        while True:
            coroutine.send(None)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
