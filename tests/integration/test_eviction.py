"""Tests of `max_bytes` on a real node: memory stays near the limit, and an evicted result is reported as such."""

from __future__ import annotations

import os
import tracemalloc
from pathlib import Path

import pytest

import zhero
from zhero._core.journal import writer
from zhero._runtime.history.buffer import NOTABLE_LOWEST_BYTES

pytestmark = pytest.mark.anyio

TIMEOUT_S = 30.0
RESULT_BYTES = 500_000
MAX_BYTES = 5_000_000


@zhero.task(result_ttl=3600)
async def render() -> bytes:
    return bytes(RESULT_BYTES)


@zhero.task
async def parse(file: bytes) -> None:
    raise ValueError("no such format")


@pytest.mark.slow
async def test_memory_stays_near_max_bytes_with_large_failed_jobs() -> None:
    async with zhero.Node([parse], max_bytes=MAX_BYTES) as node:
        await node.history()  # This loads the history's code, whose memory must not count.
        tracemalloc.start()
        try:
            for _ in range(100):
                job = await parse.enqueue(os.urandom(500_000))
                with pytest.raises(zhero.JobFailed):
                    await job.result(TIMEOUT_S)
                if (await node.status()).dead == 9:  # The node is full.
                    await node.discard(job.id)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert MAX_BYTES * 0.9 < peak_bytes < MAX_BYTES + NOTABLE_LOWEST_BYTES + 4_000_000  # for the job in progress
        assert len(await node.history(limit=100)) > 50  # The buffer holds only nine of them.


async def test_evicted_result_stays_evicted_after_a_restart(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Compact after each result, so that the journal has stored the first results before they are evicted.
    monkeypatch.setattr(writer, "COMPACT_AFTER_BYTES", RESULT_BYTES)
    ids: list[str] = []
    async with zhero.Node([render], data_dir=tmp_path, max_bytes=5 * RESULT_BYTES):
        for _ in range(10):
            job = await render.enqueue()
            assert len(await job.result(TIMEOUT_S)) == RESULT_BYTES
            ids.append(job.id)
    assert "results evicted count=1" in caplog.text
    async with zhero.Node([render], data_dir=tmp_path) as node:
        assert len(await node.result(ids[-1], TIMEOUT_S)) == RESULT_BYTES
        with pytest.raises(zhero.JobFailed, match="succeeded, but its result is not available: ResultEvicted"):
            await node.result(ids[0], TIMEOUT_S)
