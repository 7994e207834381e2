"""The decision whether the disk is fast enough for the event loop to write to the journal itself."""

from __future__ import annotations

import time
from collections.abc import Callable

SLOW_WRITE_S = 0.01
"""The duration from which a small write counts as slow. It normally takes a hundredth of that."""
PAUSE_FACTOR = 100
"""How long the loop leaves all writes to the thread after a slow write, as a multiple of that write's duration.

A disk that is slow now and then therefore blocks the loop for at most 1 % of the time.
"""
PAUSE_MAX_S = 3_600.0


class WriteSpeed:
    """A record of slow journal writes. The loop and the journal's thread take turns in using it."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self.now_s = now_s
        self._slow_until_s = 0.0

    @property
    def is_fast(self) -> bool:
        """Whether no write has been slow recently."""
        return self.now_s() >= self._slow_until_s

    def record(self, started_at_s: float) -> None:
        """Record a small write that has just completed."""
        now_s = self.now_s()
        if now_s - started_at_s >= SLOW_WRITE_S:
            pause_s = min(PAUSE_FACTOR * (now_s - started_at_s), PAUSE_MAX_S)
            self._slow_until_s = max(self._slow_until_s, now_s + pause_s)
