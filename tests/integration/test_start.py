"""Tests that a starting node does not wait needlessly before it runs its first job."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

import zhero
from tests.support.seeds import variants
from zhero._model.schema.ids import NodeId
from zhero._runtime.discovery import seeds
from zhero._runtime.discovery.directory import NodeEntry
from zhero._runtime.discovery.discovery import LocalDiscovery

PATIENCE_S = 30.0
LONG_S = 10 * PATIENCE_S


@pytest.mark.parametrize("has_journal", variants([False, True], in_ci=[True]))
def test_worker_starts_jobs_while_a_known_peer_is_unresponsive(
    has_journal: bool, own_runtime_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(seeds, "LOCAL_PROBE_TIMEOUT_S", LONG_S)

    @zhero.task
    async def hello() -> str:
        return "done"

    async def main(silent: str) -> None:
        async with asyncio.timeout(PATIENCE_S), zhero.Node([hello], cluster="shop", workers=0):
            job = await hello.enqueue()
            LocalDiscovery("shop", own_runtime_dir).announce(
                NodeEntry(NodeId(bytes(16)), 1, "stopped", silent, 1, "0", 1)
            )
            await asyncio.sleep(0.005)  # Start times, which decide the older node, are in milliseconds.
            data_dir = tmp_path if has_journal else "none"
            async with zhero.Node([hello], cluster="shop", solo_after=LONG_S, data_dir=data_dir):
                assert await job.result() == "done"

    # Like a stopped process, this accepts connections and never answers.
    with socket.create_server(("127.0.0.1", 0)) as stopped:
        asyncio.run(main(f"tcp://127.0.0.1:{stopped.getsockname()[1]}"))
