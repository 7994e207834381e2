"""The time that a job in a child process gets while its node is stopping."""

import asyncio
import importlib
import os
import sys

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until
from zhero._model.schema.requests import DURATION_BUCKETS_MS

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="child processes are POSIX only")]

JOBS = """
import os, pathlib, threading, time, zhero
from zhero._system.os.forks import CAN_FORK
HERE = pathlib.Path(__file__).parent
def wait_for(name):
    while not (HERE / name).exists():
        time.sleep(0.01)
if os.getpid() != {node}:
    threading.Thread(target=time.sleep, args=[1000], daemon=True).start()  # so that each child imports this file
    if os.getppid() != {node} or not CAN_FORK:  # not in the fork server
        (HERE / "importing").touch()
        wait_for("proceed")
def record():
    with open(HERE / "runs", "a") as file:
        file.write("x")
    wait_for("finish")
    (HERE / "finished").touch()
@zhero.task(executor="process", grace=600)
def long_grace(): record()
@zhero.task(executor="process", grace=0)
def no_grace(): record()
"""


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    """A module whose import in a child blocks until the file "proceed" exists. Its jobs end when "finish" exists."""
    (tmp_path / "draining_jobs.py").write_text(JOBS.format(node=os.getpid()))
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    yield importlib.import_module("draining_jobs")
    del sys.modules["draining_jobs"]


def run(scenario):
    asyncio.run(asyncio.wait_for(scenario, 2 * PATIENCE_S))


async def begin_drain(node, drain_s):
    """Begin to stop a node that has a journal, and return the asyncio task that ends when it has stopped."""
    stopped = asyncio.create_task(node.aclose(drain_s))
    await until(lambda: node._driver._executor.runner.processes._drain_deadline < float("inf"))
    return stopped


async def advance_loop_clock(seconds):
    """Move the clock of the event loop forward, and let the timers that are now due take effect."""
    loop = asyncio.get_running_loop()
    now = loop.time
    loop.time = lambda: now() + seconds
    await asyncio.sleep(0.2)


@pytest.mark.release
@pytest.mark.parametrize("has_journal", [True, False])
def test_wait_for_the_child_does_not_use_up_the_time_of_the_job(jobs, tmp_path, has_journal):
    async def scenario():
        async with zhero.Node([jobs], data_dir=tmp_path / "data" if has_journal else "none") as node:
            await jobs.long_grace.enqueue()
            await until((tmp_path / "importing").exists)
            stopped = await begin_drain(node, 200)
            # Counted from now, the job has 100 s. It begins after 70 s, and gets half of the other 130 s.
            await advance_loop_clock(70)
            (tmp_path / "proceed").touch()
            await until((tmp_path / "runs").exists)
            await advance_loop_clock(30)
            (tmp_path / "finish").touch()
            await until((tmp_path / "finished").exists)
            assert await stopped == 0
        assert (tmp_path / "runs").read_text() == "x"

    asyncio.run(scenario())


def test_job_does_not_begin_if_its_child_is_ready_only_in_the_second_half_of_the_drain(jobs, tmp_path):
    async def scenario():
        async with zhero.Node([jobs], data_dir=tmp_path / "data") as node:
            job = await jobs.no_grace.enqueue()
            await until((tmp_path / "importing").exists)
            stopped = await begin_drain(node, 3)
            await asyncio.sleep(1.6)
            (tmp_path / "proceed").touch()
            assert await stopped == 0
        assert not (tmp_path / "runs").exists()
        (tmp_path / "finish").touch()
        async with zhero.Node([jobs], data_dir=tmp_path / "data") as node:
            await node.result(job.id)
        assert (tmp_path / "runs").read_text() == "x"

    run(scenario())


@pytest.mark.release
@pytest.mark.parametrize(("task", "starts"), [("long_grace", False), ("no_grace", True)])
def test_grace_does_not_count_as_time_in_which_the_job_can_finish(jobs, tmp_path, task, starts):
    async def scenario():
        async with zhero.Node([jobs], data_dir=tmp_path / "data") as node:
            await getattr(jobs, task).enqueue()
            await until((tmp_path / "importing").exists)
            # One run has taken 40 s.
            node._driver._executor.runner.run_times[task] = [40.0, 1] + [0] * len(DURATION_BUCKETS_MS)
            stopped = await begin_drain(node, 100)
            (tmp_path / "finish").touch()
            (tmp_path / "proceed").touch()
            assert await stopped == 0
        assert (tmp_path / "runs").exists() is starts

    run(scenario())
