"""Times in the local time zone, as logs and commands show them."""

from datetime import datetime


def to_local(at: datetime) -> datetime:
    """Convert a time to the local time zone. A naive time is taken to be local."""
    try:
        return at.astimezone()
    except OSError:  # Windows has no rules for times before 1970 or after 3000, so today's offset applies.
        zone = datetime.now().astimezone().tzinfo
        return at.replace(tzinfo=zone) if at.tzinfo is None else at.astimezone(zone)


def zone_label(local: datetime) -> str:
    """Return the abbreviation of a time's zone, or its offset if the system has only a long name, as Windows does."""
    name = local.tzname() or ""
    return name if name.isascii() and name.isalpha() else local.strftime("%z")


def format_time(at: datetime) -> str:
    """Format a time in the local time zone, followed by the label of that zone."""
    local = to_local(at)
    return f"{local:%Y-%m-%d %H:%M:%S} {zone_label(local)}"
