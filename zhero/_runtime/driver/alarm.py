"""The single event loop timer that triggers all of the engine's timeouts.

Any message, call or job result can change the engine's next deadline, but computing that deadline costs as much as
running a job. So after such an event the driver only calls `Alarm.check_soon`. The deadline is then computed in a later
iteration of the event loop, and at most once per `CHECK_INTERVAL_MS`.
"""

import asyncio
from collections.abc import Callable

from ..clock import Clock

CHECK_INTERVAL_MS = 5
"""Time between two computations of the engine's next deadline while the node is busy.

As a result, a timeout can fire up to this many milliseconds late.
"""


class Alarm:
    """A timer on the running event loop that fires once. The callback must set the timer again if needed."""

    def __init__(self, clock: Clock, callback: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._callback = callback
        self._timer: asyncio.TimerHandle | None = None
        self._at_ms: int | None = None  # None if the timer is not set
        self._checked_at_ms = 0
        self._is_closed = False

    def set(self, deadline_ms: int | None, now_ms: int) -> None:
        """Set the timer to the deadline that the engine has just reported."""
        self._checked_at_ms = now_ms
        if deadline_ms != self._at_ms:
            self._reschedule(deadline_ms)

    def check_soon(self, now_ms: int) -> None:
        """Make the timer fire within a few milliseconds. The timer's callback then recomputes when the next timeout is
        due.

        Call this after any event that could have added an earlier timeout.
        """
        if self._at_ms is None or self._at_ms > now_ms + CHECK_INTERVAL_MS:
            self._reschedule(max(self._checked_at_ms + CHECK_INTERVAL_MS, now_ms))

    def close(self) -> None:
        """Cancel the timer permanently."""
        self._is_closed = True
        self._reschedule(None)

    def _reschedule(self, at_ms: int | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._at_ms = None, at_ms
        if at_ms is not None and not self._is_closed:
            self._timer = self._loop.call_later(self._clock.seconds_until(at_ms), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = self._at_ms = None
        self._callback()
