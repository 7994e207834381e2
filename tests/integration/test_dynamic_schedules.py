"""Tests of runtime schedules, on a `TestNode` and in a cluster of several processes."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Generator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import zhero
from tests.support.counts import job_count
from tests.support.seeds import variants
from zhero._runtime.driver import driver
from zhero._system.errors import JobNotFound, ParamsInvalid, TaskInvalid, TaskNotFound
from zhero.testing import TestNode

BERLIN = ZoneInfo("Europe/Berlin")
NEW_YEAR = datetime(2026, 1, 1, tzinfo=BERLIN)
DAY = timedelta(days=1)
ran: list[tuple[int, str]] = []

pytestmark = pytest.mark.anyio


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


async def test_worker_runs_a_schedule_that_the_owner_cannot_evaluate(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(text: str, after_ms: int) -> int:
        raise TaskInvalid("cronsim is not installed")

    ran.clear()
    monkeypatch.setattr(driver, "CODEC", replace(driver.CODEC, calendar=refuse))
    async with TestNode([sync], now=NEW_YEAR) as node:
        await node.plan("twice", sync, {"customer": 7}, cron="0 9 * * *", tz=BERLIN, times=2)
        await node.advance(3 * DAY)
        assert ran == [(7, f"twice 2026-01-0{day}T09:00+01:00") for day in (1, 2)]
        assert not await node.plans()
        assert not await node.all_jobs()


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


async def test_repeated_call_keeps_the_timer_and_the_pause(node: TestNode) -> None:
    first = await node.plan("daily", sync, {"customer": 7}, frequency=DAY, until=30 * DAY)
    await node.advance(timedelta(hours=20))
    assert await node.plan("daily", sync, {"customer": 7}, frequency=DAY, until=30 * DAY) == first
    await first.pause()
    assert (await node.plan("daily", sync, {"customer": 7}, frequency=DAY, until=30 * DAY)).paused
    assert (await node.plan("daily", sync, {"customer": 7}, cron="@hourly")).paused


async def test_new_arguments_keep_the_timer(node: TestNode) -> None:
    for customer in range(4):
        await node.plan("daily", sync, {"customer": customer}, frequency=DAY)
        await node.advance(timedelta(hours=20))
    assert [customer for customer, _ in ran] == [1, 2, 3]


async def test_ended_schedule_starts_again_only_after_removal(node: TestNode) -> None:
    for customer in range(3):
        plan = await node.plan("twice", sync, {"customer": customer}, cron="0 9 * * *", times=2)
        await node.advance(7 * DAY)
    assert (len(ran), plan.ended, plan.next_at) == (2, True, None)
    assert (await node.all_jobs(), await job_count(node, "delayed")) == ({}, 0)
    with pytest.raises(JobNotFound):
        await plan.resume()
    await plan.remove()
    await node.plan("twice", sync, {"customer": 7}, cron="0 9 * * *", times=2)
    await node.advance(7 * DAY)
    assert len(ran) == 4


@pytest.mark.parametrize("until", variants([NEW_YEAR - DAY, DAY], in_ci=[NEW_YEAR - DAY]))
async def test_schedule_that_is_never_due_draws_a_warning(
    node: TestNode, until: datetime | timedelta, caplog: pytest.LogCaptureFixture
) -> None:
    assert (await node.plan("sale", sync, {"customer": 7}, cron="0 0 15 * *", until=until)).ended
    assert "schedule will never run name='sale'" in caplog.text
    assert await node.plans() == []


async def test_skipped_run_is_logged_with_its_exact_due_time(node: TestNode, caplog: pytest.LogCaptureFixture) -> None:
    period = timedelta(seconds=10)
    plan = await node.plan("slow", slow, {"minutes": 5}, frequency=period)
    await node.advance(2.5 * period)
    (due,) = re.findall(r"scheduled run skipped task=slow due=(\S+): ", caplog.text)
    assert datetime.fromisoformat(due) - period == plan.next_at


async def test_removal_keeps_a_job_that_is_already_enqueued(node: TestNode) -> None:
    await node.pause(sync)
    plan = await node.plan("daily", sync, {"customer": 7}, cron="0 9 * * *")
    await node.advance(DAY)
    await plan.remove()
    await node.resume(sync)
    await node.advance(3 * DAY)
    assert ran == [(7, "daily 2026-01-01T09:00+00:00")]


async def test_longer_duration_extends_the_schedule(node: TestNode) -> None:
    await node.plan("trial", sync, {"customer": 7}, cron="0 9 * * *", until=3 * DAY)
    await node.plan("trial", sync, {"customer": 7}, cron="0 9 * * *", until=30 * DAY)
    await node.advance(40 * DAY)
    assert len(ran) == 30


async def test_first_run_after_the_end_time_does_not_start(node: TestNode) -> None:
    await node.plan("weekly", sync, {"customer": 7}, frequency=7 * DAY, until=NEW_YEAR + 2 * DAY)
    await node.advance(30 * DAY)
    assert ran == []


async def test_run_that_is_due_at_the_end_time_starts(node: TestNode) -> None:
    await node.plan("once", sync, {"customer": 7}, cron="0 9 * * *", tz=BERLIN, until=NEW_YEAR + timedelta(hours=9))
    await node.advance(2 * DAY)
    assert len(ran) == 1


async def test_schedule_passes_job_options_on() -> None:
    async with TestNode([sync], now=NEW_YEAR) as node:
        await node.pause(sync)
        plan = await node.plan("urgent", sync.options(priority=50), {"customer": 7}, cron="@daily")
        await plan.run_now()
        await node.advance(DAY)
        assert [job.priority for job in (await node.all_jobs("sync")).values()] == [50, 50]


async def test_scheduled_job_passes_through_the_enqueue_middleware() -> None:
    class Tag(zhero.Middleware):
        @contextmanager
        def enqueue(self, context: zhero.EnqueueContext) -> Generator[None]:
            context.headers["tag"] = f"{context.task} {context.job_ids[0]}"
            yield

    seen: list[dict[str, str]] = []

    @zhero.task
    async def tagged() -> None:
        seen.append(zhero.current().headers)

    async with TestNode([tagged], now=NEW_YEAR, middleware=[Tag()]) as node:
        await node.plan("daily", tagged, cron="0 9 * * *")
        await node.advance(DAY)
    assert seen == [{"tag": "tagged daily 2026-01-01T09:00+00:00"}]


@pytest.mark.release
async def test_schedule_waits_and_is_reported_while_its_task_is_missing(
    node: TestNode, caplog: pytest.LogCaptureFixture
) -> None:
    await node.plan("hourly", sync, {"customer": 7}, cron="30 * * * *")
    node.set_tasks([])
    await node.advance(timedelta(hours=2))
    assert (await node.status()).missing == ("sync",)
    assert caplog.text.count("task missing task=sync") == 1
    node.set_tasks([sync])
    await node.advance(1)
    assert ran == [(7, "hourly 2026-01-01T00:30+00:00")]
    assert (await node.status()).missing == ()


async def test_schedule_of_a_periodic_task_is_reported(node: TestNode, caplog: pytest.LogCaptureFixture) -> None:
    @zhero.task(cron="0 0 1 7 *")
    async def yearly() -> None: ...

    node.set_tasks([yearly])
    with pytest.raises(ParamsInvalid, match="a task that has no `frequency` or `cron` of its own"):
        await node.plan("extra", yearly, cron="30 * * * *")
    node.set_tasks([zhero.task(name="yearly")(yearly.__wrapped__)])
    await node.plan("extra", "yearly", cron="30 * * * *")
    node.set_tasks([yearly])  # A deploy makes the task periodic.
    assert await node.advance(timedelta(hours=1)) == []
    assert "schedule 'extra': the task has its own `frequency` or `cron`" in caplog.text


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
        with pytest.raises(JobNotFound, match="no dynamic schedule named 'hourly'"):
            await operation()


async def test_scheduled_run_is_skipped_while_the_previous_job_is_unfinished(node: TestNode) -> None:
    await node.plan("slow", slow, {"minutes": 150}, cron="0 * * * *")
    await node.advance(timedelta(hours=7.5))
    assert [job.partition("T")[2][:5] for job in dict.fromkeys(job for _, job in ran)] == ["00:00", "03:00", "06:00"]


async def test_skipped_runs_do_not_count_towards_the_run_limit(node: TestNode) -> None:
    await node.plan("slow", slow, {"minutes": 150}, frequency=timedelta(hours=1), times=2)
    await node.advance(DAY)
    assert len({job for _, job in ran}) == 2


@pytest.mark.release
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
    variants(
        [
            ({"task": "sing", "cron": "@daily"}, TaskNotFound, "sing"),
            ({"params": {"custome": 7}, "cron": "@daily"}, ParamsInvalid, "custome"),
            ({"cron": "61 * * * *"}, ParamsInvalid, "cron='61"),
            ({"cron": "@daily", "tz": "Europe/Berlim"}, ParamsInvalid, "tz='Europe/Berlim'.*Berlin"),
            ({"cron": "@daily", "frequency": DAY}, ParamsInvalid, "either `cron` or `frequency`"),
            ({"frequency": 300}, ParamsInvalid, "frequency=300: a number has no unit"),
            ({"frequency": DAY, "tz": "UTC"}, ParamsInvalid, "a time zone does not apply"),
            ({"frequency": 7 * DAY, "until": DAY}, ParamsInvalid, "would end before its first run"),
            ({}, ParamsInvalid, "either `cron` or `frequency`"),
            (
                {"cron": "@daily", "max_late": 3},
                ParamsInvalid,
                "`max_late` is not supported: only a task that is declared",
            ),
            ({"cron": "@daily", "customer": 7}, ParamsInvalid, "`customer` is not supported: .* in `params`"),
            ({"cron": "@daily", "times": 0}, ParamsInvalid, "times=0"),
            ({"cron": "@daily", "until": 3600}, ParamsInvalid, "until=3600: expected an aware datetime"),
            ({"cron": "@daily", "until": timedelta(0)}, ParamsInvalid, "already passed"),
            (
                {"task": "call_api", "params": {"token": "s3cret"}, "cron": "@daily"},
                ParamsInvalid,
                "token is sensitive",
            ),
            ({"name": "", "cron": "@daily"}, ParamsInvalid, "name=''"),
            ({"name": "a\nb", "cron": "@daily"}, ParamsInvalid, r"^dynamic schedule: name='a\\nb': a name must"),
            ({"name": "n" * 5000, "cron": "@daily"}, ParamsInvalid, "^dynamic schedule: name=.{,210}: a name must"),
            (
                {"params": ["x"], "cron": "@daily"},
                ParamsInvalid,
                "^dynamic schedule 'it': params: expected a dict.*list$",
            ),
            ({"params": 7, "cron": "@daily"}, ParamsInvalid, "params: expected a dict"),
            ({"cron": "@daily", "times": 2**70}, ParamsInvalid, f"times={2**70}: the number is too large"),
            ({"frequency": "hourly"}, ParamsInvalid, r"frequency='hourly': .*such as \"30s\""),
        ],
        in_ci=[({"task": "sing", "cron": "@daily"}, TaskNotFound, "sing")],
    ),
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


@pytest.mark.parametrize(
    "name", variants(["login", "l" * 40, "ü" * 130], in_ci=["login"]), ids=["short", "long", "very long"]
)
async def test_argument_that_becomes_sensitive_is_hidden_in_an_existing_schedule(name: str) -> None:
    tokens: list[str] = []

    async def login(user: str, token: str) -> None:
        tokens.append(token)

    async with zhero.Node([zhero.task(name=name)(login)]) as node, zhero.Client() as client:
        await node.plan("old", name, {"user": "ann", "token": "s3cret"}, cron="@yearly")
        node.set_tasks([zhero.task(name=name, sensitive=["token"])(login)])
        await node.status()
        hidden = {"user": "ann", "token": "(hidden)"}
        for hub in (node, client):
            assert [plan.params for plan in await hub.plans()] == [hidden]
            assert [job.params["order"]["params"] for job in (await hub.all_jobs()).values()] == [hidden]
        await (await client.run_plan("old")).result()
        assert tokens == ["s3cret"]
        await node.remove_plan("old")
        assert "s3cret" not in repr(list((await node.all_jobs()).values()))


async def test_unchanged_call_succeeds_without_a_majority() -> None:
    settings: dict[str, Any] = {"partition": "majority", "quorum": 2, "profile": "fast", "drain_timeout": 0}
    async with zhero.Node([sync], **settings) as node:
        async with zhero.Node([sync], **settings):
            created = await node.plan("daily", sync, {"customer": 7}, frequency=DAY)
        async with asyncio.timeout(30):
            while not any(member.fenced for member in (await node.status()).members):
                await asyncio.sleep(0.05)
        assert await node.plan("daily", sync, {"customer": 7}, frequency=DAY) == created
        with pytest.raises(zhero.NoMajority):
            await node.plan("daily", sync, {"customer": 8}, frequency=DAY)


@pytest.mark.slow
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
        assert "no dynamic schedule named 'gone'" in await asyncio.to_thread(run_cli, "plan", "gone", "--remove")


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


@pytest.mark.release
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
            await client.plan("often", "note", frequency="100ms")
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
