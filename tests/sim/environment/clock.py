"""The clocks of simulated processes. Each clock has an offset and runs slightly fast or slow.

*Simulation time* (also called true time) is the number of microseconds since the simulation started. An engine cannot
read this time; it sees only the clock of its own node. The clocks disagree, as they do in production. This exposes bugs
in code that compares timestamps or durations from two different nodes.
"""

from collections.abc import Callable

_MILLION = 1_000_000


class SimClock:
    """The clock of one simulated process.

    Args:
        now_us: Returns the exact number of microseconds since the simulation started.
        start_ms: The reading of this clock when the simulation started, in milliseconds since the epoch.
        drift_ppm: How much too fast the clock runs, in parts per million.
    """

    def __init__(self, now_us: Callable[[], int], start_ms: int, drift_ppm: int = 0) -> None:
        self.start_ms = start_ms
        self.drift_ppm = drift_ppm
        self._now_us = now_us

    def elapsed_us(self) -> int:
        """Return the microseconds since the simulation started, as measured by this clock."""
        return self._to_node_clock_us(self._now_us())

    def now_ms(self) -> int:
        """Return the current reading of this clock, in milliseconds since the epoch."""
        return self.start_ms + self.elapsed_us() // 1000

    def true_us(self, at_ms: int) -> int:
        """Return the earliest simulation time, in microseconds, at which this clock reads `at_ms` or later."""
        node_clock_us = (at_ms - self.start_ms) * 1000
        true_us = node_clock_us * _MILLION // (_MILLION + self.drift_ppm)
        while self._to_node_clock_us(true_us) >= node_clock_us:
            true_us -= 1
        while self._to_node_clock_us(true_us) < node_clock_us:
            true_us += 1
        return true_us

    def _to_node_clock_us(self, true_us: int) -> int:
        return true_us + true_us * self.drift_ppm // _MILLION
