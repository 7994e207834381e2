"""How many child processes a node starts."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until
from zhero._runtime.executor.children import growth, pool

pytestmark = [
    pytest.mark.slow,
    pytest.mark.anyio,
    pytest.mark.skipif(sys.platform != "linux", reason="children are forked on Linux"),
]


@zhero.task(executor="process")
def compute(number: int) -> tuple[int, int]:
    return os.getpid(), number


@zhero.task(executor="process")
def sleep() -> int:
    time.sleep(0.02)
    return os.getpid()


@zhero.task(executor="process")
def spin(own: str, until_exists: str) -> None:
    Path(own).touch()
    while not os.path.exists(until_exists):
        pass


@zhero.task(executor="process")
def crash_on(number: int, fatal: int) -> int:
    if number == fatal:
        os._exit(3)
    return number


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[zhero.Node]:
    """A node with four slots on a machine with one core."""
    monkeypatch.setattr(growth, "core_count", lambda: 1)
    async with zhero.Node([compute, sleep, spin, crash_on], data_dir="none", workers=4, drain_timeout=0) as node:
        yield node


@pytest.fixture
def no_job_is_long(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (growth, pool):
        monkeypatch.setattr(module, "BRIEF_S", 1000.0)


@pytest.mark.release
@pytest.mark.usefixtures("no_job_is_long")
async def test_brief_cpu_bound_jobs_share_one_child_per_core(node: zhero.Node) -> None:
    jobs = await compute.enqueue_many([{"number": number} for number in range(50)])
    pids, numbers = zip(*[await job.result(PATIENCE_S) for job in jobs], strict=True)
    assert (len(set(pids)), list(numbers)) == (1, list(range(50)))


@pytest.mark.release
@pytest.mark.usefixtures("no_job_is_long")
async def test_jobs_that_block_get_a_child_each(node: zhero.Node) -> None:
    jobs = await sleep.enqueue_many([{}] * 20)
    assert len({await job.result(PATIENCE_S) for job in jobs}) > 1


@pytest.mark.release
async def test_long_jobs_run_in_all_slots_at_once(node: zhero.Node, tmp_path: Path) -> None:
    files = [str(tmp_path / str(number)) for number in range(4)]
    jobs = await spin.enqueue_many([{"own": file, "until_exists": files[-1]} for file in files])
    await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs])


@pytest.mark.release
@pytest.mark.usefixtures("no_job_is_long")
async def test_job_that_is_cancelled_while_it_waits_for_a_child_does_not_run(node: zhero.Node, tmp_path: Path) -> None:
    go = tmp_path / "go"
    first, second, third = await spin.enqueue_many(
        [{"own": str(tmp_path / name), "until_exists": str(go)} for name in ("first", "second", "third")]
    )
    await until((tmp_path / "first").exists)
    assert await second.cancel()
    go.touch()
    await asyncio.gather(first.result(PATIENCE_S), third.result(PATIENCE_S))
    assert not (tmp_path / "second").exists()


@pytest.mark.usefixtures("no_job_is_long")
async def test_crash_fails_only_its_own_job_and_not_those_that_wait_for_the_child(node: zhero.Node) -> None:
    jobs = await crash_on.enqueue_many([{"number": number, "fatal": 2} for number in range(6)])
    results = await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs], return_exceptions=True)
    assert isinstance(results.pop(2), zhero.JobCrashed)
    assert results == [0, 1, 3, 4, 5]
