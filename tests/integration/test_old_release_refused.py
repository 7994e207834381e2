"""Tests with real processes of zhero 0.4.0 and earlier, with which this release shares no cluster."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.released import by_tier, released_zhero
from tests.support.waiting import PATIENCE_S, until
from zhero._system.errors import NotReached, NotRunning

pytestmark = pytest.mark.anyio

CLUSTER = "old-release-test"
ADVICE = "to 0.5.0 first, one release at a time, or stop all nodes and start them with this release"
OLD_NODE = f"""
import asyncio, logging, sys
import zhero

logging.basicConfig(stream=sys.stdout, level=logging.INFO, format="%(message)s")

@zhero.task
async def double(number: int) -> int:
    return 2 * number

async def main() -> None:
    async with zhero.Node([double], cluster={CLUSTER!r}, name="old") as node:
        print("running", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            job = await double.enqueue(number=21)
            print("result", await job.result(), flush=True)

asyncio.run(main())
"""
OLD_CLIENT = f"""
import zhero

with zhero.Client({CLUSTER!r}, timeout={PATIENCE_S}):
    print("connected")
"""


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@pytest.fixture(scope="module", params=[*by_tier("0.2.0", "0.3.0"), "0.4.0"])
def old_release(request: pytest.FixtureRequest) -> dict[str, str]:
    return released_zhero(request.param)


@contextmanager
def old_process(
    program: str, release: dict[str, str], folder: Path
) -> Generator[tuple[subprocess.Popen[bytes], Callable[[], str]]]:
    """Run a program with an old release. Yield the process and a function that returns its output so far."""
    path = folder / "output"
    with (
        path.open("wb") as output,
        subprocess.Popen(
            [sys.executable, "-u", "-c", program],
            env=os.environ | release,
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            bufsize=0,
        ) as process,
    ):
        try:
            yield process, path.read_text
        finally:
            process.kill()


def new_node(**settings: Any) -> zhero.Node:
    return zhero.Node([double], cluster=CLUSTER, name="new", **settings)


async def test_running_node_refuses_an_old_node_and_continues(
    old_release: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with new_node() as node:
        assert await (await double.enqueue(number=1)).result(PATIENCE_S) == 2
        with old_process(OLD_NODE, old_release, tmp_path) as (_, output):
            await until(lambda: ADVICE in output(), "the old node logs the upgrade path")
            assert "! peer refused node=old" in caplog.text
            assert ADVICE in caplog.text
            assert [member.name for member in node.members()] == ["new"]
            assert await (await double.enqueue(number=2)).result(PATIENCE_S) == 4


@pytest.mark.release
async def test_starting_node_stops_beside_an_old_cluster_and_keeps_its_jobs(
    old_release: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data_dir = tmp_path / "data"
    async with new_node(data_dir=data_dir, workers=0):
        stored = await double.enqueue(number=5)

    with old_process(OLD_NODE, old_release, tmp_path) as (process, output):
        assert process.stdin is not None
        process.stdin.write(b"\n")
        await until(lambda: output().count("result 42") == 1, "the old node has founded a cluster")
        async with new_node(data_dir=data_dir, solo_after=PATIENCE_S) as node:
            with pytest.raises(NotRunning):
                await double.enqueue(number=1)
            await asyncio.wait_for(node.wait_stopped(), PATIENCE_S)
        assert node.failure is not None
        assert node.failure.startswith("node old runs zhero 0.4.0 or earlier")
        assert node.failure.endswith(ADVICE)
        assert "! cannot join the cluster node=old" in caplog.text
        process.stdin.write(b"\n")
        await until(lambda: output().count("result 42") == 2, "the old cluster still runs jobs")

    async with new_node(data_dir=data_dir) as node:
        assert await node.result(stored.id, PATIENCE_S) == 10


@pytest.mark.release
async def test_node_refuses_an_old_client(old_release: dict[str, str], tmp_path: Path) -> None:
    async with new_node():
        with old_process(OLD_CLIENT, old_release, tmp_path) as (process, output):
            await until(lambda: process.poll() is not None, "the old client exits")
            assert "NotReached" in output()
            assert ADVICE in output()


@pytest.mark.release
async def test_client_refuses_an_old_node(old_release: dict[str, str], tmp_path: Path) -> None:
    with old_process(OLD_NODE, old_release, tmp_path) as (_, output):
        await until(lambda: "running" in output(), "the old node runs")
        with pytest.raises(NotReached, match=f"the node runs zhero 0.4.0 or earlier.*{ADVICE}"):
            async with zhero.Client(CLUSTER, timeout=PATIENCE_S):
                pass
