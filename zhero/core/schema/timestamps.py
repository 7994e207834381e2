"""Arithmetic on timestamps and durations. Both are integers, in milliseconds."""

from __future__ import annotations


def deadline_after(now_ms: int, duration_ms: int) -> int:
    """Return the first timestamp at which `duration_ms` has certainly passed.

    The clock is rounded down to whole milliseconds, so the result includes one extra millisecond.
    """
    return now_ms + duration_ms + 1


def earliest(*timestamps: int | None) -> int | None:
    """Return the earliest timestamp, ignoring None. Return None if there is no timestamp."""
    least: int | None = None
    for at_ms in timestamps:
        if at_ms is not None and (least is None or at_ms < least):
            least = at_ms
    return least


def time_until(now_ms: int, at_ms: int) -> int:
    """Return the time left until the deadline `at_ms`, minus the extra millisecond that `deadline_after` adds."""
    return max(0, at_ms - now_ms - 1)
