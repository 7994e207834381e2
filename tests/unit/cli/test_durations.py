"""Tests of `zhero durations`, and of the detection of tasks that got slower."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from zhero._api.client.client import Client
from zhero._cli.durations import durations
from zhero._cli.parser import build_parser
from zhero._dashboard.slowdowns import slowdowns
from zhero._runtime.history.views import DeployView, Timeline, TimelinePoint

START, MINUTE = datetime(2030, 1, 31, 12, tzinfo=UTC), timedelta(minutes=1)


def timeline(**medians_ms: list[float | None]) -> Timeline:
    tasks = {
        name: tuple(
            TimelinePoint(START + minute * MINUTE, 0 if value is None else 10, p50_ms=value)
            for minute, value in enumerate(values)
        )
        for name, values in medians_ms.items()
    }
    total = next(iter(tasks.values()))
    deploy = DeployView(START + 2.5 * MINUTE, ("web-1",))
    summary = {name: points[0] for name, points in tasks.items()}
    return Timeline(MINUTE, START, START + len(total) * MINUTE, total, tasks, summary, (deploy,))


def output_of(answer: Timeline, capsys: pytest.CaptureFixture[str], *argv: str) -> str:
    class FakeClient(Client):
        async def timeline(self, *args: Any, **kwargs: Any) -> Timeline:
            return answer

    asyncio.run(durations(FakeClient("fake"), build_parser("0").parse_command(["durations", *argv])))
    return capsys.readouterr().out


@pytest.mark.parametrize("minute", [1, 30, 59])
def test_slowdown_is_found_wherever_it_begins(minute: int) -> None:
    (found,) = slowdowns(timeline(resize=[100.0] * minute + [1500.0] * (60 - minute)))  # type: ignore[arg-type]
    assert (round(found.before_ms), round(found.after_ms), found.since) == (100, 1500, START + minute * MINUTE)


@pytest.mark.parametrize("medians_ms", [[100, 120, 90, 130], [1, 1, 9, 9], [900, 900, 100], [None, 500, None], [0, 0]])
def test_noise_and_speedups_are_not_slowdowns(medians_ms: list[float | None]) -> None:
    assert slowdowns(timeline(resize=medians_ms)) == []


def test_a_few_slow_runs_are_not_a_slowdown() -> None:
    answer = timeline(resize=[100, 100, 100])
    answer.tasks["resize"] += (TimelinePoint(START + 3 * MINUTE, 3, p50_ms=200),)  # type: ignore[index]
    assert slowdowns(answer) == []


def with_tails(*minutes: tuple[int, float]) -> Timeline:
    """Return a timeline with a constant median, given the number of runs and the p95 of each minute."""
    points = tuple(
        TimelinePoint(START + minute * MINUTE, count, p50_ms=40, p95_ms=p95_ms)
        for minute, (count, p95_ms) in enumerate(minutes)
    )
    return Timeline(MINUTE, START, START + len(points) * MINUTE, points, {"resize": points}, {"resize": points[0]})


@pytest.mark.parametrize("count", [5, 100])
def test_slowdown_of_every_fifth_job_is_found(count: int, capsys: pytest.CaptureFixture[str]) -> None:
    answer = with_tails(*[(count, 45)] * 32, *[(count, 3000)] * 28)
    assert [(found.percentile, found.since) for found in slowdowns(answer)] == [("p95", START + 32 * MINUTE)]
    assert "p95 slower: from 45ms to 3s" in output_of(answer, capsys)


def test_occasional_slow_runs_or_more_traffic_are_not_a_slowdown() -> None:
    assert slowdowns(with_tails(*[(100, 45), (100, 3000)] * 20, *[(100, 3000)] * 4)) == []
    assert slowdowns(with_tails(*[(20, 45)] * 30, (20, 3000))) == []
    assert slowdowns(with_tails(*[(2, 45), (2, 45), (2, 45), (2, 3000)] * 20, *[(100, 3000)] * 10)) == []


def test_tasks_that_got_slower_are_listed_first(capsys: pytest.CaptureFixture[str]) -> None:
    answer = timeline(mail=[50, 50, 50, 50], resize=[100, None, 1500, 1500], runFlow=[1, 1, 1, 1])
    _, resize, mail, _, deploys = output_of(answer, capsys).splitlines()
    assert resize.startswith("resize")
    assert "▁·██" in resize
    assert "slower: from 100ms to 1.5s since 2030-" in resize
    assert "slower" not in mail
    assert deploys.startswith("nodes started at 2030-")
    assert [item["name"] for item in json.loads(output_of(answer, capsys, "--json"))["slowdowns"]] == ["resize"]


def test_one_task_is_listed_by_period_with_its_deploys(capsys: pytest.CaptureFixture[str]) -> None:
    _, *rows = output_of(timeline(resize=[100, None, 1500, 1500]), capsys, "resize").splitlines()
    assert [row.endswith("nodes started, slower: from 100ms to 1.5s") for row in rows] == [False, True, False]
