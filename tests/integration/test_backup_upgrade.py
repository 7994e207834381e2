"""Tests of export and import with the journals and the nodes of zhero 0.2.0."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.backups import CLUSTER, TIMEOUT_S, command, tree
from tests.support.released import released_zhero
from tests.support.waiting import until
from zhero.core.schema.exports import BeginExport, FindRestore
from zhero.core.schema.ids import JobId
from zhero.core.schema.requests import Refused

pytestmark = pytest.mark.anyio

TASKS = """
import zhero

SEEN = []

@zhero.task
async def split(text):
    SEEN.append(text)
    return text.split()

@zhero.task
async def store(value):
    SEEN.append(value)
"""
STORING_PROGRAM = """
import asyncio, os
import zhero
from stored_tasks import SEEN, split, store

async def main():
    a, b = [zhero.Node([split, store], cluster="backup", data_dir=f"old/{name}") for name in "ab"]
    async with a, b:
        while len(a.members()) < 2 or len(b.members()) < 2:
            await asyncio.sleep(0.02)
        await (await b.enqueue(store, {"value": "finished"})).result()
        await a.pause("store")
        flow = zhero.Flow("words", id="words")
        flow.map(store, flow.add(split, "x y"))
        await flow.on(a).enqueue()
        await a.plan("nightly", store, {"value": "planned"}, cron="0 3 1 1 *")
        while len(await a.all_jobs("split")) or len(await a.all_jobs("store")) < 3:
            await asyncio.sleep(0.02)
        for name, node in (("a", a), ("b", b)):
            await node.enqueue(store, {"value": f"ready {name}"})
            await node.enqueue(store, {"value": f"delayed {name}"}, run_in=1)
        os._exit(0)

asyncio.run(main())
"""
SERVING_PROGRAM = """
import sys
import zhero

zhero.Node([], cluster="backup", name="old", data_dir="none").start()
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def released(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return the environment of a process that runs zhero 0.2.0 in the test's folder."""
    monkeypatch.chdir(tmp_path)
    return {**os.environ, **released_zhero(tmp_path / "released", "0.2.0")}


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[Any]:
    (tmp_path / "stored_tasks.py").write_text(TASKS)
    monkeypatch.syspath_prepend(tmp_path)
    yield __import__("stored_tasks")
    del sys.modules["stored_tasks"]


async def test_journals_of_a_killed_released_cluster_are_exported(released: dict[str, str], app: Any) -> None:
    subprocess.run([sys.executable, "-c", STORING_PROGRAM], env=released, check=True, timeout=TIMEOUT_S)
    before = tree(Path("old"))
    assert "1 schedule and 1 pause" in await command("export", "jobs.jsonl", "--data-dir", "old")
    assert tree(Path("old")) == before
    async with zhero.Node([app.split, app.store], cluster=CLUSTER) as node:
        await node.import_jobs("jobs.jsonl")
        assert [plan.name for plan in await node.plans()] == ["nightly"]
        assert not app.SEEN
        await node.resume("store")
        await node.result("words", TIMEOUT_S)
        await until(lambda: len(app.SEEN) >= 6)
        assert not await node.all_jobs("store")
    assert Counter(app.SEEN) == Counter(["x", "y", "ready a", "ready b", "delayed a", "delayed b"])


async def test_export_and_import_are_refused_while_a_released_node_is_a_member(released: dict[str, str]) -> None:
    async with zhero.Node([], cluster=CLUSTER) as node:
        await node.export_jobs("empty.jsonl")
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", SERVING_PROGRAM], env=released, stdin=pipe, stdout=pipe) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == b"ready\n"
            for args in (("export", "jobs.jsonl"), ("import", "empty.jsonl")):
                assert "old runs an earlier release" in await command(*args, code=2)
            assert not Path("jobs.jsonl").exists()
            async with zhero.Node([], cluster=CLUSTER) as node, asyncio.timeout(TIMEOUT_S):
                await until(lambda: len(node.members()) == 2)
                # The members refuse too, because the old node may join after the command has checked the versions.
                for call in (BeginExport(JobId(1)), FindRestore(JobId(1))):
                    while isinstance(answer := await node.ask(call), Refused) and "just joined" in answer.detail:
                        await asyncio.sleep(0.05)
                    assert isinstance(answer, Refused)
                    assert "old runs an earlier release" in answer.detail
        finally:
            child.kill()
