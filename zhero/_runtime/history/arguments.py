"""Check the arguments of history queries, and convert them to requests."""

import math
import re
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from hashlib import blake2b
from typing import Any, cast

from zhero._model.codec.search import ParamsSearch, binary_markers
from zhero._model.codec.texts import canonical_text, canonical_texts, scalars, text_of
from zhero._model.rules.search import TextSearch, fold
from zhero._model.schema.values import Status
from zhero._system.errors import ParamsInvalid
from zhero._system.units import DURATION_TEXT, parse_duration

from .counts import DAY_S, HOUR_S, MINUTE_S
from .records import LAST_POSITION, Search, Series, position_at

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


# --- terms ------------------------------------------------------------------------------------------------------------
# The search terms of a stored job: its words, and a hash of each argument.
#
# They let SQLite skip nearly all rows that a search cannot match. `TextSearch` decides about the remaining ones.

WORDS_MAX_LENGTH = 20_000
"""The maximum length of a job's searchable text, in characters."""
_SEPARATOR = "\x1f"  # keeps a search from matching across two values
_VALUES = "substr(details, instr(details, x'a361'))"
"""The encoded `Details` from their scope ("any" or "all") on. The node's name and the times come before it."""


def field_hash(name: str, value: object) -> bytes:
    """Return the hash by which a search finds the jobs whose argument `name` has this value."""
    return blake2b(f"{name}{_SEPARATOR}{text_of(value)}".encode(errors="backslashreplace"), digest_size=8).digest()


def argument_hashes(name: str, value: object) -> bytes:
    """Return the hashes that a row stores for an argument: that of its text, and one that equal values share."""
    # A string gets no second hash, so that "07" does not find the string "7".
    equal = b"" if isinstance(value, str) else field_hash(name + _SEPARATOR, canonical_text(value))
    return field_hash(name, value) + equal


def wanted_hashes(name: str, value: object) -> set[bytes]:
    """Return the hashes of which a row has at least one if its argument `name` is equal to `value`."""
    return {field_hash(name, value), *[field_hash(name + _SEPARATOR, text) for text in canonical_texts(value)]}


def words_of(texts: Iterable[str], values: Iterable[object]) -> str:
    """Return the searchable text of a job, which consists of `texts` and the scalars in its argument values."""
    return fold(_SEPARATOR.join([*filter(None, texts), *map(text_of, scalars(values))])[:WORDS_MAX_LENGTH])


def candidates(search: TextSearch, params: ParamsSearch) -> str:
    """Return an SQL condition that holds for every finished job that `search` matches, and for few others."""
    options = [_has_part(part) for part in params.parts]
    for whole in params.wholes:
        delimited = _sql(f"{_SEPARATOR}{whole}{_SEPARATOR}")
        options.append(f"instr(words, {_sql(whole)}) AND instr(words || {_sql(_SEPARATOR)}, {delimited})")
    if params.arguments:
        hashes = [[field_hash(name, text) for text in texts] for name, texts in params.arguments]
        options.append(" AND ".join(_any(f"instr(fields, x'{one.hex()}')" for one in group) for group in hashes))
    if search.may_be_id:
        options.append(f"instr(hex(job), {_sql(search.text.upper())})")
    # Attempts that 0.3.0 has stored have no words, and SQLite folds only ASCII letters.
    word = max(re.findall("[a-z0-9]*", search.text), key=len)
    has_error = f"instr(words, {_sql(search.text)}) OR words = '' AND instr(lower({_VALUES}), {_sql(word)})"
    return _any([*options, f"job IN (SELECT job FROM jobs WHERE status = '' AND ({has_error}))"])


def _has_part(part: str) -> str:
    condition = f"instr(words, {_sql(part)})"
    if part.strip("0123456789.-+e") and part not in "true false null":
        return condition
    # The words also have the values that match only as a whole. Those are not encoded as text.
    markers = [f"instr(details, x'{marker.hex()}')" for marker in binary_markers(part)]
    return f"{condition} AND " + _any([f"instr(lower(task || key || {_VALUES}), {_sql(part)})", *markers])


def _any(conditions: Iterable[str]) -> str:
    return f"({' OR '.join(conditions)})"


def _sql(text: str) -> str:
    """Return an SQL constant for a text. Hexadecimal digits need no escaping."""
    return f"CAST(x'{text.encode().hex()}' AS TEXT)"
