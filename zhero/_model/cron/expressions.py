"""Validate cron expressions and time zones, and compute the next time at which an expression matches.

The `cronsim` package does the calculation. It handles daylight saving time like Debian's cron:

- If the clocks go forward and skip a job's scheduled time, the job runs right after the change.
- If the clocks go back and repeat a job's scheduled time, the job runs only once.
- An expression with `*` in its minute or hour field keeps its usual interval during a clock change.

This module adds nicknames such as `@daily`, and supports clock changes of half an hour. It also accepts
the spellings of other schedulers.

An expression and its time zone are stored as one string, such as `0 9 * * mon-fri Europe/Berlin`. Every node receives
that string, but only the owner evaluates it.
"""

import re
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from zhero._system.diagnostics.spelling import closest_match
from zhero._system.errors import TaskInvalid

from ..schema.limits import DURATION_MAX_MS

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_SECOND = timedelta(seconds=1)
_DAY = timedelta(days=1)
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_NICKNAME_HINTS = {
    "@reboot": "; to run a task at startup, use the task options `frequency` and `run_on_start`",
    "@every": "; for a fixed interval, use the option `frequency` instead, such as frequency=timedelta(minutes=5)",
}
_SAMPLED_GAPS_COUNT = 60
"""How many consecutive runs are examined to find the shortest time between two runs."""
_CRONSIM_MISSING = "cron tasks need a package that is not installed: pip install cronsim tzdata"
_TZDATA_MISSING = "this system has no time zone data: pip install tzdata"


