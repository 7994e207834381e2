"""Streams from coroutines, threads and child processes, through kills, graceful stops and an upgrade."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import zhero
from tests.support import streams_app
from tests.support.released import CURRENT, PREVIOUS, Deployment
from tests.support.streams import Page, values_of
from tests.support.waiting import until

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

EXECUTORS = ("on_loop", "in_thread", "in_child")


class Nodes:
    """The node processes of `streams_app`. Only those whose names begin with "worker" have its tasks."""

    def __init__(self, folder: Path) -> None:
        shutil.copy(streams_app.__file__, folder / "app.py")
        self.go = folder / "go"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._folder = folder

    async def start(self, name: str, hub: zhero.Hub | None = None) -> None:
        environment = os.environ | {"ZHERO_NAME": name, "ZHERO_CLUSTER": "streams"}
        self.processes[name] = subprocess.Popen([sys.executable, "app.py"], env=environment, cwd=self._folder)

        async def is_member() -> bool:
            members = [] if hub is None else (await hub.status()).members
            return hub is None or any(
                it.name == name and ("on_loop" in it.tasks or "worker" not in name) for it in members
            )

        await until(is_member)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    yield (nodes := Nodes(tmp_path))
    for process in nodes.processes.values():
        process.kill()
        process.wait()


async def open_pages(hub: zhero.Hub, worker: str) -> list[Page]:
    pages = [Page((await hub.enqueue(task, id=task)).stream()) for task in EXECUTORS]
    for page in pages:
        await page.shows("start", f"saved {worker}", f"open {worker}")
    return pages


async def approve(hub: zhero.Hub) -> None:
    for task in EXECUTORS:
        await streams_app.approval.send(task, 7, hub=hub)


async def test_killed_worker_loses_only_the_parts_of_unfinished_steps(nodes):
    async with zhero.Node([], cluster="streams", workers=0) as reader:
        await nodes.start("worker-1", reader)
        pages = await open_pages(reader, "worker-1")
        await nodes.start("worker-2", reader)
        nodes.processes["worker-1"].kill()
        for page in pages:
            await page.shows("start", "saved worker-1", "open worker-2")
        nodes.go.touch()
        await approve(reader)
        for task, page in zip(EXECUTORS, pages, strict=True):
            assert await page.end() == ["start", "saved worker-1", "open worker-2", "last worker-2"]
            assert await values_of(reader.stream(task)) == page.values
            assert await reader.result(task) == 7


@pytest.mark.release
async def test_graceful_stop_of_the_worker_resets_no_reader(nodes):
    async with zhero.Node([], cluster="streams", workers=0) as reader:
        await nodes.start("worker-1", reader)
        pages = await open_pages(reader, "worker-1")
        await nodes.start("worker-2", reader)
        nodes.processes["worker-1"].terminate()
        await approve(reader)
        for page in pages:
            assert await page.end() == ["start", "saved worker-1", "open worker-1", "last worker-2"]
            assert page.reset_count == 0


@pytest.mark.release
async def test_client_continues_without_a_reset_when_its_node_is_killed(nodes):
    async def open_client():
        try:
            return await zhero.Client("streams").__aenter__()
        except zhero.NotReached:
            return None

    await nodes.start("entry")
    client = await until(open_client)  # It has no other node to choose.
    try:
        await nodes.start("worker-1", client)
        pages = await open_pages(client, "worker-1")
        nodes.processes["entry"].kill()
        nodes.go.touch()
        for page in pages:
            await page.shows("start", "saved worker-1", "open worker-1", "last worker-1")
        await approve(client)
        assert [(len(await page.end()), page.reset_count) for page in pages] == [(4, 0)] * 3
    finally:
        await client.__aexit__(None, None, None)


@pytest.mark.release
async def test_child_process_redacts_withdraws_continues_and_sends_its_last_parts(nodes):
    async with zhero.Node([], cluster="streams", workers=0) as reader:
        await nodes.start("worker-1", reader)
        page = Page((await reader.enqueue("flaky_child", {"token": "token-123", "rounds": 1})).stream())
        await page.shows("using (hidden)", "bad")
        nodes.go.touch()
        assert await page.end() == ["using (hidden)", "good", *range(5_000)]
        assert page.withdrawn == [["using (hidden)", "bad"], ["using (hidden)", "good"]]


UPGRADE_APPLICATION = """
import asyncio, sys, zhero

go = zhero.Message("go", int)
emit = getattr(zhero, "emit", lambda value: None)
calls, values = [], []

@zhero.step
async def say(word):
    calls.append(word)
    emit(word)

@zhero.task(name="talk")
async def talk():
    emit("start")
    await say("a")
    return await go.receive()

async def read(job):
    async for part in hub.stream(job):
        values.append("reset" if part.reset else part.value)

async def state(job):
    return (await hub.job(job)).state

name = sys.argv[1]
tasks = [talk] if "worker" in name else []
hub = zhero.Client("up") if name == "client" else zhero.Node(tasks, cluster="up", name=name)
"""


@pytest.mark.release
def test_output_is_read_across_a_rolling_upgrade(tmp_path):
    with Deployment(tmp_path, UPGRADE_APPLICATION) as deployment:
        old, new = deployment.start(PREVIOUS, "old"), deployment.start(CURRENT, "worker")
        old.wait_until("any('talk' in member.tasks for member in (await hub.status()).members)")
        old("(await hub.enqueue('talk', id='job')).id")
        new("bool(reading := asyncio.create_task(read('job')))")
        new.wait_until("values == ['start', 'a'] and await state('job') == 'delayed'")
        assert old("[step.name for step in (await hub.job('job')).steps][0]") == "say"
        old("go.send('job', 7, hub=hub)")
        assert [reason for reason in old("(await hub.stats()).dropped") if "handshake" not in reason] == []
        old.stop()  # The job gets its message only then.
        assert new("reading") is None
        assert new("values") == ["start", "a"]
        assert deployment.start(PREVIOUS, "client")("hub.result('job')") == 7
        assert "misbehaved" not in deployment.log.read_text()
