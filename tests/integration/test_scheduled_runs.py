"""Tests of what holds when a scheduled run starts or fails, for cron tasks and for runtime schedules."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import zhero
from tests.support.seeds import variants
from zhero._runtime.channel import channel_of
from zhero.testing import TestNode

START = datetime(2026, 1, 5, 0, 0, 30, tzinfo=UTC)
NINE = START.replace(hour=9, second=0)
MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)

pytestmark = pytest.mark.anyio


def recording_task(runs: list[Any], fails: Callable[[], bool] = lambda: False, **options: Any) -> Any:
    """Return a task that appends its `planned_at` to `runs`, and then raises if `fails()` is true."""

    @zhero.task(name="report", **options)
    async def report() -> None:
        runs.append(zhero.current().planned_at)
        if fails():
            raise ConnectionError("the database is down")

    return report


async def occupy_worker_until(node: TestNode, end: datetime) -> None:
    """Keep the only worker busy while the clock advances to `end`."""
    is_released = asyncio.Event()
    is_running = asyncio.Event()

    @zhero.task
    async def blocker() -> None:
        is_running.set()
        await is_released.wait()

    node.set_tasks([node.tasks["report"], blocker])
    await node.enqueue(blocker)
    await is_running.wait()
    driver = node._running()  # `advance` would wait for the blocking job
    while (left_ms := round(end.timestamp() * 1000) - channel_of(node).time_of_day_ms()) > 0:
        driver.skip(min(left_ms, 60_000))
        await node.status()
    is_released.set()
    await node.advance()


@pytest.mark.parametrize(
    ("late", "is_skipped"), variants([(5 * MINUTE, False), (15 * MINUTE, True)], in_ci=[(5 * MINUTE, False)])
)
async def test_max_late_holds_while_the_workers_are_busy(
    late: timedelta, is_skipped: bool, caplog: pytest.LogCaptureFixture
) -> None:
    runs: list[datetime] = []
    async with TestNode([recording_task(runs, cron="0 9 * * *", max_late=600)], workers=1, now=NINE - MINUTE) as node:
        await occupy_worker_until(node, NINE + late)
        await node.advance(DAY)
        assert await node.failed_jobs() == {}
    assert runs == [NINE, NINE + DAY][is_skipped:]
    assert ("scheduled run skipped" in caplog.text) == is_skipped


async def test_run_that_is_too_late_does_not_displace_the_next_run() -> None:
    runs: list[datetime] = []
    async with TestNode([recording_task(runs, cron="0 * * * *", max_late=600)], workers=1, now=NINE - MINUTE) as node:
        await occupy_worker_until(node, NINE + HOUR + 2 * MINUTE)
    assert runs == [NINE + HOUR]


async def test_skipped_run_does_not_use_the_rate_limit(caplog: pytest.LogCaptureFixture) -> None:
    runs: list[datetime] = []
    task = recording_task(runs, cron="0 * * * *", rate="1/h", max_late=60)
    async with TestNode([task], now=NINE - MINUTE) as node:
        await node.advance(4 * HOUR + 30 * MINUTE)
    # The safety margin of the rate limit makes the run after each start more than a minute late.
    assert runs == [NINE, NINE + 2 * HOUR, NINE + 4 * HOUR]
    assert "scheduled run skipped task=report due=2026-01-05T10:00+00:00 " in caplog.text


async def test_skipped_job_of_a_dynamic_schedule_does_not_use_the_rate_limit() -> None:
    runs: list[datetime] = []
    task = recording_task(runs, rate="1/h")
    async with TestNode([task], now=NINE - MINUTE) as node:
        await node.plan("sale", task, cron="0,10 9 * * *", until=NINE + 20 * MINUTE)
        await node.advance(HOUR + 10 * MINUTE)
        assert runs == [NINE]
        await node.enqueue(task)
        await node.advance()
        assert runs == [NINE, None]


async def test_max_late_does_not_limit_retries() -> None:
    runs: list[datetime] = []
    task = recording_task(runs, lambda: len(runs) == 1, cron="0 9 * * *", max_late=5, retries=1, backoff=600)
    async with TestNode([task], now=START) as node:
        await node.advance(12 * HOUR)
    assert runs == [NINE, NINE]


async def test_until_holds_while_the_workers_are_busy() -> None:
    runs: list[datetime] = []
    async with TestNode([recording_task(runs)], workers=1, now=NINE - MINUTE) as node:
        await node.plan("sale", "report", cron="0 9 * * *", until=NINE + 10 * MINUTE)
        await occupy_worker_until(node, NINE + 15 * MINUTE)
        assert (runs, await node.all_jobs()) == ([], {})


@pytest.mark.parametrize("is_declared", variants([True, False], in_ci=[True]))
async def test_retried_failed_job_keeps_its_planned_time(is_declared: bool) -> None:
    runs: list[datetime] = []
    timing: dict[str, Any] = {"cron": "0 9 * * mon", "tz": "Asia/Tokyo"}
    task = recording_task(runs, lambda: len(runs) == 1, **(timing if is_declared else {}))
    async with TestNode([task], now=START - DAY) as node:
        if not is_declared:
            await node.plan("weekly", task, **timing)
        await node.advance(3 * DAY)
        (job,) = await node.failed_jobs()
        await node.retry(job)
        await node.advance()
    assert [(run, run.tzinfo) for run in runs] == [(NINE - 9 * HOUR, ZoneInfo("Asia/Tokyo"))] * 2


@pytest.mark.parametrize("kind", variants(["cron", "broadcast", "runtime"], in_ci=["cron"]))
async def test_failing_run_gives_way_to_the_next_run(kind: str) -> None:
    runs: list[datetime] = []
    timing: dict[str, Any] = {"cron": "*/5 * * * *"}
    options = {} if kind == "runtime" else timing | {"scope": "all" if kind == "broadcast" else "any"}
    task = recording_task(runs, lambda: runs[-1] == runs[0], retries=20, backoff=60, **options)
    async with TestNode([task], now=START) as node:
        if kind == "runtime":
            await node.plan("often", task, **timing)
        await node.advance(HOUR)
        (dead,) = (await node.failed_jobs()).values()
    assert runs == sorted(runs)
    assert [run.minute for run in runs[-8:]] == [*range(25, 60, 5), 0]
    assert runs.count(runs[0]) == dead.attempt > 1
    assert "the database is down" in str(dead.error)


async def test_run_that_must_succeed_keeps_all_its_retries() -> None:
    runs: list[datetime] = []
    task = recording_task(
        runs, lambda: len(runs) < 5, cron="*/5 * * * *", retries=20, backoff=600, reenqueue_on_error=False
    )
    async with TestNode([task], now=START) as node:
        await node.advance(6 * HOUR)
    assert runs[:5] == [runs[0]] * 5
    assert runs[5] > runs[0]


async def test_stopping_node_runs_the_jobs_that_a_rate_limit_allows_in_time() -> None:
    runs: list[Any] = []
    task = recording_task(runs, rate="5/s")
    async with TestNode([task]) as node:
        for _ in range(3):
            await node.enqueue(task)
    assert len(runs) == 3
