"""The calendar of cron: expressions, time zones, and which instant comes next.

cronsim does the work, as Debian's cron has it at clock changes: a fixed time that is left out runs when the gap is
over, one that comes twice runs once, and what has a star in its minutes or hours keeps to real time. Around it stand
the rules that it leaves to its callers: five fields only, as a sixth switches all that off; `@daily` and its like; only
what is later than the instant that was asked from; and clocks that change by half an hour.

In the core an expression and its zone are one text, as `0 9 * * mon-fri Europe/Berlin`: all members are told that, and
only the one that owns the schedules works the calendar out.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache

from ..errors import TaskInvalid
from ..spelling import nearest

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
_LACKS = "cron needs a package that is not installed: pip install cronsim tzdata"
_LACKS_ZONES = "this system has no data of time zones: pip install tzdata"


def expression(value: object) -> str:
    """A cron expression: five fields, or a nickname such as `@daily`.

    Raises:
        ValueError: it is none, or no day of any year is like that.
    """
    if not isinstance(value, str) or not value.strip():
        raise ValueError('give five fields (minute, hour, day of month, month, day of week), such as "0 9 * * mon-fri"')
    fields = value.lower().split()
    if fields[0].startswith("@"):
        if fields[0] not in _NICKNAMES or len(fields) > 1:
            hint = "; for a first run at the start give a frequency and run_on_start" if fields[0] == "@reboot" else ""
            raise ValueError(f"known are {', '.join(_NICKNAMES)}{hint}")
    elif len(fields) > 5 and fields[-1][0].isalpha() and ("/" in fields[-1] or fields[-1] in ("utc", "gmt")):
        raise ValueError(f"the time zone is an option of its own: tz={value.split()[-1]!r}")
    elif len(fields) != 5:
        hint = ", without seconds: for less than a minute there is frequency" if len(fields) == 6 else ""
        raise ValueError(f"give five fields (minute, hour, day of month, month, day of week){hint}")
    text = " ".join(fields)
    try:
        if following(f"{text} UTC", (datetime.now(UTC) - _EPOCH) // _MS) is None:
            raise ValueError("no day of any year is like that")
    except TaskInvalid as error:
        raise ValueError(str(error)) from None
    return text


def zone_name(value: object) -> str:
    """The name of a time zone, given as that or as a `ZoneInfo`.

    Raises:
        ValueError: there is none of that name; with the nearest one.
    """
    from zoneinfo import available_timezones  # here, as most processes never see one

    name = "UTC" if value is UTC else getattr(value, "key", value)
    if not isinstance(name, str) or not name:
        raise ValueError('give the name of a time zone, such as "Europe/Berlin"')
    try:
        zone_of(name)
    except TaskInvalid:
        known = {it.lower(): it for it in available_timezones()}
        if not known:
            raise ValueError(_LACKS_ZONES) from None
        near = nearest(name.lower(), known)
        hint = f"; did you mean {known[near]!r}?" if near else ', such as "Europe/Berlin"'
        raise ValueError(f"there is no time zone of that name{hint}") from None
    return name


@lru_cache(maxsize=1024)
def zone_of(name: str) -> tzinfo:
    """The time zone of that name.

    Raises:
        TaskInvalid: it is not known here.
    """
    from zoneinfo import ZoneInfo

    try:
        if name != "localtime":  # that of this host, and each has its own
            return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):  # what is raised for names that are none, and for folders
        pass
    raise TaskInvalid(f"this system knows no time zone {name}; if there is one: pip install tzdata")


def parted(text: str) -> tuple[str, str]:
    """Expression and zone of what all members are told."""
    expression, _, zone = text.rpartition(" ")
    return expression, zone


def in_zone(instant_ms: int, name: str) -> datetime:
    """An instant, in ms since the epoch, as the clocks there show it."""
    return (_EPOCH + instant_ms * _MS).astimezone(zone_of(name))


def shown(instant_ms: int, zone: str = "UTC") -> str:
    """The same as text, to the minute."""
    return in_zone(instant_ms, zone).isoformat(timespec="minutes")


def in_words(text: str) -> str:
    """When that is, in English, without the zone; the expression itself where cronsim is not installed."""
    fields = parted(text)[0]
    try:
        from cronsim.explain import explain
    except ModuleNotFoundError:
        return fields
    words = explain(_NICKNAMES.get(fields, fields))
    return words[0].lower() + words[1:]


def _said(fault: str) -> str:
    """What cronsim says, with what people most often mean."""
    if fault.endswith("day-of-week"):
        return f"{fault}: 0-7 or sun-sat, and ranges run upwards: for a weekend write sat,sun"
    if fault.endswith("day-of-month"):
        return f"{fault}: 1-31, or no month has that day"
    return fault


def following(text: str, after_ms: int) -> int | None:
    """The first instant after that one, in ms since the epoch; None: there is none within 50 years.

    Raises:
        TaskInvalid: the expression is none, or this process lacks what is needed to read it.
    """
    fields, name = parted(text)
    fields = _NICKNAMES.get(fields, fields)
    zone, after = zone_of(name), _EPOCH + after_ms * _MS
    if any(field.startswith("*") for field in fields.split()[:2]):
        found = _next_in_real_time(fields, zone, after)
    else:
        found = _next(fields, after.astimezone(zone), after)
    return None if found is None else (found - _EPOCH) // _MS


def _next(fields: str, since: datetime, after: datetime) -> datetime | None:
    """What cronsim finds from `since` on, and is later than `after`: it may begin with what is over.

    That is so in an hour that comes twice, where the next 01:30 may be that of the first pass.
    """
    try:
        from cronsim import CronSim, CronSimError  # here, as an application without such tasks need not have it
    except ModuleNotFoundError:
        raise TaskInvalid(_LACKS) from None
    try:
        return next((found for found in CronSim(fields, since) if found > after), None)
    except CronSimError as error:
        raise TaskInvalid(_said(str(error))) from None


def _next_in_real_time(fields: str, zone: tzinfo, after: datetime) -> datetime | None:
    """The next instant at which the clocks there show such a time, whatever they do between.

    cronsim takes it that clocks change by whole hours, and on Lord Howe Island they do not. So it is only asked where
    they stay as they are: up to their next change, and on from there.
    """
    since, offset_at = after, after
    while True:
        offset = offset_at.astimezone(zone).utcoffset()
        assert offset is not None
        found = _next(fields, since.astimezone(timezone(offset)), after)
        changed = None if found is None else _first_change(zone, offset_at, found)
        if changed is None:
            return found
        since, offset_at = changed - _SECOND, changed


def _first_change(zone: tzinfo, since: datetime, until: datetime) -> datetime | None:
    """When the clocks of a zone change next, up to that time; None: they do not."""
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
