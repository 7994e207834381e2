"""Run blocking calls in threads, off the event loop.

`asyncio.to_thread` does not suit opening and closing a node. Its threads live as long as the loop, which belongs to the
application, and they stop before the `atexit` functions, from which a program may still stop its node.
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

    Cancellation takes effect only after the function has returned, because the call cannot be undone and whatever it
    opens must be closed. If no thread can be started, as during interpreter shutdown, the function blocks the loop
    instead.
    """
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[T] = loop.create_future()
    thread = threading.Thread(target=_call, args=[function, ended, loop], name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        return function()
    cancelled: asyncio.CancelledError | None = None
    while not ended.done():
        try:
            await asyncio.wait([ended])
        except asyncio.CancelledError as error:
            cancelled = error
    thread.join()
    if cancelled is not None:
        ended.exception()  # otherwise asyncio reports it as never retrieved
        raise cancelled
    return ended.result()


class WorkerThread:
    """A daemon thread that runs calls one at a time until `stop`. It keeps working during interpreter shutdown."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None stops the thread
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def run(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a call, and return a future for its result on the running loop."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[T] = loop.create_future()
        self._calls.put(partial(_call, function, ended, loop))
        return ended

    def end(self, last: Callable[[], None]) -> None:
        """Run the queued calls and then `final_call`, and block until the thread has exited."""
        self._calls.put(last)
        self._calls.put(None)
        self._thread.join()

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()


def _call(function: Callable[[], T], ended: asyncio.Future[T], loop: asyncio.AbstractEventLoop) -> None:
    try:
        tell = partial(_tell, ended, function(), None)
    except BaseException as error:
        tell = partial(_tell, ended, None, error)
    with contextlib.suppress(RuntimeError):  # the loop has been closed, so no caller is waiting
        loop.call_soon_threadsafe(tell)


def _tell(ended: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if ended.done():  # the caller was cancelled
        return
    if error is None:
        ended.set_result(result)
    else:
        ended.set_exception(error)
