"""The durations and timestamps in the options of tasks, jobs and schedules.

They are converted to whole milliseconds. They are rounded up, so that no job starts early.

- A duration is a `timedelta`, a string such as "30s", or a number of seconds. For `frequency`, only dict and class
  tasks accept a number, which means milliseconds.
- A timestamp is a `datetime` with a time zone, or a number of milliseconds since the Unix epoch.
"""

import math
from datetime import UTC, datetime, timedelta
from numbers import Real
from typing import TypeGuard, cast

from zhero._model.schema.limits import DURATION_MAX_MS, FREQUENCY_MIN_MS
from zhero._system.errors import ParamsInvalid
from zhero._system.units import DURATION_TEXT, EXPECTED_DURATION, Duration, parse_duration, read_duration_text

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SURELY_SECONDS = frozenset((60, 1800, 3600, 7200, 10800, 14400, 21600, 28800, 43200, 86400, 604800))
"""Values of the `frequency` option that are rejected, because the user almost certainly meant seconds.

The option is in milliseconds, but values such as 60, 3600 and 86400 are a minute, an hour and a day in seconds.
"""


def _is_number(value: object) -> TypeGuard[int | float]:
    return isinstance(value, int | float) and not isinstance(value, bool) and (isinstance(value, int) or value == value)


def _ceil_ms(milliseconds: float) -> int:
    # Round first, so that a floating-point error just above a whole number does not add a millisecond.
    return math.ceil(round(milliseconds, 6))


def _check_range(value_ms: int | None) -> int:
    if value_ms is None or not 0 <= value_ms <= DURATION_MAX_MS:
        raise ValueError("the duration must be between 0 and ten years")
    return value_ms


def duration_ms(value: object) -> int:
    """Convert a `Duration` to milliseconds.

    Raises:
        ValueError: The value is not a duration, is negative, or is longer than ten years.
    """
    if isinstance(value, str):  # Each enqueue call with a delay gets here, so other values skip the call.
        value = read_duration_text(value)
    if isinstance(value, timedelta):
        return _check_range(_ceil_timedelta_ms(value))
    if not _is_number(value):
        raise ValueError(EXPECTED_DURATION)
    return _check_range(_ceil_ms(value * 1000) if abs(value) <= DURATION_MAX_MS else None)


def _ceil_timedelta_ms(value: timedelta) -> int:
    return -(-(value // timedelta(microseconds=1)) // 1000)


def frequency_ms(value: object) -> int:
    """Convert a period in milliseconds, a `timedelta` or a string to whole milliseconds. 0 means not periodic.

    Raises:
        ValueError: The value is not a duration, is out of range, or appears to be in seconds.
    """
    if isinstance(value := read_duration_text(value), timedelta):
        period_ms = _check_range(_ceil_timedelta_ms(value))
    elif _is_number(value):
        period_ms = _check_range(_ceil_ms(value) if abs(value) <= DURATION_MAX_MS else None)
    else:
        raise ValueError(f"expected a timedelta or {DURATION_TEXT}; 0 means not periodic")
    is_seconds = not isinstance(value, timedelta) and period_ms in _SURELY_SECONDS
    if 0 < period_ms < FREQUENCY_MIN_MS or is_seconds:
        problem = f", but {period_ms} looks like seconds" if is_seconds else f" and must be at least {FREQUENCY_MIN_MS}"
        raise ValueError(
            f'`frequency` is in milliseconds{problem}; if you mean seconds, write "{period_ms}s"'
            + (f'; if you do mean {period_ms} ms, write "{period_ms}ms"' if is_seconds else "")
        )
    return period_ms


def require_unit(frequency: object) -> None:
    """Raise `ValueError` for a period without a unit, which could mean seconds or milliseconds."""
    if _is_number(frequency) and frequency:
        raise ValueError(f'a number has no unit: write "{frequency}s", "{frequency}ms" or a timedelta')


def wait_ms(value: object) -> int:
    """Convert the option `run_in` to milliseconds. If the value looks like a timestamp, the error suggests `run_at`."""
    try:
        return duration_ms(value)
    except ValueError as error:
        if isinstance(value, datetime) or (_is_number(value) and value * 1000 > DURATION_MAX_MS):
            raise ValueError(f"{error}; for a point in time, use `run_at`") from None
        raise


def timestamp_ms(value: object) -> int:
    """Convert an aware `datetime`, or milliseconds since the Unix epoch, to whole milliseconds since the epoch.

    Raises:
        ValueError: The value is not a timestamp, or is a naive `datetime`.
    """
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise ValueError("this datetime has no time zone; use a datetime that has one, such as datetime.now(UTC)")
        return -(-(value - _EPOCH) // timedelta(milliseconds=1))
    if isinstance(value, timedelta | str) and parse_duration(value) is not None:
        raise ValueError("this is a duration, not a point in time; use `run_in`")
    if not _is_number(value) or abs(value) == math.inf:
        raise ValueError("expected an aware datetime or a number of milliseconds since the Unix epoch")
    return _ceil_ms(value)


def _wrong_unit_message(unit: str, intended_ms: int) -> str:
    return f"expected milliseconds, but this looks like {unit} since 1970: pass {intended_ms} or an aware datetime"


def until_ms(at_ms: int, now_ms: float) -> int:
    """Return the time from `now_ms` until `at_ms`, or 0 if `at_ms` has passed.

    Raises:
        ValueError: `at_ms` is more than ten years away, or appears not to be in milliseconds.
    """
    remaining_ms = max(0, at_ms - math.floor(now_ms))
    if remaining_ms > DURATION_MAX_MS:
        for unit, units_per_ms in (("microseconds", 1000), ("nanoseconds", 1_000_000)):
            if abs(at_ms // units_per_ms - now_ms) <= DURATION_MAX_MS:
                raise ValueError(_wrong_unit_message(unit, at_ms // units_per_ms))
        raise ValueError("this time is more than ten years away (a number is read as milliseconds since 1970)")
    # A timestamp in seconds reads as January 1970, so the job would silently run at once. Such a date is never
    # intended.
    if at_ms < now_ms / 100 and 0 < at_ms * 1000 - now_ms <= DURATION_MAX_MS:
        raise ValueError(_wrong_unit_message("seconds", at_ms * 1000))
    return remaining_ms


def time_left_ms(until: object, now_ms: float) -> int:
    """Return the time left until a deadline, which is an aware `datetime`, or a `timedelta` or string from now.

    Raises:
        ValueError: The value is not a deadline, has passed, or is more than ten years away.
    """
    if not isinstance(until, datetime | timedelta | str):
        raise ValueError(f"expected an aware datetime, a timedelta, or {DURATION_TEXT}")
    left_ms = until_ms(timestamp_ms(until), now_ms) if isinstance(until, datetime) else duration_ms(until)
    if not left_ms:
        raise ValueError("this time has already passed")
    return left_ms


def timeout_s(timeout: Duration | None) -> float | None:
    """Convert the argument `timeout` of a call that waits to seconds. None means no limit."""
    if timeout is None:
        return None
    seconds: object = parse_duration(timeout) if isinstance(timeout, timedelta | str) else timeout
    if not isinstance(seconds, Real) or math.isnan(seconds):
        raise ParamsInvalid(f"timeout={timeout!r}: {EXPECTED_DURATION}")
    return min(cast("float", seconds), DURATION_MAX_MS / 1000)  # The timeout of a lock must be finite.
