"""A wake-up call for one asyncio task or thread."""

import asyncio
import threading
from contextlib import suppress
from contextvars import Context

from .blocking import running_loop


class Bell:
    """Lets the task or thread that has created it sleep until another one rings it. Any thread may ring it."""

    def __init__(self) -> None:
        self.is_rung = False
        self._loop = running_loop()
        self._event = threading.Event() if self._loop is None else None
        self._is_nudged = False
        self._nap: asyncio.Future[None] | None = None

    def ring(self) -> None:
        self.is_rung = True
        self.nudge()

    def nudge(self) -> None:
        """End the current nap, or else the next one, without ringing."""
        self._is_nudged = True
        if self._event is not None:
            self._event.set()
        elif self._loop is running_loop():
            self._end_nap()
        elif self._loop is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._end_nap, context=Context())

    async def nap(self, seconds: float | None) -> None:
        """Sleep until a ring or a nudge, or at most for this long. Without an event loop, block the thread."""
        if self._event is not None:
            self._event.wait(0 if self.is_rung else seconds)
            self._event.clear()
        elif self._loop is not None and not (self._is_nudged or self.is_rung):
            self._nap = self._loop.create_future()
            timer = None if seconds is None else self._loop.call_later(seconds, self._end_nap, context=Context())
            try:
                await self._nap
            finally:
                if timer is not None:
                    timer.cancel()
        self._is_nudged = False

    def _end_nap(self) -> None:
        if self._nap is not None and not self._nap.done():
            self._nap.set_result(None)
