"""One clock for a node: int milliseconds that look like wall time and never jump.

The wall is read once, at the start; from then on the boot-time clock is added to it. So a step of the wall clock (NTP,
a person) moves nothing that is due, and the time a machine sleeps counts: a job due during a suspend is due on waking.
Where the system has no boot-time clock the monotonic one stands in (on macOS it counts sleep as well).

The wall as it is now is asked for at the door, to turn a `run_at` into a span, and for what people read; and for tasks
that run at times of day, which follow it where it is set (`ahead_ms`).

Invariant: `now_ms` never falls. It is rounded down, so nothing counts as due before it is.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

NS_PER_MS = 1_000_000
READING_MAX_NS = 1_000_000
"""Two clocks that were not read within such a time say nothing of one another."""
ROUNDING_NS = 1_000
"""Added to a span before it becomes a float of seconds: more than what a float of ten years loses."""


def _steady() -> Callable[[], int]:
    if sys.platform == "linux":
        return partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        return partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC)
    return time.monotonic_ns


since_boot_ns = _steady()
"""Nanoseconds since some moment before this process: sleep counts where the system can tell."""


class Clock:
    """Tells the time of this process.

    Args:
        wall_ns: reads the wall clock, in ns since the epoch.
        steady_ns: reads a clock that only goes forward, in ns.
        begins_ms: the time of day at which a test begins, in ms since the epoch; None: the real one.
    """

    __slots__ = ("_last_ms", "_origin_ns", "_skipped_ns", "_steady_ns", "_wall_ns")

    def __init__(
        self,
        wall_ns: Callable[[], int] = time.time_ns,
        steady_ns: Callable[[], int] = since_boot_ns,
        begins_ms: int | None = None,
    ) -> None:
        self._wall_ns = wall_ns
        self._steady_ns = steady_ns
        self._last_ms = 0
        wall = wall_ns()
        self._skipped_ns = 0 if begins_ms is None else begins_ms * NS_PER_MS - wall
        self._origin_ns = wall + self._skipped_ns - steady_ns()

    def now_ms(self) -> int:
        """The time that the core is given. Never falls; safe from any thread."""
        now = (self._origin_ns + self._steady_ns()) // NS_PER_MS
        if now < self._last_ms:
            return self._last_ms
        self._last_ms = now
        return now

    def skip(self, ms: int) -> None:
        """So much time has passed at once: what tests ask for."""
        self._origin_ns += ms * NS_PER_MS
        self._skipped_ns += ms * NS_PER_MS

    def ahead_ms(self) -> int | None:
        """What the time of day has more than `now_ms`; None: it can't be told at the moment.

        It is 0 until the wall clock is set. Time that was skipped has passed for both.
        """
        before_ns = self._steady_ns()
        wall_ns = self._wall_ns()
        if self._steady_ns() - before_ns > READING_MAX_NS:
            return None
        return (wall_ns + self._skipped_ns - self._origin_ns - before_ns) // NS_PER_MS

    def wall_ms(self) -> float:
        """The wall clock as it is now, in ms since the epoch: what `run_at` is measured against."""
        return self._wall_ns() / NS_PER_MS

    def seconds_until(self, at_ms: int) -> float:
        """How long to sleep so that `now_ms() >= at_ms` afterwards: a microsecond late at most, never early; 0: now."""
        left_ns = at_ms * NS_PER_MS - (self._origin_ns + self._steady_ns())
        return (left_ns + ROUNDING_NS) / 1e9 if left_ns > 0 else 0.0
