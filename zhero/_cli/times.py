"""The parser for times on the command line. It also reads every time that `format_time` prints."""

import re
from datetime import date, datetime, time

from zhero._model.views.local_times import format_time, to_local

from .output import print_notice


def parse_time(text: str) -> datetime | None:
    """Parse an ISO 8601 time, or a time of today such as "14:30". Return None if the text is neither.

    A time is local, unless it ends with an offset or "UTC". It can also end with the name of the local zone.
    """
    found = re.fullmatch(r"(.*\d) ?([A-Z]*)", text.strip().upper())
    if found is None:
        return None
    iso, zone = found.groups()
    if zone in ("Z", "UTC", "GMT"):
        iso, zone = f"{iso}Z", ""
    # `datetime.fromisoformat` takes any character for the separator, even a digit or the sign of an offset.
    day, _, clock = ("", "", iso) if lacks_date(iso) else re.sub("[T_]", " ", iso).partition(" ")
    clock = f"0{clock}" if clock[1:2] == ":" else clock or "00"
    try:
        day = day or datetime.now(time.fromisoformat(clock).tzinfo).date().isoformat()
        parsed = datetime.fromisoformat(f"{date.fromisoformat(day)}T{clock}")
        # The two differ in the hour that the clocks repeat or skip.
        first, second = (to_local(parsed.replace(fold=fold)) for fold in (0, 1))
    except ValueError, OverflowError:
        return None
    if zone:  # Other names are ambiguous: "CST" is used in America and in China.
        return next((at for at in (first, second) if (at.tzname() or "").upper() == zone), None)
    if first != second:
        print_notice(f"the clocks change at {text}, so it is read as {format_time(first)}: add an offset to choose")
    return first


def lacks_date(text: str) -> bool:
    """Return whether a valid time has only the time of day."""
    return ":" in text.strip()[:3]
