"""Tests of enqueue calls whose node stops or dies while their large arguments are uploaded."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

import pytest

import zhero
from tests.support.large_payloads import CLUSTER, DATA, joined, new_node, process, read_line, reverse, run
from zhero._api.client.producer import Producer
from zhero._runtime.settings.resolve import resolve

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")]

SERVER = """
import asyncio, sys
import zhero

@zhero.task(name="reverse")
async def reverse(data: bytes) -> bytes: ...

async def main() -> None:
    async with zhero.Node([reverse], cluster="large-payloads", data_dir=sys.argv[1], workers=0, drain_timeout=1):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""
UPLOAD_START_S = 0.2
"""The time that a call gets to begin its upload. A call that begins later must succeed too."""


@pytest.mark.parametrize("is_graceful", [pytest.param(True, marks=pytest.mark.release), False], ids=["stops", "dies"])
def test_call_goes_to_another_node(tmp_path: Path, is_graceful: bool) -> None:
    async def scenario() -> None:
        with process(tmp_path, SERVER, "none") as server:
            await read_line(server)
            async with zhero.Client(cluster=CLUSTER) as client, new_node(reverse) as other:
                await joined(other, count=2)
                server.send_signal(signal.SIGSTOP)
                enqueue = asyncio.ensure_future(client.enqueue("reverse", {"data": DATA}))
                await asyncio.sleep(UPLOAD_START_S)
                assert server.stdin is not None
                server.stdin.close()
                server.send_signal(signal.SIGCONT if is_graceful else signal.SIGKILL)
                assert await (await enqueue).result() == DATA[::-1]

    run(scenario)


@pytest.mark.release
def test_producer_writes_to_the_inbox_if_its_only_node_dies(tmp_path: Path) -> None:
    async def scenario() -> None:
        producer = Producer(resolve(cluster=CLUSTER, data_dir=tmp_path / "data"))
        with process(tmp_path, SERVER, str(tmp_path / "data")) as server:
            await read_line(server)
            await producer.status()
            server.send_signal(signal.SIGSTOP)
            enqueue = asyncio.ensure_future(producer.enqueue("reverse", {"data": DATA}))
            await asyncio.sleep(UPLOAD_START_S)
        job = await enqueue
        async with new_node(reverse, data_dir=tmp_path / "data"):
            assert await job.result() == DATA[::-1]

    run(scenario)
