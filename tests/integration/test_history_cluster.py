"""Tests of the job history across nodes, deploys, kills and releases."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import zhero

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

TIMEOUT_S = 30
OTHER_NODE = """
import asyncio, sys
import zhero

@zhero.task(name="resize")
async def resize(number):
    if number < 0:
        print("running", flush=True)
        await asyncio.Event().wait()

zhero.Node([resize], cluster="history", name="other", data_dir=sys.argv[1]).start()
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "pyproject.toml").touch()
    monkeypatch.chdir(tmp_path)


@zhero.task(result_ttl=3600)
async def resize(number: int) -> None: ...


@zhero.task
async def flaky() -> None:
    if zhero.current().attempt == 1:
        raise RuntimeError("not here")


@zhero.task(scope="all")
async def clear_cache() -> str:
    return str(zhero.current().node.name)


def make_node(name: str, **settings: Any) -> zhero.Node:
    return zhero.Node([resize, flaky, clear_cache], cluster="history", name=name, **settings)


async def wait_for_members(node: zhero.Node, count: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while sum(bool(member.tasks) and member.standing == "alive" for member in node.members()) != count:
            await asyncio.sleep(0.01)


async def run_jobs(node: zhero.Node, count: int) -> set[str]:
    jobs = await node.enqueue_many(resize, [{"number": number} for number in range(count)])
    await asyncio.gather(*[job.result(TIMEOUT_S) for job in jobs])
    return {job.id for job in jobs}


async def assert_history(hub: zhero.Node | zhero.Client, ids: set[str]) -> None:
    """Check that exactly these jobs are listed and counted, each of them once."""
    listed: list[str] = []
    after = None
    while True:
        page = await hub.history(limit=400, after=after)
        assert not page.silent
        listed += [view.id for view in page]
        if (after := page.more) is None:
            break
    assert sorted(listed) == sorted(ids)
    assert sum(point.succeeded for point in (await hub.timeline()).total) == len(ids)


@asynccontextmanager
async def other_process(data_dir: str) -> AsyncGenerator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", OTHER_NODE, data_dir]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert await asyncio.to_thread(process.stdout.readline) == "ready\n"
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(
    "storage",
    [
        "shared",
        pytest.param("own", marks=pytest.mark.release),
        pytest.param("pod", marks=pytest.mark.release),
        pytest.param("none", marks=pytest.mark.release),
    ],
)
async def test_history_and_counters_survive_rolling_restarts(storage: str) -> None:
    def settings(name: str) -> dict[str, Any]:
        data_dir = {"shared": "auto", "none": "none"}.get(storage, name)
        return {"data_dir": data_dir, **({"durable_disk": False} if storage == "pod" else {})}

    old = await make_node("a", **settings("a")).__aenter__()
    try:
        ids = await run_jobs(old, 600)
        for name in "bc":
            new = await make_node(name, **settings(name)).__aenter__()
            old, leaving = new, old
            try:
                await wait_for_members(new, 2)
                await wait_for_members(leaving, 2)
                ids |= await run_jobs(new, 20)
                await assert_history(new, ids)
            finally:
                await leaving.aclose()
        await wait_for_members(old, 1)
        async with zhero.Client(cluster="history") as client:
            await assert_history(client, ids)
            assert (await client.stats()).tasks["resize"]["succeeded"] == len(ids)
            assert [deploy.nodes for deploy in (await client.timeline()).deploys] == [("a", "b", "c")]
    finally:
        await old.aclose()


@pytest.mark.release
async def test_fewer_workers_find_the_whole_history_after_a_full_restart() -> None:
    async with make_node("a", data_dir="auto") as first, make_node("b", data_dir="auto") as second:
        await wait_for_members(first, 2)
        ids = await run_jobs(first, 20) | await run_jobs(second, 20)
    async with make_node("c", data_dir="auto") as node:
        await assert_history(node, ids)
    (file,) = Path().rglob("history.sqlite")
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.release
async def test_workers_of_a_pod_that_stop_together_hand_over_their_file_once(monkeypatch: pytest.MonkeyPatch) -> None:
    pod = [make_node(name, data_dir="auto", durable_disk=False) for name in "ab"]
    async with make_node("c", data_dir="other-pod", durable_disk=False, workers=0) as staying, pod[0], pod[1]:
        for node in (staying, *pod):
            await wait_for_members(node, 3)
        ids = await run_jobs(pod[0], 500) | await run_jobs(pod[1], 500)
        await asyncio.gather(*[node.aclose() for node in pod])
        await wait_for_members(staying, 1)
        await assert_history(staying, ids)


async def test_attempts_on_several_nodes_are_merged() -> None:
    async with make_node("a", data_dir="a") as first, make_node("b", data_dir="b") as second:
        await wait_for_members(first, 2)
        second.set_tasks([resize])
        async with asyncio.timeout(TIMEOUT_S):
            while any("flaky" in member.tasks for member in first.members() if member.name == "b"):
                await asyncio.sleep(0.01)
        job = await first.enqueue(flaky)
        with pytest.raises(zhero.JobFailed):
            await job.result(TIMEOUT_S)
        second.set_tasks([flaky])
        first.set_tasks([resize])
        await first.retry(job.id)
        await job.result(TIMEOUT_S)
        assert [(item.node, item.status) for item in (await job.view()).attempts] == [
            ("a", "failed"),
            ("b", "succeeded"),
        ]


@pytest.mark.release
async def test_broadcast_lists_one_job_for_each_member() -> None:
    async with make_node("a", data_dir="a") as first, make_node("b", data_dir="b"):
        await wait_for_members(first, 2)
        job = await first.enqueue(clear_cache)
        await job.result(TIMEOUT_S)
        assert sorted((view.node, view.result) for view in await first.history(parent=job.id)) == [
            ("a", "a"),
            ("b", "b"),
        ]
        assert (await job.view()).state == "succeeded"
        assert (await first.timeline()).summary["clear_cache"].succeeded == 2


@pytest.mark.release
async def test_frozen_member_is_named_and_its_file_outlives_its_kill() -> None:
    async with other_process("auto") as process, make_node("a", data_dir="auto", workers=0) as node:
        await wait_for_members(node, 2)
        ids = await run_jobs(node, 5)
        await assert_history(node, ids)
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)  # The signal takes effect a moment later.
        page = await node.history()
        assert (len(page), page.silent) == (5, ("other",))
        process.kill()
        await wait_for_members(node, 1)
        assert {view.id for view in await node.history()} == ids


