"""Jobs whose child process is not ready yet: timeouts, expiry, a shutdown, and children that die."""

from __future__ import annotations

import asyncio
import importlib
import os
import signal
import sys
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until
from zhero._runtime.executor.children import pool

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="child processes are POSIX only")]

JOBS = """
import os, pathlib, threading, time, zhero
from zhero._system.os.forks import CAN_FORK
HERE = pathlib.Path(__file__).parent
if os.getpid() != {node}:
    threading.Thread(target=time.sleep, args=[1000], daemon=True).start()  # so that each child imports this file
    if os.getppid() != {node} or not CAN_FORK:  # not in the fork server
        (HERE / "importing").touch()
        while not (HERE / "proceed").exists():
            time.sleep(0.01)
        if (HERE / "crash").exists():
            os._exit(3)
def record():
    with open(HERE / "runs", "a") as file:
        file.write("x")
    return os.getpid()
@zhero.task(executor="process", timeout=1, jobs_per_child=50)
def quick(): return record()
@zhero.task(executor="process", delivery="at_most_once", jobs_per_child=50)
def once(): return record()
"""


@pytest.fixture
def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A module whose import in a child process blocks until the file "proceed" exists."""
    (tmp_path / "slow_jobs.py").write_text(JOBS.format(node=os.getpid()))
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    yield importlib.import_module("slow_jobs")
    del sys.modules["slow_jobs"]


def run(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(scenario, 2 * PATIENCE_S))


@pytest.mark.release
def test_import_counts_towards_expiry_but_not_towards_the_timeout(jobs: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with zhero.Node([jobs], data_dir="none", workers=2):
            job, expiring = await jobs.quick.enqueue(), await jobs.quick.options(expires=1).enqueue()
            await until((tmp_path / "importing").exists)
            await asyncio.sleep(1.1)  # longer than the timeout and the expiry
            (tmp_path / "proceed").touch()
            await job.result()
            with pytest.raises(zhero.JobExpired):
                await expiring.result()
            assert (tmp_path / "runs").read_text() == "x"
            for later in [await jobs.quick.enqueue() for _ in range(2)]:
                await later.result()

    run(scenario())


@pytest.mark.release
def test_import_that_never_ends_fails_the_job(jobs: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "START_TIMEOUT_S", 0.2)

    async def scenario() -> None:
        async with zhero.Node([jobs], data_dir="none"):
            with pytest.raises(zhero.JobFailed, match=r"did not finish importing \S+slow_jobs\.py"):
                await (await jobs.quick.enqueue()).result()

    run(scenario())


@pytest.mark.release
def test_job_is_not_started_if_the_node_stops_during_the_import(jobs: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with zhero.Node([jobs], data_dir=tmp_path / "data", drain_timeout=0.2):
            once, expiring = await jobs.once.enqueue(), await jobs.quick.options(expires=3).enqueue()
            deadline = asyncio.create_task(asyncio.sleep(3))
            await until((tmp_path / "importing").exists)
        (tmp_path / "proceed").touch()
        await deadline
        assert not (tmp_path / "runs").exists()
        async with zhero.Node([jobs], data_dir=tmp_path / "data") as node:
            await node.result(once.id)
            with pytest.raises(zhero.JobExpired):
                await node.result(expiring.id)
        assert (tmp_path / "runs").read_text() == "x"

    run(scenario())


@pytest.mark.release
def test_job_that_is_cancelled_during_the_import_never_runs(jobs: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with zhero.Node([jobs], data_dir="none", workers=1):
            job = await jobs.once.enqueue()
            await until((tmp_path / "importing").exists)
            assert await job.cancel()
            with pytest.raises(zhero.JobCancelled):
                await job.result()
            (tmp_path / "proceed").touch()
            await (await jobs.once.enqueue()).result()
        assert (tmp_path / "runs").read_text() == "x"

    run(scenario())


def test_dead_idle_child_is_replaced_but_a_crashing_import_fails_the_job(jobs: Any, tmp_path: Path) -> None:
    (tmp_path / "proceed").touch()

    async def scenario() -> None:
        async with zhero.Node([jobs], data_dir="none", workers=1):
            for _ in range(3):
                os.kill(await (await jobs.once.enqueue()).result(), signal.SIGKILL)
            (tmp_path / "crash").touch()
            with pytest.raises(zhero.JobCrashed, match="exit code 3"):
                await (await jobs.once.enqueue()).result()
        assert (tmp_path / "runs").read_text() == "xxx"

    run(scenario())
