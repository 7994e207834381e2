"""Arithmetic on timestamps and durations. Both are integers, in milliseconds."""


def deadline_after(now_ms: int, duration_ms: int) -> int:
    """Return the earliest timestamp at which at least `duration_ms` will certainly have passed since `now_ms`."""
    # `now_ms` is rounded down, so the real time can be almost 1 ms later. Add 1 ms so that the deadline is never early.
    return now_ms + duration_ms + 1


def earliest(*timestamps: int | None) -> int | None:
    """Return the earliest timestamp, ignoring None. Return None if there is no timestamp."""
    least: int | None = None
    for at_ms in timestamps:
        if at_ms is not None and (least is None or at_ms < least):
            least = at_ms
    return least


def time_until(now_ms: int, at_ms: int) -> int:
    """Return the milliseconds left until the deadline `at_ms`, or 0 if the deadline has passed."""
    # Subtract the extra millisecond that `deadline_after` adds for rounding.
    return max(0, at_ms - now_ms - 1)
