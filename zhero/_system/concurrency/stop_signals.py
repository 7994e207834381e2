"""Detection of the signal that stops a web server, for responses that would otherwise delay its shutdown.

ASGI does not report the start of a shutdown: a server first waits for its open responses, and then ends the lifespan.
"""

import asyncio
import signal
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

from ..os.signals import STOP_SIGNALS


class _Watcher:
    """A signal handler that completes futures, and calls the server's own handler."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = handler
        self._has_fired = False
        self._futures = weakref.WeakSet[asyncio.Future[None]]()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._has_fired = True
        for future in [*self._futures]:
            with suppress(RuntimeError):  # The loop has been closed.
                future.get_loop().call_soon_threadsafe(_complete, future)
        self._handler(number, frame)

    def add(self, future: asyncio.Future[None]) -> None:
        self._futures.add(future)
        if self._has_fired:
            _complete(future)


def _complete(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def watch_stop_signals() -> asyncio.Future[None] | None:
    """Return a future that completes at a stop signal, or None if the running event loop cannot find out."""
    if threading.current_thread() is not threading.main_thread():
        return None
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    for number in STOP_SIGNALS:
        handler = signal.getsignal(number)
        if not callable(handler):  # Without a Python handler, the signal ends the process or is ignored.
            continue
        if not isinstance(handler, _Watcher):
            signal.signal(number, handler := _Watcher(handler))
        handler.add(future)
    return future
