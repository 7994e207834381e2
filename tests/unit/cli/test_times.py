"""Tests of times on the command line."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.commands import Capture, parse
from zhero._cli.main import main
from zhero._cli.times import parse_time
from zhero._model.views.local_times import format_time

BERLIN, SAO_PAULO = "CET-1CEST,M3.5.0,M10.5.0/3", "<-03>3"


@pytest.fixture(autouse=True)
def zone(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", getattr(request, "param", BERLIN))
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    "text",
    [
        *("2026-12-28T09:30", "2026-12-28 9:30", " 2026-12-28 09:30:00.000\r", "20261228T0930", "2026-W53-1T09:30"),
        *("2026-12-28 08:30:00 UTC", "2026-12-28t08:30z", "2026-12-28 09:30 CET", "2026-12-28 14:00:00 +0530"),
    ],
)
def test_time_has_many_spellings(text: str) -> None:
    assert parse_time(text) == datetime(2026, 12, 28, 8, 30, tzinfo=UTC)


def test_hour_24_is_the_end_of_the_day() -> None:
    assert parse_time("2026-12-28 24:00 UTC") == datetime(2026, 12, 29, tzinfo=UTC)


@pytest.mark.parametrize(
    "text",
    [
        *("", "14", "24:30", "01/02/2026", "28.12.2026", "2026-02-30", "2026-12-28 14.30", "2026-12-28+01:00"),
        *("1801011012345", "2026-12-28 09:30 PM", "2026-12-28 09:30 CST", "2026-12-28 09:30 CEST", "0001-01-01"),
    ],
)
def test_ambiguous_or_invalid_time_is_refused(text: str) -> None:
    assert parse_time(text) is None


@pytest.mark.parametrize("zone", [BERLIN, SAO_PAULO, "UTC0"], indirect=True)
@pytest.mark.parametrize("hour", [0, 1, 2], ids=["before the clocks go back", "repeated hour", "later"])
def test_printed_time_can_be_pasted(hour: int, capsys: Capture) -> None:
    at = datetime(2026, 10, 25, hour, 30, tzinfo=UTC)
    assert parse("history", "--since", format_time(at)).since == at
    assert not capsys.readouterr().err


@pytest.mark.parametrize("text", ["2026-10-25 02:30", "2026-03-29 02:30"])
def test_time_that_the_clocks_repeat_or_skip_gives_a_notice(text: str, capsys: Capture) -> None:
    at = parse_time(text)
    assert at is not None
    assert f"it is read as {format_time(at)}" in capsys.readouterr().err


@pytest.mark.parametrize("option", ["history --since", "history --until", "enqueue t --expires", "plan p --until"])
@pytest.mark.parametrize(
    ("text", "value", "notice"),
    [
        ("20270101", datetime(2026, 12, 31, 23, tzinfo=UTC), "is read as a date"),
        ("20270101s", timedelta(seconds=20_270_101), ""),
        ("31536000", timedelta(days=365), "is read as seconds"),
        ("14.30", timedelta(seconds=14.3), "is read as seconds"),
        ("1h30m", timedelta(minutes=90), ""),
    ],
)
def test_number_that_could_be_a_time_gives_a_notice(
    option: str, text: str, value: object, notice: str, capsys: Capture
) -> None:
    assert getattr(parse(*option.split(), text), option.partition("--")[2]) == value
    printed = capsys.readouterr().err
    assert notice in printed
    assert bool(printed) == bool(notice)


def test_time_of_day_means_today_and_is_refused_on_the_wrong_side_of_now(capsys: Capture) -> None:
    offset = f"{12 - datetime.now(UTC).hour:+03}"  # a zone in which it is about noon
    now = datetime.now(UTC)
    assert now - timedelta(hours=5) < parse("history", "--since", f"9:00{offset}").since < now
    assert now < parse("enqueue", "t", "--at", f"15:00{offset}").run_at < now + timedelta(hours=4)
    assert main(["history", "--since", f"15:00{offset}"]) == main(["enqueue", "t", "--at", f"9:00{offset}"]) == 2
    assert capsys.readouterr().err.count("add the date") == 2
