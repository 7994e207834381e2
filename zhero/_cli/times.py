"""The parser for times on the command line. It also reads every time that `format_time` prints."""

import re
from datetime import UTC, date, datetime, time

from zhero._model.views.local_times import format_time, to_local

from .output import print_notice

# `fromisoformat` alone takes any character for the separator, and reads "14.30" as a fraction of a second after 14:00.
_TIME = re.compile(
    r"""
    (?P<day> \d{4} -? (?: \d\d -? \d\d | W \d\d (?: -? \d)? ) )?
    (?:
        (?(day) [Tt_\ ] | (?= \d\d? : ))
        (?P<clock> (?: \d\d | \d (?= :) ) (?: :? \d\d (?: :? \d\d (?: [.,] \d+)? )? )? )
        \ ? (?: (?P<offset> [+-] [\d:]+) | (?P<zone> [A-Za-z]+) )?
    )?
    """,
    re.VERBOSE,
)


def parse_time(text: str) -> datetime | None:
    """Parse an ISO 8601 time, or a time of today such as "14:30". Return None if the text is neither.

    A time is local, unless it ends with an offset or "UTC". It can also end with the name of the local zone.
    """
    found = _TIME.fullmatch(text.strip())
    if found is None or not found[0]:
        return None
    zone = (found["zone"] or "").upper()
    try:
        clock = time.fromisoformat(re.sub(r"^\d:", r"0\g<0>", found["clock"] or "00") + (found["offset"] or ""))
        tzinfo = UTC if zone in ("Z", "UTC", "GMT") else clock.tzinfo
        day = date.fromisoformat(found["day"]) if found["day"] else datetime.now(tzinfo).date()
        # The two differ in the hour that the clocks repeat or skip.
        first, second = (to_local(datetime.combine(day, clock.replace(fold=fold), tzinfo)) for fold in (0, 1))
    except ValueError, OverflowError:
        return None
    if zone and tzinfo is None:  # Other names are ambiguous: "CST" is used in America and in China.
        return next((at for at in (first, second) if (at.tzname() or "").upper() == zone), None)
    if first != second:
        print_notice(f"the clocks change at {text}, so it is read as {format_time(first)}: add an offset to choose")
    return first


def lacks_date(text: str) -> bool:
    """Return whether a valid time has only the time of day."""
    return ":" in text.strip()[:3]
