"""Tests of delivery guarantees as callers see them, with real processes that are suspended and killed."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TIMEOUT_S = 40.0
CLUSTER = "delivery-test"
COMMON: dict[str, Any] = {"cluster": CLUSTER, "drain_timeout": 5}

TASKS = """
import asyncio, pathlib
import zhero

@zhero.task(name="hold", delivery="at_most_once")
async def hold(place: str) -> None:
    pathlib.Path(place).write_text("begun")
    await asyncio.sleep(600)
"""
"""The tasks of the second process."""

PROGRAM = """
import asyncio, os, sys
import zhero

async def main():
    async with zhero.Client(sys.argv[1]) as client:
        job = await client.enqueue("double", {"number": 21}, run_in=0.5)
        print(job.id, flush=True)
        os._exit(0)

asyncio.run(main())
"""
"""A program that exits without cleanup as soon as its job is accepted."""


@zhero.task(name="hold", delivery="at_most_once")
async def hold(place: str) -> None:
    """Stand in for the task of the second process on a node without workers."""


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@contextlib.asynccontextmanager
async def second_node(folder: Path, profile: str = "fast") -> AsyncIterator[subprocess.Popen[bytes]]:
    """Run a node named "two" in its own process, and kill it on exit."""
    file = folder / "tasks_of_two.py"
    file.write_text(TASKS)
    arguments = ["--tasks", str(file), "--cluster", CLUSTER, "--profile", profile, "--name", "two"]
    process = subprocess.Popen([sys.executable, "-m", "zhero", "run", *arguments], stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


async def wait_for_second_node(node: zhero.Node) -> None:
    """Wait until `node` knows node "two", its task and its slots."""
    await until(lambda: any(item.name == "two" and item.slots and "hold" in item.tasks for item in node.members()))


async def wait_until_second_node_listens() -> None:
    """Wait until node "two" has started, so that it is the older member."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                async with zhero.Client(CLUSTER):
                    return
            except zhero.NotReached:
                await asyncio.sleep(0.05)


def test_job_may_still_run_after_enqueue_fails_with_a_replication_timeout(tmp_path: Path) -> None:
    async def main() -> None:
        node = zhero.Node([double], name="one", profile="lan", accept_timeout=2, **COMMON)
        async with node, second_node(tmp_path, "lan") as process:
            await wait_for_second_node(node)
            assert await (await double.enqueue(1)).result(TIMEOUT_S) == 2
            process.send_signal(signal.SIGSTOP)
            uncancelled, cancelled = await asyncio.gather(double.enqueue(3), double.enqueue(5), return_exceptions=True)
            assert isinstance(uncancelled, zhero.NotAccepted)
            assert isinstance(cancelled, zhero.NotAccepted)
            assert (await node.job(uncancelled.job_id)).attempt == 0
            assert await node.cancel(cancelled.job_id)
            process.send_signal(signal.SIGCONT)
            assert await node.result(uncancelled.job_id, TIMEOUT_S) == 6
            with pytest.raises(zhero.JobCancelled):
                await node.result(cancelled.job_id, TIMEOUT_S)

    asyncio.run(main())


def test_accepted_job_runs_after_its_client_exits() -> None:
    async def main() -> None:
        async with zhero.Node([double], name="one", profile="fast", **COMMON) as node:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", PROGRAM, CLUSTER, stdout=asyncio.subprocess.PIPE
            )
            output, _ = await process.communicate()
            assert process.returncode == 0
            job = output.decode().strip()
            assert await node.result(job, TIMEOUT_S) == 42

    asyncio.run(main())


@pytest.mark.release
def test_enqueue_does_not_wait_for_other_nodes_when_replication_is_disabled(tmp_path: Path) -> None:
    async def main() -> None:
        node = zhero.Node([double], name="one", profile="lan", backups=0, **COMMON)
        async with node, second_node(tmp_path, "lan") as process:
            await wait_for_second_node(node)
            process.send_signal(signal.SIGSTOP)
            assert await (await double.enqueue(4)).result(TIMEOUT_S) == 8

    asyncio.run(main())


def test_at_most_once_job_is_lost_when_its_worker_dies(tmp_path: Path) -> None:
    async def main() -> None:
        node = zhero.Node([hold], name="one", profile="fast", workers=0, **COMMON)
        async with node, second_node(tmp_path) as process:
            await wait_for_second_node(node)
            marker = tmp_path / "begun"
            job = await hold.enqueue(str(marker))
            await until(marker.exists)
            process.kill()
            with pytest.raises(zhero.JobLost, match="at_most_once"):
                await job.result(TIMEOUT_S)

    asyncio.run(main())


def test_node_emits_an_event_when_it_replaces_the_dead_leader(tmp_path: Path) -> None:
    async def main() -> None:
        node = zhero.Node([double], name="one", profile="fast", **COMMON)
        async with second_node(tmp_path) as process:
            await wait_until_second_node_listens()
            async with node:
                await until(lambda: node.owner is not None and node.owner.name == "two")
                assert not node.is_owner
                events = node.events()
                process.kill()
                async with asyncio.timeout(TIMEOUT_S):
                    changed = await anext(
                        item
                        async for item in events
                        if isinstance(item, zhero.MemberEvent) and item.kind == "owner_changed"
                    )
                assert (changed.name, changed.detail.endswith("this node")) == ("one", True)
                assert node.is_owner

    asyncio.run(main())
