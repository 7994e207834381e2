"""The parsers for durations such as "10m" and sizes such as "256MiB".

The parsers return None for an invalid value. The caller checks the range, and raises an error that names
its own parameter.
"""

import re
from contextlib import suppress
from datetime import timedelta

Duration = float | timedelta | str
"""A length of time: a number of seconds, a `timedelta`, or a string such as "30s", "5m" or "1.5h"."""
DURATION_TEXT = 'a string with a unit, such as "30s", "5m" or "1.5h"'
"""How an error message describes a duration that is written as a string."""
EXPECTED_DURATION = f"expected a number of seconds, a timedelta, or {DURATION_TEXT}"

UNITS_MS = {
    "ms": 1,
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1_000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
    **dict.fromkeys(("w", "week", "weeks"), 604_800_000),
}
FLAGS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}
"""The spellings of a boolean, in lower case."""
_DURATION_PART = re.compile(r" ?(\d+(?:\.\d+)?) ?([A-Za-z]+)")
_DURATION = re.compile(f"(?:{_DURATION_PART.pattern})+")
# "512M" is not a size, because Docker means a power of 1024 by it, and Kubernetes a power of 1000.
_SIZE = re.compile(r"(\d{1,15}(?:\.\d+)?) ?([KMGT]?)(?:((?<=[KMGT])i)B?|B)", re.IGNORECASE | re.ASCII)


def parse_duration(value: object) -> float | None:
    """Return the seconds for a number of seconds, a `timedelta`, or a text with units such as "90s" or "1h30m"."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str) and _DURATION.fullmatch(value.strip()):
        parts = _DURATION_PART.findall(value)
        if all(unit != "M" and unit.lower() in UNITS_MS for _, unit in parts):  # "M" often means months.
            return sum(float(number) * UNITS_MS[unit.lower()] for number, unit in parts) / 1000
    return value if isinstance(value, int | float) and not isinstance(value, bool) else None


def read_duration_text[T](value: T) -> T | timedelta:
    """Convert a string such as "30s" to a `timedelta`. Return any other value, and any other string, unchanged."""
    if not isinstance(value, str) or (seconds := parse_duration(value)) is None:
        return value
    try:
        return timedelta(seconds=seconds)
    except OverflowError:  # The caller checks the range.
        return timedelta.max


def parse_size(value: object) -> int | None:
    """Return the bytes for an integer, or for a text with a unit such as "512MiB" or "2GB"."""
    if isinstance(value, str) and (found := _SIZE.fullmatch(value.strip())):
        number, prefix, is_binary = found.groups()
        return round(float(number) * float((1024 if is_binary else 1000) ** " KMGT".index(prefix.upper() or " ")))
    return parse_integer(value)


def parse_integer(value: object) -> int | None:
    return value if isinstance(value, int) and not isinstance(value, bool) else None


def number_or_text(text: str) -> float | str:
    """Convert a text from the environment or the command line to a number, if it is one."""
    for number_type in (int, float):
        with suppress(ValueError):
            return number_type(text)
    return text
