"""A `crontab` has the meaning of the same cron expression when clocks change."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from celery.schedules import crontab

from zhero._integrations.celery.schedules import cron_expression
from zhero._model.cron.expressions import next_occurrence_ms

ZONE = "Europe/Berlin"


def times_in_night(entry: crontab, month: int, day: int) -> str:
    """Return the local times of the runs from 00:45 to 03:45. The second occurrence of a time has an apostrophe."""
    start, end = (datetime(2026, month, day, hour, 45, tzinfo=ZoneInfo(ZONE)).timestamp() for hour in (0, 3))
    time_ms, found = int(start * 1000), []
    while (time_ms := next_occurrence_ms(f"{cron_expression(entry)} {ZONE}", time_ms)) <= end * 1000:
        local = datetime.fromtimestamp(time_ms / 1000, UTC).astimezone(ZoneInfo(ZONE))
        found.append(f"{local:%H:%M}" + "'" * local.fold)
    return " ".join(found)


@pytest.mark.parametrize(
    ("minute", "hour", "forward", "back"),
    [
        ("*/30", "0-5", "01:00 01:30 03:00 03:30", "01:00 01:30 02:00 02:30 02:00' 02:30' 03:00 03:30"),
        (0, "*/2", "", "02:00 02:00'"),
        (30, "*", "01:30 03:30", "01:30 02:30 02:30' 03:30"),
        (30, 2, "03:00", "02:30"),
        ("0,30", 2, "03:00", "02:00 02:30"),
        ("0-59/30", 2, "03:00", "02:00 02:30"),
    ],
)
def test_runs_while_clocks_change(minute: object, hour: object, forward: str, back: str) -> None:
    entry = crontab(minute=minute, hour=hour)
    assert (times_in_night(entry, 3, 29), times_in_night(entry, 10, 25)) == (forward, back)
