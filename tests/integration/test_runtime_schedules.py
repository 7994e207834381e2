"""Tests of runtime schedules, on a `TestNode` and in a cluster of several processes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import zhero
from zhero.errors import JobNotFound, ParamsInvalid, TaskNotFound
from zhero.testing import TestNode

BERLIN = ZoneInfo("Europe/Berlin")
NEW_YEAR = datetime(2026, 1, 1, tzinfo=BERLIN)
DAY = timedelta(days=1)
ran: list[tuple[int, str]] = []

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@zhero.task
async def sync(customer: int) -> None:
    ran.append((customer, zhero.current().job_id))


@zhero.task
async def slow(minutes: int) -> None:
    ran.append((minutes, zhero.current().job_id))
    if zhero.current().attempt == 1:
        raise zhero.Snooze(run_in=timedelta(minutes=minutes))


@zhero.task(sensitive=["token"])
async def call_api(token: str = "") -> None: ...


@pytest.fixture
async def node() -> AsyncIterator[TestNode]:
    ran.clear()
    async with TestNode([sync, slow, call_api], now=NEW_YEAR) as node:
        yield node


async def test_schedule_enqueues_a_job_at_each_due_time(node: TestNode) -> None:
    created = await node.plan("sync-acme", sync, {"customer": 7}, cron="0 9 * * *", tz="Europe/Berlin")
    assert created.next_at == NEW_YEAR + timedelta(hours=9)
    await node.advance(3 * DAY)
    assert ran == [(7, f"sync-acme 2026-01-0{day}T09:00+01:00") for day in (1, 2, 3)]
    (plan,) = await node.plans()
    assert (plan.name, plan.task, plan.params, plan.cron, plan.tz) == (
        "sync-acme",
        "sync",
        {"customer": 7},
        "0 9 * * *",
        "Europe/Berlin",
    )
    assert plan.next_at == datetime(2026, 1, 4, 9, tzinfo=BERLIN)


async def test_creating_a_schedule_with_an_existing_name_replaces_the_old_schedule(node: TestNode) -> None:
    for _ in range(3):  # as every worker does at startup
        await node.plan("sync-acme", sync, {"customer": 7}, cron="0 9 * * *")
    await node.advance(DAY)
    await node.plan("sync-acme", sync, {"customer": 8}, cron="0 12 * * *")
    await node.advance(DAY)
    assert [customer for customer, _ in ran] == [7, 8]
    assert [plan.params for plan in await node.plans()] == [{"customer": 8}]


async def test_schedule_runs_in_a_test_that_does_not_set_the_clocks_start_time() -> None:
    ran.clear()
    async with TestNode([sync]) as node:
        await node.plan("hourly", sync, {"customer": 7}, frequency=timedelta(hours=1))
        await node.advance(timedelta(hours=3.5))
    assert len(ran) == 3


async def test_schedule_ends_when_its_run_count_or_end_time_is_reached(node: TestNode) -> None:
    await node.plan("three", "sync", {"customer": 3}, frequency=timedelta(hours=1), times=3)
    await node.plan("two", "sync", {"customer": 2}, cron="0 * * * *", until=NEW_YEAR + timedelta(hours=2.5))
    await node.advance(DAY)
    assert sorted(customer for customer, _ in ran) == [2, 2, 3, 3, 3]
    assert await node.plans() == []


async def test_run_count_resets_only_when_the_schedule_changes(node: TestNode) -> None:
    for _ in range(2):
        plan = await node.plan("three", sync, {"customer": 3}, frequency=timedelta(hours=1), times=3)
        await node.advance(timedelta(hours=1.2))
    assert plan.times == 2
    plan = await node.plan("three", sync, {"customer": 3}, frequency=timedelta(hours=1), times=4)
    assert plan.times == 4
    await node.advance(DAY)
    assert len(ran) == 2 + 4


async def test_schedule_can_be_paused_resumed_run_and_removed(node: TestNode) -> None:
    plan = await node.plan("hourly", sync, {"customer": 7}, frequency=timedelta(hours=1))
    await plan.pause()
    (paused,) = await node.plans()
    assert (paused.paused, paused.next_at) == (True, None)
    await node.advance(DAY)
    assert ran == []
    await plan.run_now()
    await node.advance()
    assert len(ran) == 1
    await plan.resume()
    await node.advance(timedelta(hours=2.5))
    assert len(ran) == 3
    await plan.remove()
    await node.advance(DAY)
    assert len(ran) == 3
    for operation in (plan.pause, plan.resume, plan.run_now, plan.remove):
        with pytest.raises(JobNotFound, match="no runtime schedule named 'hourly'"):
            await operation()


async def test_scheduled_run_is_skipped_while_the_previous_job_is_unfinished(node: TestNode) -> None:
    await node.plan("slow", slow, {"minutes": 150}, cron="0 * * * *")
    await node.advance(timedelta(hours=7.5))
    assert [job.partition("T")[2][:5] for job in dict.fromkeys(job for _, job in ran)] == ["00:00", "03:00", "06:00"]


async def test_skipped_runs_do_not_count_towards_the_run_limit(node: TestNode) -> None:
    await node.plan("slow", slow, {"minutes": 150}, frequency=timedelta(hours=1), times=2)
    await node.advance(DAY)
    assert len({job for _, job in ran}) == 2


async def test_only_the_latest_of_several_missed_scheduled_runs_is_executed(node: TestNode) -> None:
    await node.plan("hourly", sync, {"customer": 7}, cron="0 * * * *")
    await node.pause("runPlan")
    await node.advance(timedelta(hours=5.5))
    assert ran == []
    await node.resume("runPlan")
    await node.advance(timedelta(hours=1))
    assert [job.partition("T")[2][:5] for _, job in ran] == ["04:00", "05:00"]


@pytest.mark.parametrize(
    ("given", "error", "why"),
    [
        ({"task": "sing", "cron": "@daily"}, TaskNotFound, "sing"),
        ({"params": {"custome": 7}, "cron": "@daily"}, ParamsInvalid, "custome"),
        ({"cron": "61 * * * *"}, ParamsInvalid, "cron='61"),
        ({"cron": "@daily", "tz": "Europe/Berlim"}, ParamsInvalid, "tz='Europe/Berlim'.*Berlin"),
        ({"cron": "@daily", "frequency": 1000}, ParamsInvalid, "either `cron` or `frequency`"),
        ({}, ParamsInvalid, "either `cron` or `frequency`"),
        ({"cron": "@daily", "times": 0}, ParamsInvalid, "times=0"),
        ({"cron": "@daily", "until": NEW_YEAR}, ParamsInvalid, "already passed"),
        ({"cron": "0 0 15 * *", "until": DAY}, ParamsInvalid, "never due before"),
        ({"task": "call_api", "params": {"token": "s3cret"}, "cron": "@daily"}, ParamsInvalid, "token is sensitive"),
        ({"name": "", "cron": "@daily"}, ParamsInvalid, "name=''"),
    ],
)
async def test_invalid_schedule_is_rejected(
    node: TestNode, given: dict[str, Any], error: type[Exception], why: str
) -> None:
    arguments: dict[str, Any] = {"name": "it", "task": "sync", "params": {"customer": 7}, **given}
    with pytest.raises(error, match=why):
        await node.plan(arguments.pop("name"), arguments.pop("task"), arguments.pop("params"), **arguments)
    assert await node.plans() == []


async def test_client_cannot_create_a_schedule_that_contains_a_sensitive_argument() -> None:
    async with zhero.Node([call_api]) as node, zhero.Client() as client:
        with pytest.raises(ParamsInvalid, match="token is sensitive"):
            await client.plan("leak", "call_api", {"token": "s3cret"}, cron="@daily")
        await client.plan("safe", "call_api", cron="@daily")
        assert [item.name for item in await node.plans()] == ["safe"]


async def test_client_can_pause_a_schedule_after_its_argument_is_marked_as_sensitive() -> None:
    @zhero.task(name="call_api")
    async def before(token: str) -> None: ...

    async with zhero.Node([before]) as node, zhero.Client() as client:
        await client.plan("old", "call_api", {"token": "s3cret"}, cron="@daily")
        node.set_tasks([call_api])
        await client.pause_plan("old")
        assert [item.paused for item in await node.plans()] == [True]
        with pytest.raises(ParamsInvalid, match="token is sensitive"):
            await client.plan("old", "call_api", {"token": "other"}, cron="@daily")
        await client.resume_plan("old")
        assert [item.paused for item in await node.plans()] == [False]


async def test_client_and_command_line_manage_schedules() -> None:
    def run_cli(*words: str) -> str:
        command = [sys.executable, "-m", "zhero", *words, "--cluster", "plans-test"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        return done.stdout + done.stderr

    async with zhero.Node([sync], cluster="plans-test", profile="fast", data_dir="none") as node:
        async with zhero.Client("plans-test") as client:
            await client.plan("by-client", "sync", {"customer": 1}, frequency=timedelta(days=1))
        output = await asyncio.to_thread(run_cli, "plan", "by-shell", "sync", "-p", "customer=2", "--cron", "@yearly")
        assert "next run of by-shell: " in output
        assert [(plan.name, plan.params) for plan in await node.plans()] == [
            ("by-client", {"customer": 1}),
            ("by-shell", {"customer": 2}),
        ]
        job = await asyncio.to_thread(run_cli, "plan", "by-shell", "--run-now")
        await node.result(job.strip(), timeout=10)
        await asyncio.to_thread(run_cli, "plan", "by-shell", "--pause")
        shown = await asyncio.to_thread(run_cli, "schedules")
        assert [line.split()[0] for line in shown.splitlines()] == ["SCHEDULE", "by-client", "by-shell"]
        assert "paused" in shown
        assert "no runtime schedule named 'gone'" in await asyncio.to_thread(run_cli, "plan", "gone", "--remove")


MEMBER = """
import os, sys
import zhero

