"""The parser for rates such as "100/min". It also accepts spellings such as "100/m" and "100 per minute"."""

from __future__ import annotations

import math
import re

from ..core.limits import DURATION_MAX_MS, RUNNING_MAX_COUNT
from ..settings.units import UNITS_MS

_NUMBER = r"\d{1,12}(?:\.\d{1,12})?|\.\d{1,12}"
_RATE = re.compile(rf"\s*({_NUMBER})(?:\s*/\s*|\s+per\s+)({_NUMBER})?\s*([A-Za-z]+)\s*", re.ASCII)
_UNITS_MS = {unit: length_ms for unit, length_ms in UNITS_MS.items() if unit != "ms"}  # "100/ms" is rather a typo.


def parse_rate(value: object) -> tuple[int, int]:
    """Parse a rate such as "100/min" into the number of job starts and the interval in milliseconds.

    None means no limit, and is returned as (0, 0).

    Raises:
        ValueError: The value is not a valid rate.
    """
    if value is None:
        return 0, 0
    found = _RATE.fullmatch(value) if isinstance(value, str) else None
    if found is None:
        raise ValueError(_advice_for(value))
    if found[3] not in _UNITS_MS:
        raise ValueError(f"{found[3]!r} is not a unit of a rate: use s, min, h or day, as in '100/min' or '1/7day'")
    count = float(found[1])
    if not count:
        raise ValueError(
            f"a rate must allow from 1 to {RUNNING_MAX_COUNT} job starts: use None for no limit, or pause the task to "
            "stop its jobs"
        )
    # A fraction becomes whole starts in a longer interval: "0.5/s" is one start in two seconds.
    starts = math.ceil(count)
    per_ms = round(float(found[2] or 1) * _UNITS_MS[found[3]] * starts / count)
    if not (starts <= RUNNING_MAX_COUNT and 1 <= per_ms <= DURATION_MAX_MS):
        raise ValueError(
            f"a rate must allow from 1 to {RUNNING_MAX_COUNT} job starts, in an interval from 1 ms to ten years"
        )
    return starts, per_ms


def _advice_for(value: object) -> str:
    """Return the error message for a value that does not have the form of a rate."""
    text = str(value).strip() if isinstance(value, str | int | float) else ""
    if re.fullmatch(_NUMBER, text, re.ASCII) and float(text):
        return f"a rate needs a unit: write '{text}/s' for {text} job starts per second"
    parts = re.split("[;,]", text)
    if len(parts) > 1 and all(map(_RATE.fullmatch, parts)):
        return "expected one rate: for several rates, create a named zhero.Limit for each and pass them in limits=[...]"
    return "expected a rate in job starts per interval, such as '50/s', '100/min' or '10/5min'"


def validate_rate(value: object) -> object:
    """Return the `rate` option unchanged, or raise `ValueError` if it is not a valid rate."""
    parse_rate(value)
    return value