def parse_expression(value: object) -> tuple[str, str | None]:
    """Validate and normalize a cron expression: five fields, or a nickname such as `@daily`.

    Returns:
        The expression, and the time zone from its `CRON_TZ=` prefix or None.

    Raises:
        ValueError: The expression is invalid or never matches.
    """
    text, zone = split_zone_prefix(value) if isinstance(value, str) else ("", None)
    if not text.strip():
        raise ValueError(
            "a cron expression must have five fields (minute, hour, day of month, month, day of week), such as "
            '"0 9 * * mon-fri"'
        )
    fields = text.lower().split()
    if fields[0].startswith("@"):
        if fields[0] not in _NICKNAMES or len(fields) > 1:
            hint = _NICKNAME_HINTS.get(fields[0], "")
            raise ValueError(f"unknown nickname for a cron expression; use one of {', '.join(_NICKNAMES)}{hint}")
    elif len(fields) > 5 and fields[-1][0].isalpha() and ("/" in fields[-1] or fields[-1] in ("utc", "gmt")):
        raise ValueError(f"pass the time zone as a separate option: tz={text.split()[-1]!r}")
    elif len(fields) != 5:
        # A sixth field is refused because it turns off cronsim's handling of clock changes.
        hint = ", without seconds or a year; for intervals under a minute, use frequency" if len(fields) > 5 else ""
        raise ValueError(
            f"a cron expression must have five fields (minute, hour, day of month, month, day of week){hint}"
        )
    else:
        fields = translate(fields)
    normalized = " ".join(fields)
    try:
        if next_occurrence_ms(f"{normalized} UTC", (datetime.now(UTC) - _EPOCH) // _MS) is None:
            raise ValueError("this cron expression never matches any date")
    except TaskInvalid as error:
        raise ValueError(str(error)) from None
    return normalized, None if zone is None else parse_zone(zone)


def with_zone(expression: str, prefix_zone: str | None, zone: str | None) -> str:
    """Return the stored form of a schedule: the expression followed by its time zone, which is UTC by default.

    Raises:
        ValueError: The zone from the expression's prefix differs from the option `tz`.
    """
    if prefix_zone and zone and prefix_zone != zone:
        raise ValueError(f"the cron expression has the time zone {prefix_zone}, but tz is {zone}: remove one of them")
    return f"{expression} {prefix_zone or zone or 'UTC'}"


def find_surprises(text: str, jitter_ms: int = 0) -> list[str]:
    """Explain where a valid schedule does something other than it seems to. `text` includes the time zone."""
    expression = split_zone(text)[0]
    surprises = [
        f"{note}, so the schedule runs {describe(text)}; for a fixed interval, use `frequency`"
        for note in oversized_step_notes(expression)
    ]
    if jitter_ms > 60_000 and jitter_ms > (gap_ms := _shortest_gap_ms(expression)):
        surprises.append(
            f"a jitter of {jitter_ms / 1000:g} s is longer than the {gap_ms // 1000} s between two runs, so a run "
            "can be delayed past the next one, and some runs are skipped; use a shorter jitter"
        )
    return surprises


def _shortest_gap_ms(expression: str) -> int:
    times = [(datetime.now(UTC) - _EPOCH) // _MS]
    while len(times) <= _SAMPLED_GAPS_COUNT and (time_ms := next_occurrence_ms(f"{expression} UTC", times[-1])):
        times.append(time_ms)
    return min((later - earlier for earlier, later in pairwise(times[1:])), default=DURATION_MAX_MS)


def parse_zone(value: object) -> str:
    """Return the name of a time zone, given as a name or as a `ZoneInfo`.

    Raises:
        ValueError: The zone is unknown. The message suggests the closest name.
    """
    from zoneinfo import available_timezones  # imported late: most processes use no time zone

    name = "UTC" if value is UTC else getattr(value, "key", value)
    if not isinstance(name, str) or not name:
        raise ValueError('the time zone must be a name such as "Europe/Berlin"')
    try:
        load_zone(name)
    except TaskInvalid:
        known = {zone.lower(): zone for zone in available_timezones() - {"localtime"}}
        if not known:
            raise ValueError(_TZDATA_MISSING) from None
        if name.lower() in ("local", "localtime"):
            raise ValueError(
                'the local time zone can differ between hosts; use a name such as "Europe/Berlin"'
            ) from None
        # An abbreviation such as "CEST" resembles only other abbreviations, which belong to other parts of the world.
        is_abbreviation = len(name) <= 5 and "/" not in name and name.lower() not in known
        suggestion = None if is_abbreviation else closest_match(name.lower(), known)
        suggestion = "utc" if name.lower() == "z" else suggestion
        hint = f"; did you mean {known[suggestion]!r}?" if suggestion else '; use a name such as "Europe/Berlin"'
        raise ValueError(f"unknown time zone{hint}") from None
    return name


@lru_cache(maxsize=1024)
def load_zone(name: str) -> tzinfo:
    """Return the time zone with this name.

    Raises:
        TaskInvalid: This system does not know the zone.
    """
    from zoneinfo import ZoneInfo

    try:
        if name != "localtime":  # "localtime" differs from host to host
            return UTC if name == "UTC" else ZoneInfo(name)
    except KeyError, ValueError, OSError:  # raised for invalid names and for directories
        pass
    raise TaskInvalid(f"time zone {name} is not available on this system; if the name is right, pip install tzdata")


def split_zone(text: str) -> tuple[str, str]:
    """Split a string such as `0 9 * * * Europe/Berlin` into the cron expression and the name of the time zone."""
    fields, _, zone = text.rpartition(" ")
    return fields, zone


def in_zone(timestamp_ms: int, name: str) -> datetime:
    """Convert milliseconds since the epoch to a datetime in the named time zone."""
    return (_EPOCH + timestamp_ms * _MS).astimezone(load_zone(name))


def format_timestamp(timestamp_ms: int, zone: str = "UTC") -> str:
    """Format milliseconds since the epoch as ISO 8601 in the given time zone, without zero seconds or fractions."""
    precision = "milliseconds" if timestamp_ms % 1000 else "seconds" if timestamp_ms % 60_000 else "minutes"
    return in_zone(timestamp_ms, zone).isoformat(timespec=precision)


def describe(text: str) -> str:
    """Describe the cron expression in `text` in English, and omit the time zone that follows the expression.

    If `cronsim` is not installed, return the expression itself.
    """
    fields = split_zone(text)[0]
    try:
        from cronsim.explain import explain
    except ModuleNotFoundError:
        return fields
    words = explain(without_oversized_steps(_NICKNAMES.get(fields, fields)))
    return words[0].lower() + words[1:]


def _add_hint(message: str) -> str:
    """Add a hint about the most common mistake to an error message from cronsim."""
    if message.endswith("day-of-week"):
        return f"{message}: use 0-7, or names such as mon-fri"
    if message.endswith("day-of-month"):
        return f"{message}: use 1-31, and a day that exists in the given months"
    return message


def next_occurrence_ms(text: str, after_ms: int) -> int | None:
    """Return the first time after `after_ms` that matches a cron expression, in milliseconds since the epoch.

    `text` is the expression followed by its time zone. The result is None if nothing matches within 50 years.

    Raises:
        TaskInvalid: The expression is invalid, or cronsim or the time zone is not installed.
    """
    fields, name = split_zone(text)
    fields = _NICKNAMES.get(fields, fields)
    zone, after = load_zone(name), _EPOCH + after_ms * _MS
    if any(field.startswith("*") for field in fields.split()[:2]):
        match = _next_in_real_time(fields, zone, after)
    else:
        match = _next_match(fields, after.astimezone(zone), after)
    return None if match is None else (match - _EPOCH) // _MS


def _next_match(fields: str, since: datetime, after: datetime) -> datetime | None:
    """Return the first time later than `after` that matches the cron expression `fields`, or None if no time matches.

    `since` is the time at which the search starts. The expression is evaluated in the time zone of `since`.
    """
    try:
        from cronsim import CronSim, CronSimError  # imported late: only cron tasks need it
    except ModuleNotFoundError:
        raise TaskInvalid(_CRONSIM_MISSING) from None
    try:
        # When the clocks go back, a time such as 01:30 occurs twice. cronsim can return the first 01:30 although that
        # time has passed, so each match is compared with `after`.
        return next((match for match in CronSim(fields, since) if match > after), None)
    except CronSimError as error:
        raise TaskInvalid(_add_hint(str(error))) from None


def _next_in_real_time(fields: str, zone: tzinfo, after: datetime) -> datetime | None:
    """Return the first time later than `after` that matches the cron expression `fields` in the time zone `zone`.

    The result is correct even if the zone's UTC offset changes before that time.
    """
    # cronsim assumes that clocks change by whole hours, which is false on Lord Howe Island. So give cronsim a fixed UTC
    # offset, and restart the search at each change of the offset.
    since, offset_at = after, after
    while True:
        offset = offset_at.astimezone(zone).utcoffset()
        assert offset is not None
        match = _next_match(fields, since.astimezone(timezone(offset)), after)
        changed_at = None if match is None else _next_offset_change(zone, offset_at, match)
        if changed_at is None:
            return match
        since, offset_at = changed_at - _SECOND, changed_at


def _next_offset_change(zone: tzinfo, since: datetime, until: datetime) -> datetime | None:
    """Return the first change of the zone's UTC offset between `since` and `until`, or None if there is none."""
    offset, before = since.astimezone(zone).utcoffset(), since
    while before < until:
        after = min(before + _DAY, until)
        if after.astimezone(zone).utcoffset() != offset:
            while after - before > _SECOND:
                middle = before + (after - before) // 2
                if middle.astimezone(zone).utcoffset() == offset:
                    before = middle
                else:
                    after = middle
            return after.replace(microsecond=0)
        before = after
    return None


# --- syntax -----------------------------------------------------------------------------------------------------------
# The spellings of cron expressions that other schedulers accept, and their translation to the syntax of `cronsim`.
#
# A term that `cronsim` accepts is never rewritten, so an expression keeps its text from one release to the next. The
# result is plain `cronsim` syntax.

_MONTHS = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
]
_DAYS = ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"]
_ZONE_PREFIX = re.compile(r"\s*(?:CRON_)?TZ=(\S*)", re.IGNORECASE)
_RANGE = re.compile(r"(\w+)-(\w+)(?:/([0-9]{1,4}))?")
_STEP = re.compile(r"\*/([0-9]{1,9})")


class _Field(NamedTuple):
    """One of the five fields. `names` has the full name of each value, starting with the value `first`."""

    label: str
    first: int
    size: int
    names: tuple[str, ...] = ()

    def value_of(self, text: str) -> int | None:
        """Return the value of a number or a short name, or None if the text is not a value of this field."""
        short_names = [name[:3] for name in self.names]
        if text in short_names:
            return self.first + short_names.index(text)
        last = 7 if self is _DAY_OF_WEEK else self.first + self.size - 1
        return int(text) if re.fullmatch("[0-9]{1,4}", text) and self.first <= int(text) <= last else None


_DAY_OF_MONTH = _Field("day of the month", 1, 31)
_DAY_OF_WEEK = _Field("day of the week", 0, 7, tuple(_DAYS))
_FIELDS = (
    _Field("minute", 0, 60),
    _Field("hour", 0, 24),
    _DAY_OF_MONTH,
    _Field("month", 1, 12, tuple(_MONTHS)),
    _DAY_OF_WEEK,
)


def split_zone_prefix(text: str) -> tuple[str, str | None]:
    """Split `CRON_TZ=Asia/Tokyo 0 9 * * *` into the expression and the zone, which is None if there is no prefix."""
    found = _ZONE_PREFIX.match(text)
    return (text, None) if found is None else (text[found.end() :], found[1])


def translate(fields: list[str]) -> list[str]:
    """Translate the five lowercase fields of an expression. Invalid terms are left for `cronsim` to refuse.

    Raises:
        ValueError: A term has a meaning that `cronsim` cannot express.
    """
    return [
        ",".join(_translate_term(term, field) for term in text.split(","))
        for text, field in zip(fields, _FIELDS, strict=True)
    ]


def _translate_term(term: str, field: _Field) -> str:
    for name in field.names:
        term = term.replace(name, name[:3])
    if term == "?" and field in (_DAY_OF_MONTH, _DAY_OF_WEEK):
        return "*"
    if field is _DAY_OF_MONTH and re.fullmatch("[0-9]+w", term):
        raise ValueError(f"{term.upper()} (the nearest weekday) is not supported; only LW, the last weekday, is")
    is_last_weekday = field is _DAY_OF_WEEK and term.count("l") == 1 and not term[0].isdigit()  # `L5` or `friL`
    if is_last_weekday and (day := field.value_of(term.strip("l"))) is not None:
        return f"{day}l"
    if (found := _RANGE.fullmatch(term)) is None:
        return term
    start, end, step = field.value_of(found[1]), field.value_of(found[2]), int(found[3] or 1)
    if start is None or end is None or start <= end or not step:
        return term
    # The range wraps around, as in `22-2` or `sat-sun`.
    values = [
        field.first + (start - field.first + offset) % field.size for offset in range((end - start) % field.size + 1)
    ]
    return ",".join(map(str, values[::step]))


def without_oversized_steps(expression: str) -> str:
    """Replace each step that is longer than its field, such as `*/90` minutes, with the only value that it matches."""
    fields = expression.split()
    for index, field in _oversized_steps(fields):
        fields[index] = str(field.first)
    return " ".join(fields)


def oversized_step_notes(expression: str) -> list[str]:
    """Explain each step that is longer than its field, and so does not mean "every N"."""
    fields = expression.split()
    return [
        f"{fields[index]} matches only {field.label} {field.first}, because a step cannot exceed its field"
        for index, field in _oversized_steps(fields)
    ]


def _oversized_steps(fields: list[str]) -> list[tuple[int, _Field]]:
    return [
        (index, field)
        for index, (text, field) in enumerate(zip(fields, _FIELDS, strict=False))
        if (found := _STEP.fullmatch(text)) is not None and int(found[1]) > field.size
    ]
