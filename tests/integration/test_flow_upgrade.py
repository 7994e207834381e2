"""Tests of workflows that zhero 0.2.0 has stored, and of workflows in a cluster that still has a 0.2.0 node."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.released import released_zhero

pytestmark = pytest.mark.anyio

TIMEOUT_S = 30.0
CLUSTER = "flow-upgrade"
TASKS = """
import zhero

SEEN = []
IS_RELEASED = not hasattr(zhero, "StepFailure")

@zhero.task
async def split(text):
    SEEN.append(text)
    return text.split()

@zhero.task
async def read(word):
    SEEN.append(word)
    if word == "broken" and IS_RELEASED:
        raise ValueError(word)
    return object() if word == "object" and IS_RELEASED else word.upper()

@zhero.task
async def store(value):
    SEEN.append(value)
    return value
"""
STORING_PROGRAM = """
import asyncio, os, sys
import zhero
from upgraded_tasks import SEEN, read, split, store

async def main():
    async with zhero.Node([split, read, store], cluster="flow-upgrade", data_dir="journal") as node:
        await node.pause("store")
        for name, text in (("running", "a b"), ("failed", "c broken"), ("mapped", "d object")):
            flow = zhero.Flow(name, id=name)
            words = flow.map(read, flow.add(split, text))
            flow.add(store, flow.add(store, words))
            await flow.enqueue()
        flow = zhero.Flow("single", id="single")
        flow.add(store, flow.add(read, "object"))
        await flow.enqueue()
        flow = zhero.Flow("unused", id="unused")
        flow.add(read, "object").then(flow.add(store, "kept"))
        flow.add(store, "cleanup", run_on="ended")
        await flow.enqueue()
        while not await node.failed_jobs("runFlow"):
            await asyncio.sleep(0.02)
        while sum(job.state == "ready" for job in (await node.all_jobs("store")).values()) < 5:
            await asyncio.sleep(0.02)
        await split.options(run_in=3600).enqueue("a write to the same log, which is acknowledged when it is on disk")
        if sys.argv[1] == "killed":
            os._exit(0)

asyncio.run(main())
"""
SERVING_PROGRAM = """
import sys
import zhero
from upgraded_tasks import read, split, store

tasks, workers = [split, read, store], int(sys.argv[1])
node = zhero.Node(tasks, cluster="flow-upgrade", name="old", profile="fast", data_dir="none", workers=workers)
node.start()
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def released(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return the environment of a process that runs zhero 0.2.0 in the test's folder."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "upgraded_tasks.py").write_text(TASKS)
    return {**os.environ, **released_zhero(tmp_path / "released", "0.2.0")}


@pytest.fixture
def app(released: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[Any]:
    """Import the tasks into this process."""
    monkeypatch.syspath_prepend(tmp_path)
    yield __import__("upgraded_tasks")
    del sys.modules["upgraded_tasks"]


@contextmanager
def released_node(env: dict[str, str], workers: int) -> Generator[None]:
    command = [sys.executable, "-c", SERVING_PROGRAM, str(workers)]
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == "ready\n"
            yield
        finally:
            child.kill()


async def wait_for_members(node: zhero.Node, count: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while sum(member.standing == "alive" for member in node.members()) != count:
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("ending", ["stopped", "killed"])
async def test_workflows_in_a_released_journal_continue(released: dict[str, str], app: Any, ending: str) -> None:
    subprocess.run([sys.executable, "-c", STORING_PROGRAM, ending], env=released, check=True, timeout=TIMEOUT_S)
    async with zhero.Node([app.split, app.read, app.store], cluster=CLUSTER, data_dir="journal") as node:
        await node.resume("store")
        assert await node.result("running", TIMEOUT_S) == ["A", "B"]
        assert await node.result("unused", TIMEOUT_S) == "kept"
        for name, reason in (("failed", "broken"), ("mapped", "Unusable"), ("single", "Unusable")):
            with pytest.raises(zhero.JobFailed, match=f"read .* failed: .*{reason}"):
                await node.result(name, TIMEOUT_S)
        assert sorted(app.SEEN, key=str) == [["A", "B"], ["A", "B"], "cleanup", "kept"]
        for name, result in (("failed", ["C", "BROKEN"]), ("mapped", ["D", "OBJECT"]), ("single", "OBJECT")):
            assert await node.retry(name)
            assert await node.result(name, TIMEOUT_S) == result
        assert not await node.failed_jobs()


async def test_released_node_takes_over_a_workflow(released: dict[str, str], app: Any) -> None:
    tasks = [app.split, app.read, app.store]
    async with zhero.Node(tasks, cluster=CLUSTER, profile="fast", data_dir="none") as node:
        await node.pause("store")
        flow = zhero.Flow("handed on", id="handed-on").on(node)
        flow.add(app.store, flow.add(app.store, flow.map(app.read, flow.add(app.split, "a b"))))
        await flow.enqueue()
        with released_node(released, workers=2):
            await wait_for_members(node, 2)
            await node.aclose()
            async with zhero.Client(cluster=CLUSTER) as client:
                states = sorted(job.state for job in (await client.all_jobs()).values())
                assert states == ["ready", "waiting", "waiting"]
                await client.resume("store")
                assert await client.result("handed-on", TIMEOUT_S) == ["A", "B"]


async def test_options_that_a_released_node_would_ignore_are_refused(released: dict[str, str], app: Any) -> None:
    flow = zhero.Flow("payment")
    flow.add(app.store, "charge")
    flow.add(app.store, "refund", run_on="failed")
    refusal = r'run_on="failed" needs zhero 0\.3 on every node, but old runs an earlier release'
    with released_node(released, workers=0):
        async with zhero.Client(cluster=CLUSTER) as client:
            with pytest.raises(zhero.ParamsInvalid, match=refusal):
                await flow.on(client).enqueue()
        async with zhero.Node([app.store], cluster=CLUSTER, profile="fast", data_dir="none") as node:
            await wait_for_members(node, 2)
            with pytest.raises(zhero.ParamsInvalid, match=refusal):
                await flow.on(node).enqueue()
            assert not await node.all_jobs()
