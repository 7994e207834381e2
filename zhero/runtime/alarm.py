"""The one timer of the loop that stands for all that waits for a time in the engine.

To ask the engine for its deadline costs as much as to run a job, and any input may have moved it. So inputs only say
`soon`, and the deadline is looked at when the job is on its way: at most every `LOOK_EVERY_MS`, however many there are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from .clock import Clock

LOOK_EVERY_MS = 5
"""Inputs that follow one another lead to a look so often: what is due sooner than all before is late by so much."""
LOOK_AFTER_MS = 2
"""After a pause the look follows an input by so much: a job has reached another process by then."""


class Alarm:
    """Rings once on the running loop, and is then set anew by whoever hears it."""

    def __init__(self, clock: Clock, ring: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._ring = ring
        self._timer: asyncio.TimerHandle | None = None
        self._at_ms: int | None = None  # None: it is not set
        self._looked_at_ms = 0
        self._is_closed = False

    def set(self, deadline_ms: int | None, now_ms: int) -> None:
        """The engine was asked just now, and this is its deadline."""
        self._looked_at_ms = now_ms
        if deadline_ms != self._at_ms:
            self._move(deadline_ms)

    def soon(self, now_ms: int) -> None:
        """The deadline may have come nearer."""
        if self._at_ms is None or self._at_ms > now_ms + LOOK_EVERY_MS:
            self._move(max(self._looked_at_ms + LOOK_EVERY_MS, now_ms + LOOK_AFTER_MS))

    def close(self) -> None:
        """Never ring again."""
        self._is_closed = True
        self._move(None)

    def _move(self, at_ms: int | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._at_ms = None, at_ms
        if at_ms is not None and not self._is_closed:
            self._timer = self._loop.call_later(self._clock.seconds_until(at_ms), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = self._at_ms = None
        self._ring()
