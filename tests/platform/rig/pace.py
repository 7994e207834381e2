"""The speed of the load, which follows the CPU time that the servers can get.

All instances share one machine, and a deploy can need more CPU time than it has. At a fixed rate, the owner's backlog
would then grow until requests time out, so the verdict would depend on the speed of the machine. The rate therefore
falls when the cores are slow, or when a server waits for one. It does not depend on the replies, so a stalled cluster
still gets the full rate.
"""

import time

from .cpu_load import benchmark_ms

FULL_RATE_BENCHMARK_MS = 3
"""The load has its full rate while each server would run the benchmark in this time, including its waits for a core.

At twice the time, the load has half its rate.
"""
MIN_RATE = 0.05
STEP_S = 0.25
"""The time between two measurements."""


class Pace:
    """Measures which share of its full rate the load may have.

    Args:
        starved_s: Returns how long each server process has waited for a core in total, by process id.
    """

    def __init__(self, starved_s):
        self.rate = 1.0
        self._starved_s = starved_s
        self._before_s, self._measured_at = starved_s(), time.monotonic()

    def measure(self):
        """Set the rate from the longest wait of a server since the previous call."""
        totals_s, now = self._starved_s(), time.monotonic()
        waited_s = max((total_s - self._before_s.get(pid, total_s) for pid, total_s in totals_s.items()), default=0)
        share = 1 - waited_s / (now - self._measured_at)
        self.rate = min(1, max(MIN_RATE, share * FULL_RATE_BENCHMARK_MS / benchmark_ms()))
        self._before_s, self._measured_at = totals_s, now

    def steps(self, interval_s):
        """Yield the times to wait for one interval. Each counts in proportion to the rate at its start."""
        while interval_s > STEP_S * (rate := self.rate):
            interval_s -= STEP_S * rate
            yield STEP_S
        yield interval_s / rate