@zhero.task(announce=False, delivery="at_most_once")  # a killed run is not repeated
def note() -> None:
    with open(sys.argv[1], "a") as file:
        file.write(f"{zhero.current().job_id}\\n")

node = zhero.Node([note], cluster="plans-test", profile="fast", data_dir="none", solo_after=0.5)
node.start()
print("up", flush=True)
sys.stdin.read()
node.stop()
"""


async def test_killing_nodes_never_duplicates_a_scheduled_run(tmp_path: Path) -> None:
    file = tmp_path / "ran"
    file.touch()

    def times() -> list[str]:
        return file.read_text().splitlines()

    async def wait_for_runs(count: int) -> None:
        """Wait until `count` more jobs have run."""
        seen = len(times())
        async with asyncio.timeout(60):
            while len(times()) < seen + count:
                await asyncio.sleep(0.05)

    members: list[subprocess.Popen[str]] = []
    try:
        for _ in range(3):
            member = subprocess.Popen(
                [sys.executable, "-c", MEMBER, str(file)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            members.append(member)
            assert member.stdout is not None
            assert await asyncio.to_thread(member.stdout.readline) == "up\n"
        async with zhero.Client("plans-test") as client:
            await wait_for_members(client, 3)
            await client.plan("often", "note", frequency=100)
        await wait_for_runs(5)
        for member in members[:2]:  # the first one owns the delayed queue
            member.kill()
            await wait_for_runs(5)
    finally:
        for member in members:
            member.kill()
            member.communicate()
    assert len(times()) == len(set(times()))


async def wait_for_members(client: zhero.Client, count: int) -> None:
    async with asyncio.timeout(60):
        while sum(item.standing == "alive" for item in (await client.status()).members) < count:
            await asyncio.sleep(0.05)
