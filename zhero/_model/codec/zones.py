"""Conversion between time zones and their keys in the IANA database.

A datetime with a fixed offset identifies the right instant, but arithmetic across a daylight saving change is an hour
off. A time zone is therefore sent as its IANA key, whichever library created it:

| time zone                                   | key                                           |
|---------------------------------------------|-----------------------------------------------|
| `ZoneInfo` and its subclasses (pendulum)    | its `key`                                     |
| pytz                                        | its `zone`                                    |
| dateutil                                    | its `key`, or the file that it was read from  |
| local time, such as `dateutil.tz.tzlocal()` | this host's zone, if the offsets are the same |
| any zone with one offset all year           | none; only the offset is sent                 |

Any other zone is rejected, because the receiver could not know its rules.
"""

import os
import re
from datetime import datetime, time, timedelta, timezone, tzinfo
from pathlib import Path

_DATABASE = re.compile(r"zoneinfo(?:\.default)?/(.+)")  # macOS has both names.
_LOCAL = "/etc/localtime"


def zone_key(value: datetime | time) -> str | None:
    """Return the IANA key of a value's time zone, or None if the value is naive or its offset is fixed.

    Raises:
        ValueError: The offset varies, and the zone has no known key.
    """
    zone = value.tzinfo
    if zone is None or type(zone) is timezone:
        return None
    declared = _declared_key(zone)
    if declared or not isinstance(value, datetime):
        return declared
    offsets = _offsets(value)
    if len(set(offsets)) == 1:
        return None
    local = _local_key()
    if local is not None and _offsets(value.replace(tzinfo=load_zone(local))) == offsets:
        return local
    raise ValueError("the value's time zone cannot be identified; use a ZoneInfo such as ZoneInfo('Europe/Berlin')")


def load_zone(key: str) -> tzinfo:
    """Return the time zone for an IANA key.

    Raises:
        LookupError, ValueError, OSError: This host does not know the key.
    """
    from zoneinfo import ZoneInfo  # Imported late: most processes never need it.

    return ZoneInfo(key)


def _declared_key(zone: tzinfo) -> str | None:
    for attribute in ("key", "zone"):
        key: object = getattr(zone, attribute, None)
        if isinstance(key, str):
            return key
    file: object = getattr(zone, "_filename", None)
    return _key_from_path(file) if isinstance(file, str) else None


def _key_from_path(path: str) -> str | None:
    return match[1] if (match := _DATABASE.search(path)) else None


def _offsets(value: datetime) -> list[timedelta | None]:
    """Return the UTC offsets on the first day of each month of the value's year, at the same time of day."""
    return [value.replace(month=month, day=1).utcoffset() for month in range(1, 13)]


def _local_key() -> str | None:
    """Return the IANA key of this host's time zone, or None if it cannot be determined."""
    declared = os.environ.get("TZ", "").removeprefix(":")
    try:
        key = (
            _key_from_path(declared)
            or declared
            or _key_from_path(os.path.realpath(_LOCAL))
            or Path("/etc/timezone").read_text(encoding="utf-8").strip()
        )
        load_zone(key)
    except LookupError, ValueError, OSError:
        return None
    return key
