"""Run blocking calls in threads, so that they do not block the event loop.

A node uses this module instead of `asyncio.to_thread` when it starts and stops, for two reasons:

- The threads of `to_thread` stay alive after the node has stopped, until the event loop is closed.
- `to_thread` no longer works in an `atexit` function, and a program may stop its node there.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

T = TypeVar("T")


async def in_thread(name: str, function: Callable[[], T]) -> T:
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

    def run(self, function: Callable[[], T]) -> asyncio.Future[T]:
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


def _call(function: Callable[[], T], future: asyncio.Future[T], loop: asyncio.AbstractEventLoop) -> None:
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
