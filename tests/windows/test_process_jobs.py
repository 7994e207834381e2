"""Jobs in child processes that are fresh interpreters, as on macOS and Windows."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until_sync
from tests.windows import process_tasks as tasks
from tests.windows.consoles import ROOT, console, is_gone, running
from zhero._system.os import forks, processes

pytestmark = pytest.mark.release

TASKS = [task for task in vars(tasks).values() if isinstance(task, zhero.Task)]

KILLED_NODE = """
import os, time, zhero
from tests.windows import process_tasks as tasks
from zhero._system.os import forks

forks.CAN_FORK = False
zhero.Node([tasks.is_stuck]).start()
tasks.is_stuck.enqueue_sync()
time.sleep(1000)
"""

IN_ENVIRONMENT = """
import sys, zhero
from tests.windows import consoles, process_tasks as tasks

with consoles.running(zhero.Node([tasks.prefix])):
    assert tasks.prefix.enqueue_sync().result_sync() == sys.prefix != sys.base_prefix
"""


@pytest.fixture(autouse=True)
def without_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "CAN_FORK", False)


@pytest.fixture
def node() -> Iterator[zhero.Node]:
    with running(zhero.Node(TASKS, queues={"default": 1})) as node:
        yield node


def published_id(name: str) -> int:
    until_sync(Path(name).exists)
    return int(Path(name).read_text())


def test_child_returns_large_results_and_ends_with_its_node(node: zhero.Node) -> None:
    data = bytes(range(256)) * 2_000
    child, returned = tasks.echo.enqueue_sync(data).result_sync(PATIENCE_S)
    assert returned == data
    assert tasks.echo.enqueue_sync(b"").result_sync(PATIENCE_S)[0] == child != os.getpid()
    node.stop()
    assert is_gone(child)


def test_node_on_the_default_event_loop_runs_process_jobs() -> None:
    async def scenario() -> bytes:
        async with zhero.Node([tasks.echo]):
            return (await (await tasks.echo.enqueue(b"hello")).result(PATIENCE_S))[1]

    assert asyncio.run(scenario()) == b"hello"


def test_child_runs_in_the_virtual_environment_of_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "copy2", shutil.copyfile)  # Wine lacks the function behind `copy2`.
    venv.create("environment", symlinks=sys.platform != "win32")
    python = Path("environment", "Scripts/python.exe" if sys.platform == "win32" else "bin/python").absolute()
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(ROOT), *sys.path]))
    subprocess.run([python, "-c", IN_ENVIRONMENT], stdin=subprocess.DEVNULL, timeout=2 * PATIENCE_S, check=True)


def test_crash_fails_one_job_and_ends_its_subprocesses(node: zhero.Node) -> None:
    with pytest.raises(zhero.JobCrashed, match="exit code 7"):
        tasks.exits.enqueue_sync().result_sync(PATIENCE_S)
    until_sync(lambda: is_gone(published_id("subprocess")))
    assert tasks.echo.enqueue_sync(b"next").result_sync(PATIENCE_S)[1] == b"next"


@pytest.mark.parametrize("how", ["sleeping", "computing", "waiting"])
def test_timeout_runs_the_finally_block(node: zhero.Node, how: str) -> None:
    with pytest.raises(zhero.JobTimedOut):
        tasks.times_out.enqueue_sync(how).result_sync(PATIENCE_S)
    assert Path("cleaned").exists()


def test_cancellation_reaches_a_coroutine(node: zhero.Node) -> None:
    job = tasks.awaits.enqueue_sync()
    until_sync(Path("began").exists)
    node.cancel_sync(job.id)
    assert job.result_sync(PATIENCE_S) == "cancelled"


def test_stuck_job_is_killed_with_its_subprocesses(node: zhero.Node) -> None:
    job = tasks.is_stuck.enqueue_sync()
    pids = published_id("child"), published_id("subprocess")
    node.cancel_sync(job.id)
    until_sync(lambda: all(map(is_gone, pids)))


def test_stuck_child_ends_when_its_node_is_killed() -> None:
    with console("-c", KILLED_NODE) as program:
        pids = published_id("child"), published_id("subprocess")
        assert not any(map(is_gone, pids))
        program.process.kill()
        until_sync(lambda: all(map(is_gone, pids)))


def test_child_is_replaced_above_its_memory_limit(node: zhero.Node) -> None:
    first, second, third = (tasks.leaks.enqueue_sync(size).result_sync(PATIENCE_S) for size in (0, 200, 0))
    assert first == second != third


def test_suspended_job_does_not_repeat_its_step(node: zhero.Node) -> None:
    job = tasks.order.enqueue_sync()
    until_sync(lambda: node.job_sync(job.id).stage == "suspended")
    tasks.approval.send_sync(job.id, "yes")
    assert job.result_sync(PATIENCE_S) == "yes"
    assert Path("reservations").read_text() == "+"


def test_process_exists_until_it_has_exited() -> None:
    with subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE) as process:
        assert processes.exists(process.pid) is True
    assert processes.exists(process.pid) is False
    assert processes.exists(2**64 + os.getpid()) is False
