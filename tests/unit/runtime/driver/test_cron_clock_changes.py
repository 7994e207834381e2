"""Compare cron occurrences around clock changes with other implementations, for 342 cases.

`reference_cron` applies the rules minute by minute and must agree exactly. croniter and APScheduler agree in most
cases, and `explain_difference` must account for every exception.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from apscheduler.triggers.cron import CronTrigger
from croniter import croniter

from tests.support.seeds import variants
from zhero._model.cron.expressions import next_occurrence_ms

CHANGES = {
    "Europe/Berlin": ("2026-03-29", "2026-10-25"),
    "Europe/Dublin": ("2026-03-29", "2026-10-25"),  # summer time is the standard time here
    "America/New_York": ("2026-03-08", "2026-11-01"),
    "America/Santiago": ("2026-04-05", "2026-09-06"),  # at midnight
    "America/Havana": ("2026-03-08", "2026-11-01"),  # at midnight, too
    "Asia/Beirut": ("2026-03-29", "2026-10-25"),
    "Africa/Casablanca": ("2026-02-15", "2026-03-22"),  # for Ramadan
    "Australia/Lord_Howe": ("2026-04-05", "2026-10-04"),  # by half an hour
    "Asia/Kathmandu": ("2026-06-01",),  # no changes; UTC+05:45
    "UTC": ("2028-02-28",),
}
EXPRESSIONS = (
    *("*/5 * * * *", "*/15 * * * *", "0 * * * *", "30 * * * *", "0 */2 * * *", "*/20 2 * * *", "*/30 0 * * *"),
    *("0 0 * * *", "30 0 * * *", "0 1 * * *", "30 1 * * *", "0 2 * * *", "30 2 * * *", "0 3 * * *", "15 1,2,3 * * *"),
    *("0 9 * * mon-fri", "30 2 * * sun", "0 0 1 * *", "0 12 28-31 * *"),
)
MINUTE = timedelta(minutes=1)
DAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")


def window(zone: str, day: str) -> tuple[datetime, datetime]:
    """Return the 48 hours that are centered on the local noon of the day."""
    noon = datetime.fromisoformat(f"{day}T12:00").replace(tzinfo=ZoneInfo(zone)).astimezone(UTC)
    return noon - timedelta(days=1), noon + timedelta(days=1)


# --- reference implementation -----------------------------------------------------------------------------------------


CronFields = tuple[set[int], ...]
"""The minutes, hours, days, months and weekdays that an expression matches."""


def parse_fields(expression: str) -> CronFields:
    lowest = (0, 0, 1, 1, 0)
    return tuple({*values(field, least)} for field, least in zip(expression.split(), lowest, strict=True))


def values(field: str, least: int) -> Iterator[int]:
    for part in field.split(","):
        value_range, _, step = part.partition("/")
        first, _, last = value_range.partition("-")
        low, high = (least, 59) if first == "*" else (number(first), number(last or first))
        yield from range(low, high + 1, int(step or 1))


def number(text: str) -> int:
    return DAYS.index(text) if text in DAYS else int(text)


def matches(cron_fields: CronFields, at: datetime) -> bool:
    """Return whether the local time matches the fields."""
    minutes, hours, days, months, weekdays = cron_fields
    if at.minute not in minutes or at.hour not in hours:
        return False
    return at.day in days and at.month in months and at.isoweekday() % 7 in weekdays


def reference_cron(expression: str, zone: str, since: datetime, until: datetime) -> list[datetime]:
    """List the occurrences by Debian's rules: a `*` minute or hour follows real time, and a fixed time runs once."""
    time_zone, cron_fields = ZoneInfo(zone), parse_fields(expression)
    if any(field.startswith("*") for field in expression.split()[:2]):
        count = (until - since) // MINUTE
        minutes = (since + number * MINUTE for number in range(1, count + 1))
        return [at for at in minutes if matches(cron_fields, at.astimezone(time_zone))]
    found: set[datetime] = set()
    local_time = (since - timedelta(days=1)).astimezone(time_zone).replace(tzinfo=None)
    while local_time < until.astimezone(time_zone).replace(tzinfo=None):
        local_time += MINUTE
        if matches(cron_fields, local_time):
            real = local_time
            while real.replace(tzinfo=time_zone).astimezone(UTC).astimezone(time_zone).replace(tzinfo=None) != real:
                real += MINUTE  # a skipped time runs at the end of the gap
            found.add(real.replace(tzinfo=time_zone).astimezone(UTC))
    return sorted(at for at in found if since < at <= until)