@pytest.mark.release
async def test_job_is_found_by_an_error_in_the_file_of_another_node() -> None:
    @zhero.task(name="moved", retries=20, backoff=0.001)
    async def failing() -> None:
        await zhero.current().node.pause("moved")
        raise ConnectionError("no route")

    @zhero.task(name="moved", retries=20, backoff=0.001)
    async def working() -> None: ...

    async with zhero.Node([failing], cluster="history", name="a", data_dir="a") as first:
        job = await first.enqueue("moved")
        async with asyncio.timeout(TIMEOUT_S):
            while not await first.failure_groups(attempts=True):
                await asyncio.sleep(0.01)
    async with (
        zhero.Node([resize], cluster="history", name="a", data_dir="a") as first,
        zhero.Node([working], cluster="history", name="b", data_dir="b"),
    ):
        await wait_for_members(first, 2)
        await first.resume("moved")
        await first.result(job.id, TIMEOUT_S)
        assert [(view.id, view.node) for view in await first.history(text="no route")] == [(job.id, "b")]
        assert not await first.history(text="no such error")


@pytest.mark.release
@pytest.mark.parametrize("command", [["history"], ["search", "resize"]])
async def test_command_names_the_missing_history_of_a_dead_member(command: list[str]) -> None:
    async def notices() -> str:
        arguments = [sys.executable, "-m", "zhero", *command, "--cluster", "history"]
        return (await asyncio.to_thread(subprocess.run, arguments, capture_output=True, text=True, check=True)).stderr

    async with make_node("a", data_dir="a") as node, other_process("own") as process:
        await wait_for_members(node, 2)
        assert "is missing" not in await notices()
        process.kill()
        async with asyncio.timeout(TIMEOUT_S):
            while not (await node.status()).deaths:
                await asyncio.sleep(0.05)
        assert "the history of other is missing" in await notices()
