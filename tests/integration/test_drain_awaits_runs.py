"""With the default `drain_timeout`, a stopping node waits for the runs that cannot restart."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until

pytestmark = pytest.mark.anyio

NOTICE = "waiting for jobs that cannot restart jobs=1"


def work(folder: str) -> str:
    with open(Path(folder, "starts"), "a") as file:
        file.write("x")
    while not Path(folder, "finish").exists():
        time.sleep(0.01)
    return "done"


@zhero.task(delivery="at_most_once")
async def once(folder: str) -> str:
    return await asyncio.to_thread(work, folder)


@zhero.task(interruptible=False, executor="process")
def in_child(folder: str) -> str:
    return work(folder)


@zhero.task
async def restartable(folder: str) -> None:
    with open(Path(folder, "restartable"), "a") as file:
        file.write("x")
    while not Path(folder, "finish").exists():
        await asyncio.sleep(0.01)


@zhero.task(delivery="at_most_once")
async def waits_for_another(folder: str) -> None:
    job = await once.options(run_in="1h").enqueue(folder)
    Path(folder, "starts").touch()
    await job.result()


def with_short_default(node: zhero.Node) -> zhero.Node:
    node.settings = replace(node.settings, drain_timeout=0.1)
    return node


@pytest.fixture
def folder(tmp_path: Path) -> Any:
    yield tmp_path
    (tmp_path / "finish").touch()


@pytest.mark.parametrize("task", [once, pytest.param(in_child, marks=pytest.mark.slow)], ids=["once", "in child"])
async def test_deploy_waits_for_a_run_and_moves_the_others(
    folder: Path, caplog: pytest.LogCaptureFixture, task: Any
) -> None:
    async with with_short_default(zhero.Node([task, restartable], name="old")) as old:
        job, _ = await task.enqueue(str(folder)), await restartable.enqueue(str(folder))
        await until(lambda: (folder / "starts").exists() and (folder / "restartable").exists())
        async with zhero.Node([task, restartable], name="new") as new:
            await until(lambda: has_two_members(old))
            stopped = asyncio.ensure_future(old.aclose())
            await until(lambda: (folder / "restartable").read_text() == "xx")
            assert NOTICE in caplog.text
            again = asyncio.ensure_future(old.aclose())  # Only an explicit time limit ends the wait.
            await new.status()
            (folder / "finish").touch()
            assert (await stopped, await again) == (0, 0)
            assert await new.result(job.id) == "done"
    assert (folder / "starts").read_text() == "x"


async def has_two_members(node: zhero.Node) -> bool:
    return len((await node.status()).members) == 2


@pytest.mark.parametrize("limit", variants(["setting", "argument", "second request"], in_ci=["setting"]))
async def test_explicit_time_limit_ends_the_run(folder: Path, caplog: pytest.LogCaptureFixture, limit: str) -> None:
    data_dir = folder / "data"
    node = zhero.Node([once], data_dir=data_dir, drain_timeout=0.1 if limit == "setting" else None)
    async with with_short_default(node):
        job = await once.enqueue(str(folder))
        await until((folder / "starts").exists)
        stopped = asyncio.ensure_future(node.aclose(0.1 if limit == "argument" else None))
        if limit == "second request":
            await until(lambda: NOTICE in caplog.text)
            await node.aclose(0)
        await stopped
    (folder / "finish").touch()
    async with zhero.Node([once], data_dir=data_dir) as node:
        with pytest.raises(zhero.JobLost):
            await node.result(job.id)


async def test_last_node_starts_no_further_job_while_it_waits(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with with_short_default(zhero.Node([once], workers=1, data_dir=folder / "data")) as node:
        await once.enqueue_many([{"folder": str(folder)}] * 2)
        await until((folder / "starts").exists)
        stopped = asyncio.ensure_future(node.aclose())
        await until(lambda: NOTICE in caplog.text)
        (folder / "finish").touch()
        assert await stopped == 0
    assert (folder / "starts").read_text() == "x"


async def test_run_that_waits_for_a_job_without_a_worker_does_not_block_the_stop(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zhero._core.draining.draining.AFTER_RUNS_MS", 100)
    async with with_short_default(zhero.Node([once, waits_for_another], data_dir=folder / "data")) as node:
        await waits_for_another.enqueue(str(folder))
        await until((folder / "starts").exists)
    assert node.state == "closed"