# --- other libraries --------------------------------------------------------------------------------------------------


def all_until(until: datetime, step: Callable[[datetime], datetime | None], since: datetime) -> Iterator[datetime]:
    at = step(since)
    while at is not None and at <= until:
        yield at
        at = step(at)


def by_zhero(expression: str, zone: str, since: datetime, until: datetime) -> list[datetime]:
    def step(at: datetime) -> datetime | None:
        found_ms = next_occurrence_ms(f"{expression} {zone}", round(at.timestamp() * 1000))
        return None if found_ms is None else datetime.fromtimestamp(found_ms / 1000, UTC)

    return list(all_until(until, step, since))


def by_croniter(expression: str, zone: str, since: datetime, until: datetime) -> list[datetime]:
    found = croniter(expression, since.astimezone(ZoneInfo(zone)), ret_type=datetime)
    return list(all_until(until, lambda at: found.get_next(datetime).astimezone(UTC), since))


def by_apscheduler(expression: str, zone: str, since: datetime, until: datetime) -> list[datetime]:
    names = ("minute", "hour", "day", "month", "day_of_week")
    time_zone = ZoneInfo(zone)
    fields: dict[str, Any] = dict(zip(names, expression.split(), strict=True))
    trigger = CronTrigger(**fields, timezone=time_zone)

    def step(at: datetime) -> datetime | None:
        found = trigger.get_next_fire_time(None, (at + timedelta(seconds=1)).astimezone(time_zone))
        return None if found is None else found.astimezone(UTC)

    return list(all_until(until, step, since))


def explain_difference(library: str, expression: str, zone: str, at: datetime, *, is_in_zhero: bool) -> str:
    """Return the known reason why only one of zhero and the library runs at this time, or ""."""

    def offset(hours: int) -> timedelta:
        return (at - timedelta(hours=hours)).astimezone(ZoneInfo(zone)).utcoffset() or timedelta()

    is_fixed = not any(field.startswith("*") for field in expression.split()[:2])
    if is_fixed and not is_in_zhero and at.astimezone(ZoneInfo(zone)).fold:
        return "the library runs twice in a repeated hour"
    if not is_in_zhero and offset(0) > offset(1):
        return "the library runs later in the hour after a skipped one"
    if is_fixed and is_in_zhero and offset(0) > offset(1):
        return "zhero runs at the end of a skipped hour"
    if library == "APScheduler" and is_in_zhero and offset(0) > offset(25):
        return "APScheduler skips the first hour of the day after a short day"
    return ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("zone", "day"),
    variants([(zone, day) for zone, days in CHANGES.items() for day in days], in_ci=[("Europe/Berlin", "2026-03-29")]),
)
def test_run_times_match_a_reference_cron_implementation_when_daylight_saving_time_changes(zone: str, day: str) -> None:
    since, until = window(zone, day)
    same: Counter[str] = Counter()
    for expression in EXPRESSIONS:
        found = by_zhero(expression, zone, since, until)
        assert found == reference_cron(expression, zone, since, until), expression
        for library, others in (("croniter", by_croniter), ("APScheduler", by_apscheduler)):
            differences = set(found) ^ set(others(expression, zone, since, until))
            for at in differences:
                assert explain_difference(library, expression, zone, at, is_in_zhero=at in found), (
                    library,
                    expression,
                    at,
                )
            same[library] += not differences
    assert min(same["croniter"], same["APScheduler"]) > len(EXPRESSIONS) // 2, same
