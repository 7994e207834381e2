"""Tests of `max_bytes` on a real node: an evicted result is reported, and a restart does not bring it back."""

from __future__ import annotations

from pathlib import Path

import pytest

import zhero
from zhero.core.journal import writer

pytestmark = pytest.mark.anyio

TIMEOUT_S = 30.0
RESULT_BYTES = 500_000


@zhero.task(result_ttl=3600)
async def render() -> bytes:
    return bytes(RESULT_BYTES)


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
