"""Tests of export, wipe and import with real nodes and jobs of every kind."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import stat
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.backups import CLUSTER, TIMEOUT_S, command, tree
from tests.support.waiting import until, until_history_exists

pytestmark = pytest.mark.anyio

SECRET = "hunter2"
PAYLOAD = bytes(range(256))


@dataclass
class Trial:
    """What the tasks have recorded. Before the restore, every job fails or blocks, except the first step of a flow."""

    is_restored: bool = False
    started: Counter[str] = field(default_factory=Counter[str])
    runs: list[tuple[str, float]] = field(default_factory=list[tuple[str, float]])

    def record(self, key: str) -> None:
        self.runs.append((key, time.time()))

    async def block_until_restored(self, key: str) -> None:
        self.started[key] += 1
        if not self.is_restored:
            await asyncio.Event().wait()
        self.record(key)


TRIAL = Trial()


@zhero.task(announce=False)
async def plain(key: str, data: bytes = b"") -> None:
    TRIAL.record(key if data in (b"", PAYLOAD) else "damaged")


@zhero.task(announce=False, max_running=4)
async def limited(key: str) -> None:
    TRIAL.record(key)


@zhero.task(announce=False, in_order=True)
async def ordered(key: str) -> None:
    TRIAL.record(key)


@zhero.task(announce=False, unique="key")
async def unique(key: str) -> None:
    TRIAL.record(key)


@zhero.task(announce=False, delivery="at_most_once")
async def once(key: str) -> None:
    TRIAL.record(key)


@zhero.task(announce=False, scope="all")
async def broadcast(key: str) -> None:
    TRIAL.record(key)


@zhero.task(announce=False, retries=1)
async def retrying(key: str, delay_s: float) -> None:
    if not TRIAL.is_restored:
        TRIAL.started[key] += 1
        raise zhero.Retry(run_in=delay_s)
    TRIAL.record(key)


@zhero.task(announce=False)
async def resumed(key: str) -> None:
    if not TRIAL.is_restored:
        await zhero.current().save(key)
    await TRIAL.block_until_restored(key if zhero.current().saved == key or not TRIAL.is_restored else "no checkpoint")


@zhero.task(announce=False, delivery="at_most_once")
async def started_once(key: str) -> None:
    await TRIAL.block_until_restored(key)


@zhero.task(announce=False)
async def first_step(key: str) -> list[str]:
    TRIAL.started[key] += 1
    return [f"{key} a", f"{key} b"]


@zhero.task(announce=False, sensitive=["password"])
async def failing(key: str, password: str) -> None:
    if not TRIAL.is_restored:
        raise ValueError(f"{password} is wrong")
    TRIAL.record(key if password == SECRET else "damaged")


@zhero.task(announce=False, frequency="1h")
async def hourly() -> None:
    TRIAL.record("hourly")


@zhero.task(announce=False)
async def paused(key: str) -> None:
    TRIAL.record(key)


WAITING: list[Any] = [plain, limited, ordered, unique, once, broadcast]
TASKS: list[Any] = [*WAITING, retrying, resumed, started_once, first_step, failing, hourly, paused]


@pytest.fixture(autouse=True)
def new_trial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[__name__], "TRIAL", Trial())
    monkeypatch.chdir(tmp_path)


async def start_nodes(stack: AsyncExitStack, folder: str, **settings: Any) -> list[zhero.Node]:
    nodes = [
        zhero.Node(TASKS, cluster=CLUSTER, name=name, data_dir=f"{folder}/{name}", drain_timeout=0, **settings)
        for name in "ab"
    ]
    for node in nodes:
        await stack.enter_async_context(node)
    await until(lambda: all(len(node.members()) == 2 and all(item.tasks for item in node.members()) for node in nodes))
    return nodes


async def enqueue_all_kinds(nodes: list[zhero.Node], count: int) -> tuple[Counter[str], dict[str, float]]:
    """Store at least `count` jobs. Return how often each key must be recorded, and the earliest times of some keys."""
    expected, due_s = Counter[str](), dict[str, float]()
    first, share = nodes[0], count // 20
    delay_s = 6 + count / 1_500

    def keys(kind: str, key_count: int, runs: int = 1) -> list[str]:
        new = [f"{kind} {number}" for number in range(key_count)]
        expected.update(dict.fromkeys(new, runs))
        return new

    async def each(calls: list[Callable[[], Any]]) -> None:
        for start in range(0, len(calls), 200):
            await asyncio.gather(*[call() for call in calls[start : start + 200]])

    async def put(task: Any, kind: str, key_count: int, runs: int = 1, **params: object) -> None:
        batch = [{"key": key, **params} for key in keys(kind, key_count, runs)]
        for number, start in enumerate(range(0, key_count, 250)):
            await nodes[number % 2].enqueue_many(task, batch[start : start + 250])

    async def put_flow(key: str) -> None:
        flow = zhero.Flow(key)
        flow.map(plain, flow.add(first_step, key))
        expected.update([f"{key} a", f"{key} b"])
        await flow.on(first).enqueue()

    for task in (*WAITING, paused):
        await first.pause(task)
    await put(plain, "ready", 7 * share, data=PAYLOAD)
    await put(limited, "limited", 2 * share)
    await put(unique, "unique", 2 * share)
    await put(once, "once", share)
    await put(ordered, "ordered", share // 5)
    await put(broadcast, "broadcast", share // 5, runs=2)
    await each([lambda key=key: first.enqueue(plain, {"key": key}, id=key) for key in keys("custom", 2 * share)])
    await each([lambda key=f"flow {number}": put_flow(key) for number in range(share // 2)])
    await put(resumed, "resumed", 4)
    await put(started_once, "started", 1, runs=0)
    await put(paused, "paused", 1, runs=0)
    await first.enqueue(failing, {"key": "dead", "password": SECRET}, id="dead")
    start_s = time.time()
    due_s.update({key: start_s + delay_s + number % 20 / 10 for number, key in enumerate(keys("delayed", 4 * share))})
    await each([lambda key=key: first.enqueue(plain, {"key": key}, run_at=1000 * due_s[key]) for key in due_s])
    due_s.update(dict.fromkeys(keys("retrying", share // 5, runs=0), time.time() + delay_s))
    await put(retrying, "retrying", share // 5, delay_s=delay_s)
    due_s["planned"] = time.time() + delay_s
    await first.plan("single", plain, {"key": "planned"}, frequency=timedelta(seconds=delay_s), times=1)
    expected["planned"] = 1
    await until(lambda: len(TRIAL.started) == share // 2 + share // 5 + 5)
    await first.pause(retrying)
    # The stored state is complete once every first step has been replaced by its two elements.
    async with asyncio.timeout(TIMEOUT_S):
        while (await first.all_jobs("first_step", limit=1)).total or not await first.failed_jobs():
            await asyncio.sleep(0.05)
    return +expected, due_s


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("cluster", 2_000),
        pytest.param("journals", 2_000, marks=pytest.mark.release),
        # Both nodes share one event loop, which must accept this many jobs before the first is due.
        pytest.param("cluster", 100_000, marks=[pytest.mark.release, pytest.mark.alone, pytest.mark.timeout(900)]),
    ],
)
async def test_each_job_runs_once_at_its_time_after_a_restore(source: str, count: int, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = await start_nodes(stack, "old")
        expected, due_s = await enqueue_all_kinds(nodes, count)
        stored = await nodes[0].all_jobs()
        if source == "cluster":
            print(await command("export", "jobs.jsonl"))
        else:  # The copy is what a crash of both nodes would leave.
            await until_history_exists(nodes[0])
            shutil.copytree("old", "crashed")
    if source == "journals":
        before = tree(tmp_path / "crashed")
        print(await command("export", "jobs.jsonl", "--data-dir", "crashed"))
        assert tree(tmp_path / "crashed") == before
    shutil.rmtree("old")
    assert stat.S_IMODE(os.stat("jobs.jsonl").st_mode) == 0o600
    TRIAL.is_restored, started_before = True, TRIAL.started.copy()
    assert not TRIAL.runs

    async with AsyncExitStack() as stack:
        node, _ = await start_nodes(stack, "new")
        output = await command("import", "jobs.jsonl", "--paused")
        print(output)
        assert "uploading: " in output
        assert "1 job may have run already" in output
        restored = await node.all_jobs()
        assert not TRIAL.runs
        # The next run of a schedule and the row of a dynamic schedule get new ids.
        kept = {job_id: job for job_id, job in stored.items() if job.name not in ("hourly", "runPlan")}
        assert len(kept) >= count
        assert kept.keys() <= restored.keys()
        assert all(
            (restored[key].params, restored[key].run_at) == (job.params, job.run_at) for key, job in kept.items()
        )
        for task in TASKS:
            if task is not paused:
                await node.resume(task)
        await until(lambda: len(TRIAL.runs) >= expected.total(), timeout_s=TIMEOUT_S)
        assert "already imported" in await command("import", "jobs.jsonl")
        assert Counter(key for key, _ in TRIAL.runs) == expected
        assert not [key for key, at_s in TRIAL.runs if at_s < due_s.get(key, 0) - 0.01]
        assert all(TRIAL.started[key] == runs for key, runs in started_before.items() if key.startswith("flow"))
        assert {job.name for job in (await node.all_jobs()).values()} == {"hourly", "paused", "started_once"}
        assert await node.retry("dead")
        await node.result("dead", TIMEOUT_S)
        assert TRIAL.runs[-1][0] == "dead"


async def test_node_and_client_export_and_import_with_the_same_due_times() -> None:
    async with zhero.Node(TASKS, cluster=CLUSTER) as node:
        job = await node.enqueue(plain, {"key": "later"}, run_in=3600)
        await node.plan("nightly", plain, {"key": "planned"}, cron="0 3 * * *")
        await node.pause(paused, {"key": "one"})
        run_at, plans = (await node.job(job.id)).run_at, await node.plans()
        exported = await node.export_jobs("jobs.jsonl")
    assert (exported.jobs, exported.schedules, exported.pauses) == (1, 2, 1)
    async with zhero.Node(TASKS, cluster=CLUSTER) as node, zhero.Client(CLUSTER) as client:
        assert (await client.import_jobs("jobs.jsonl")).added == exported
        assert (await node.job(job.id)).run_at == run_at
        assert [plan.next_at for plan in await node.plans()] == [plan.next_at for plan in plans]
        assert [pause.name for pause in (await node.status()).pauses] == ["paused"]
        assert (await node.import_jobs("jobs.jsonl")).is_repeated


async def test_damaged_file_is_reported_with_its_line_and_imports_nothing() -> None:
    async with zhero.Node(TASKS, cluster=CLUSTER) as node:
        await node.enqueue_many(plain.options(run_in=3600), [{"key": str(number)} for number in range(5)])
        await node.export_jobs("jobs.jsonl")
    Path("jobs.jsonl").write_bytes(b"".join(Path("jobs.jsonl").read_bytes().splitlines(keepends=True)[:5])[:-9])
    async with zhero.Node(TASKS, cluster=CLUSTER) as node:
        assert "jobs.jsonl, line 5: the line is truncated" in await command("import", "jobs.jsonl", code=1)
        assert not await node.all_jobs("plain")


@pytest.mark.release
async def test_journal_is_listed_without_a_node_and_without_sensitive_values() -> None:
    async with zhero.Node(TASKS, cluster=CLUSTER, data_dir="data") as node:
        await node.enqueue(failing, {"key": "later", "password": SECRET}, run_in=3600, id="later")
        await node.plan("nightly", plain, {"key": SECRET}, cron="0 3 * * *")
        await node.enqueue(failing, {"key": "dead", "password": SECRET}, id="dead")
        with pytest.raises(zhero.JobFailed):
            await node.result("dead", TIMEOUT_S)
        assert "a node is using the journal" in await command("jobs", "--data-dir", "data", code=1)
    jobs, failed = [await command(name, "--data-dir", "data", "--json") for name in ("jobs", "failed")]
    assert {job["id"] for job in json.loads(jobs)} == {"later", "nightly"}
    assert [job["id"] for job in json.loads(failed)] == ["dead"]
    assert SECRET not in jobs + failed + await command("jobs", "--data-dir", "data")
    assert json.loads(await command("jobs", "--data-dir", "data", "--json", "--text", SECRET)) == []
    assert "remove --join" in await command("jobs", "--data-dir", "data", "--join", "tcp://127.0.0.1:1", code=2)
    assert "did you mean 'failing'?" in await command("jobs", "failng", "--data-dir", "data")
