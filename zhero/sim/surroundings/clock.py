"""The clocks of simulated processes. Each has an offset and runs slightly fast or slow.

*True time* is the number of microseconds since the simulation started, and engines cannot read it. Code that compares
timestamps or durations from two different nodes therefore fails here, as it would in production.
"""

from __future__ import annotations

from collections.abc import Callable

_MILLION = 1_000_000


class Clock:
    """The clock of one simulated process.

    Args:
        now_us: A function that returns the true time.
        start_ms: The reading of this clock when the simulation started, in milliseconds since the epoch.
        drift_ppm: How much too fast the clock runs, in parts per million.
    """

    def __init__(self, now_us: Callable[[], int], begun_ms: int, drift_ppm: int = 0) -> None:
        self.begun_ms = begun_ms
        self.drift_ppm = drift_ppm
        self._now_us = now_us

    def us(self) -> int:
        """Return the microseconds since the simulation started, as measured by this clock."""
        return self._own_us(self._now_us())

    def ms(self) -> int:
        """Return the time to pass to the engine, in milliseconds since the epoch."""
        return self.begun_ms + self.us() // 1000

    def true_us(self, at_ms: int) -> int:
        """Return the earliest true time at which this clock reads `at_ms` or later."""
        own_us = (at_ms - self.begun_ms) * 1000
        true_us = own_us * _MILLION // (_MILLION + self.drift_ppm)
        while self._own_us(true_us) >= own_us:
            true_us -= 1
        while self._own_us(true_us) < own_us:
            true_us += 1
        return true_us

    def _own_us(self, true_us: int) -> int:
        return true_us + true_us * self.drift_ppm // _MILLION
