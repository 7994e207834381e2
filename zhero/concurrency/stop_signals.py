"""Detection of the signal that stops a web server, for responses that would otherwise delay its shutdown.

ASGI does not report the start of a shutdown: a server first waits for its open responses, and then ends the lifespan.
"""

import signal
import threading
from collections.abc import Callable
from types import FrameType

from ..system.signals import STOP_SIGNALS


class _Watcher:
    """A signal handler that records the signal, and calls the server's own handler."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = handler
        self.has_fired = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.has_fired = True
        self._handler(number, frame)


def watch_stop_signals() -> Callable[[], bool] | None:
    """Return a function that tells whether a stop signal has arrived, or None if this thread cannot find out."""
    if threading.current_thread() is not threading.main_thread():
        return None
    watchers: list[_Watcher] = []
    for number in STOP_SIGNALS:
        handler = signal.getsignal(number)
        if isinstance(handler, _Watcher):
            watchers.append(handler)
        elif callable(handler):  # Without a Python handler, the signal ends the process or is ignored.
            watchers.append(_Watcher(handler))
            signal.signal(number, watchers[-1])
    return lambda: any(watcher.has_fired for watcher in watchers)
