"""Test of the fast path for a single job between two nodes, each with its own event loop."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

import zhero
from tests.support.seeds import variants

TIMEOUT_S = 10.0


@pytest.mark.parametrize("has_journals", variants([False, True], in_ci=[True]))
def test_enqueue_call_returns_even_if_the_job_blocks_the_workers_event_loop(has_journals: bool, tmp_path: Path) -> None:
    accepted = threading.Semaphore(0)

    @zhero.task
    async def blocks() -> bool:
        return accepted.acquire(timeout=TIMEOUT_S)

    with ExitStack() as stack:
        for workers in (1, 0):
            data_dir = tmp_path / str(workers) if has_journals else "none"
            node = zhero.Node([blocks], workers=workers, cluster="lone", runtime_dir=tmp_path, data_dir=data_dir)
            node.start()
            stack.callback(node.stop)
        for _ in range(100):  # The first jobs may start before the backup is in sync, and thus miss the fast path.
            job = node.enqueue_sync(blocks)
            accepted.release()
            assert job.result_sync(2 * TIMEOUT_S) is True
