"""The next occurrence of a cron expression, and the errors when a dependency is missing."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

import zhero
from zhero._model.cron.expressions import (
    format_timestamp,
    in_zone,
    load_zone,
    next_occurrence_ms,
    parse_zone,
    split_zone,
)
from zhero._system.errors import TaskInvalid

ANGELES = "America/Los_Angeles"


def next_of(text: str, after: str) -> str | None:
    found_ms = next_occurrence_ms(text, round(datetime.fromisoformat(after).timestamp() * 1000))
    return None if found_ms is None else format_timestamp(found_ms, split_zone(text)[1])


@pytest.mark.parametrize(
    ("text", "after", "expected"),
    [
        ("0 9 * * mon-fri Europe/Berlin", "2026-12-24T12:00+01:00", "2026-12-25T09:00+01:00"),
        ("0 9 * * mon-fri Europe/Berlin", "2026-12-25T09:00+01:00", "2026-12-28T09:00+01:00"),
        ("@daily UTC", "2026-12-31T23:59:59.999+00:00", "2027-01-01T00:00+00:00"),
        ("0 0 l * * UTC", "2028-02-01T00:00+00:00", "2028-02-29T00:00+00:00"),
        ("0 0 29 2 * UTC", "2026-01-01T00:00+00:00", "2028-02-29T00:00+00:00"),
        # 02:00 to 03:00 is skipped on 8 March
        (f"30 2 * * * {ANGELES}", "2026-03-07T12:00-08:00", "2026-03-08T03:00-07:00"),
        (f"0 * * * * {ANGELES}", "2026-03-08T01:00-08:00", "2026-03-08T03:00-07:00"),
        (f"*/5 2 * * * {ANGELES}", "2026-03-07T12:00-08:00", "2026-03-09T02:00-07:00"),
        # 01:00 to 02:00 repeats on 1 November
        (f"30 1 * * * {ANGELES}", "2026-11-01T00:00-07:00", "2026-11-01T01:30-07:00"),
        (f"30 1 * * * {ANGELES}", "2026-11-01T01:30-07:00", "2026-11-02T01:30-08:00"),
        (f"30 1 * * * {ANGELES}", "2026-11-01T01:15-08:00", "2026-11-02T01:30-08:00"),
        (f"30 * * * * {ANGELES}", "2026-11-01T01:30-07:00", "2026-11-01T01:30-08:00"),
        ("0 12 * * * Pacific/Apia", "2011-12-29T12:00-10:00", "2011-12-31T00:00+14:00"),  # Samoa skipped 30 December
    ],
)
def test_next_scheduled_run_time_matches_debian_cron(text: str, after: str, expected: str) -> None:
    assert next_of(text, after) == expected


def test_time_zone_is_accepted_as_name_or_object() -> None:
    assert [parse_zone(item) for item in ("Asia/Tokyo", ZoneInfo("Asia/Tokyo"), UTC, "UTC")] == ["Asia/Tokyo"] * 2 + [
        "UTC"
    ] * 2
    assert in_zone(0, "Asia/Tokyo") == datetime(1970, 1, 1, 9, tzinfo=ZoneInfo("Asia/Tokyo"))


def test_missing_cronsim_error_names_the_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cronsim", None)
    with pytest.raises(TaskInvalid, match=r"^task tick: cron='@daily': .*pip install cronsim tzdata"):

        @zhero.task(cron="@daily")
        def tick() -> None: ...


def test_missing_time_zone_data_error_names_the_package(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    import zoneinfo

    load_zone.cache_clear()
    zoneinfo.ZoneInfo.clear_cache()
    zoneinfo.reset_tzpath([tmp_path])
    for name in ["tzdata", *(item for item in sys.modules if item.startswith("tzdata."))]:
        monkeypatch.setitem(sys.modules, name, None)
    try:
        with pytest.raises(TaskInvalid, match=r"^task tick: tz='Europe/Oslo': .*pip install tzdata"):

            @zhero.task(cron="@daily", tz="Europe/Oslo")
            def tick() -> None: ...
    finally:
        zoneinfo.reset_tzpath()
