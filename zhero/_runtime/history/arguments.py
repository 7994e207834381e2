"""Check the arguments of history queries, and convert them to requests."""

import math
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, cast

from zhero._model.rules.search import fold
from zhero._model.schema.values import Status
from zhero._system.errors import ParamsInvalid
from zhero._system.units import DURATION_TEXT, parse_duration

from .counts import DAY_S, HOUR_S, MINUTE_S
from .records import LAST_POSITION, Search, Series, position_at
from .terms import field_hash, wanted_hashes

PAGE_MAX_COUNT = 1_000
"""The most jobs on one page."""
TEXT_MAX_LENGTH = 1_000
"""The most characters in one filter."""
FILTERS_MAX_COUNT = 100
"""The most argument filters in one search."""
POINTS_MAX_COUNT = 10_000
"""The maximum number of periods in a timeline."""
STATUSES = tuple(dict.fromkeys([*[status.value for status in Status], "expired"]))
_STEPS_S = {"minute": MINUTE_S, "hour": HOUR_S}


def parse_search(
    name: object,
    params: object,
    status: object,
    text: object,
    queue: object,
    schedule: object,
    period: tuple[object, object],
    page: tuple[object, object],
    now_s: float,
) -> Search:
    """Return the request for `Hub.history`. `period` is `(since, until)`, and `page` is `(limit, after)`.

    Raises:
        ParamsInvalid: An argument is invalid.
    """
    (since, until), (limit, after) = period, page
    if isinstance(limit, bool) or not isinstance(limit, int) or not 1 <= limit <= PAGE_MAX_COUNT:
        raise ParamsInvalid(f"limit={limit!r}: expected an integer from 1 to {PAGE_MAX_COUNT}")
    since_s, until_s = parse_period(since, until, now_s)
    before = LAST_POSITION if until is None else position_at(round(until_s * 1e6) + 1)
    if after is not None:
        if not (isinstance(after, str) and after.isascii() and after.isdecimal() and len(after) < 20):
            raise ParamsInvalid(f"after={after!r}: not a valid cursor; pass the `more` attribute of the previous page")
        before = min(before, int(after))
    typed_text = parse_text("text", text).strip().encode(errors="backslashreplace").decode()
    return Search(
        limit,
        0 if since is None else position_at(round(since_s * 1e6)),
        before,
        parse_text("name", name),
        parse_text("queue", queue),
        parse_text("schedule", schedule),
        _statuses(status),
        fold(typed_text),
        _parse_fields(params),
        typed_text=typed_text,
    )


def parse_series(name: object, since: object, until: object, step: object, now_s: float) -> Series:
    """Return the request for `Hub.timeline`.

    Raises:
        ParamsInvalid: An argument is invalid.
    """
    first_s, last_s = (
        parse_time_s("since", since, now_s),
        now_s if until is None else parse_time_s("until", until, now_s),
    )
    if first_s > last_s:
        raise ParamsInvalid(f"since={since!r}: must not be later than `until`, or than now")
    has_minutes = first_s >= now_s - DAY_S - MINUTE_S
    if step is None:
        step = "minute" if has_minutes and last_s - first_s <= 6 * HOUR_S + 1 else "hour"
    if not isinstance(step, str) or step not in _STEPS_S:
        raise ParamsInvalid(f'step={step!r}: expected "minute" or "hour"')
    if step == "minute" and not has_minutes:
        raise ParamsInvalid(f'since={since!r}: counts by minute are kept for one day; use step="hour"')
    step_s = _STEPS_S[step]
    if (last_s - first_s) / step_s > POINTS_MAX_COUNT:
        raise ParamsInvalid(f"since={since!r}: the range has more than {POINTS_MAX_COUNT} steps; choose a shorter one")
    return Series(step_s, int(first_s) // step_s * step_s, int(last_s) // step_s * step_s, parse_text("name", name))


def parse_text(argument: str, value: object) -> str:
    """Return an optional text argument, or "" for None."""
    if value is None:
        return ""
    if not isinstance(value, str) or len(value) > TEXT_MAX_LENGTH:
        raise ParamsInvalid(f"`{argument}` must be a string of at most {TEXT_MAX_LENGTH} characters")
    return value


def parse_period(since: object, until: object, now_s: float) -> tuple[float, float]:
    """Return the optional bounds of a period like `parse_time_s`, with an infinite value in place of None."""
    since_s = -math.inf if since is None else parse_time_s("since", since, now_s)
    until_s = math.inf if until is None else parse_time_s("until", until, now_s)
    if since_s > until_s:
        raise ParamsInvalid("`since` must not be later than `until`; a duration means how long ago")
    return since_s, until_s


def parse_time_s(argument: str, value: object, now_s: float) -> float:
    """Return an aware `datetime`, or a `timedelta` or string that means how long ago, in seconds since the epoch."""
    ago_s = parse_duration(value) if isinstance(value, timedelta | str) else None
    if ago_s is not None and ago_s >= 0:
        return max(0.0, now_s - ago_s)
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return max(0.0, value.timestamp())
    raise ParamsInvalid(
        f"{argument}={value!r}: expected a datetime with a time zone, or how long ago as a positive timedelta or as "
        f"{DURATION_TEXT}"
    )


def _statuses(status: object) -> list[str]:
    if status is None:
        return []
    items = [*cast("Iterable[object]", status)] if isinstance(status, list | tuple | set | frozenset) else [status]
    if not items or any(item not in STATUSES for item in items):
        raise ParamsInvalid(f"status={status!r}: expected one or more of {', '.join(STATUSES)}")
    return sorted({str(item) for item in items})


def equal_fields(given: Mapping[str, object], converted: Mapping[str, object]) -> list[list[bytes]]:
    """Return `Search.equal_fields` for the filter `params`, as it was given and as the annotations convert it."""
    # The given form counts too, because older code may have enqueued the jobs.
    return [
        sorted(wanted_hashes(name, value) | wanted_hashes(name, converted.get(name, value)))
        for name, value in given.items()
    ]


def _parse_fields(params: object) -> list[bytes]:
    """Return the filter `params` as `Search.fields`, or raise `ParamsInvalid`."""
    if params is None:
        return []
    items = cast("Mapping[Any, object]", params) if isinstance(params, Mapping) else None
    if items is None or len(items) > FILTERS_MAX_COUNT or not all(isinstance(name, str) for name in items):
        raise ParamsInvalid(f"`params` must be a dict of up to {FILTERS_MAX_COUNT} argument names and their values")
    return [field_hash(name, value) for name, value in items.items()]
