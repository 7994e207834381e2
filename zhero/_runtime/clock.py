"""The node's clock: it counts milliseconds since the epoch like the wall clock, but never jumps.

The wall clock is read once at startup. From then on, the time advances with the system's boot-time clock. Changing the
wall clock (by NTP or by hand) therefore moves no deadline. The clock also advances while the machine is suspended, so a
job that became due meanwhile runs when the machine wakes up.

The current wall clock is used for only three things: to convert `run_at` into a delay, for display, and for cron tasks,
which follow changes of the wall clock (see `Clock.wall_offset_ms`).
"""

import time
from collections.abc import Callable

from zhero._system.os.clocks import since_boot_ns

NS_PER_MS = 1_000_000
READ_GAP_MAX_NS = 1_000_000
"""Maximum time between the readings of the monotonic clock and the wall clock from which an offset is computed."""
# This margin is large enough for sleeps of up to ten years.
ROUNDING_NS = 1_000
"""Nanoseconds that are added to each sleep time, so that floating-point rounding never makes a sleep too short."""


class Clock:
    """A clock that starts at the wall time and then advances steadily.

    Args:
        wall_ns: Reads the wall clock, in nanoseconds since the epoch.
        steady_ns: Reads a monotonic clock, in nanoseconds.
        start_at_ms: The start time for a test, in milliseconds since the epoch, or None for the real time.
    """

    __slots__ = ("_last_ms", "_origin_ns", "_skipped_ns", "_steady_ns", "_wall_ns")

    def __init__(
        self,
        wall_ns: Callable[[], int] = time.time_ns,
        steady_ns: Callable[[], int] = since_boot_ns,
        start_at_ms: int | None = None,
    ) -> None:
        self._wall_ns = wall_ns
        self._steady_ns = steady_ns
        self._last_ms = 0
        wall = wall_ns()
        self._skipped_ns = 0 if start_at_ms is None else start_at_ms * NS_PER_MS - wall
        self._origin_ns = wall + self._skipped_ns - steady_ns()

    def now_ms(self) -> int:
        """Return the node's current time in milliseconds. Any thread may call this.

        The value never decreases. It is rounded down, so that no deadline is reached early.
        """
        now = (self._origin_ns + self._steady_ns()) // NS_PER_MS
        if now < self._last_ms:
            return self._last_ms
        self._last_ms = now
        return now

    def skip(self, ms: int) -> None:
        """Jump forward by `ms` milliseconds. For tests."""
        self._origin_ns += ms * NS_PER_MS
        self._skipped_ns += ms * NS_PER_MS

    def wall_offset_ms(self) -> int | None:
        """Return the wall clock time minus `now_ms()`, in milliseconds. This offset is 0 until the system time is
        changed.

        Return None if the process was delayed between reading the two clocks, which would make the offset inaccurate.
        """
        before_ns = self._steady_ns()
        wall_ns = self._wall_ns()
        if self._steady_ns() - before_ns > READ_GAP_MAX_NS:
            return None
        # Adding `_skipped_ns` keeps `skip` from changing the offset.
        return (wall_ns + self._skipped_ns - self._origin_ns - before_ns) // NS_PER_MS

    def wall_ms(self) -> float:
        """Return the wall clock time in milliseconds since the epoch. A job's `run_at` is compared with this time."""
        return self._wall_ns() / NS_PER_MS

    def time_of_day_s(self) -> float:
        """Return the wall clock time in seconds since the epoch, including the time that a test has skipped."""
        return (self._wall_ns() + self._skipped_ns) / 1e9

    def seconds_until(self, at_ms: int) -> float:
        """Return how many seconds to sleep until `now_ms() >= at_ms`, rounded up by at most one microsecond."""
        remaining_ns = at_ms * NS_PER_MS - (self._origin_ns + self._steady_ns())
        return (remaining_ns + ROUNDING_NS) / 1e9 if remaining_ns > 0 else 0.0
