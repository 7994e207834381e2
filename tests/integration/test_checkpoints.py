"""Tests of checkpoints: the state that a run saves is available to the next run."""

from __future__ import annotations

from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
TIMEOUT_S = 30.0


@zhero.task(retries=2, backoff=0.01)
async def on_the_loop(pages: int) -> list[Any]:
    job = zhero.current()
    before = job.saved
    await job.save({"page": pages, "by": job.attempt})
    assert zhero.current().saved == {"page": pages, "by": job.attempt}
    if job.attempt < 3:
        raise ConnectionError("once more")
    return [job.attempt, before]


@zhero.task(retries=2, backoff=0.01)
def in_a_thread(pages: int) -> list[Any]:
    job = zhero.current()
    before = job.saved
    job.save_sync({"page": pages, "by": job.attempt})
    if job.attempt < 3:
        raise ConnectionError("once more")
    return [job.attempt, before]


@zhero.task(retries=2, backoff=0.01, executor="process")
def in_a_child(pages: int) -> list[Any]:
    job = zhero.current()
    before = job.saved
    job.progress(1)
    for page in range(pages + 1):
        job.save_sync({"page": page, "by": job.attempt})
    assert job.saved["page"] == pages
    if job.attempt < 3:
        raise ConnectionError("once more")
    return [job.attempt, before]


@zhero.task(retries=2, backoff=0.01, executor="process")
async def on_the_loop_of_a_child(pages: int) -> list[Any]:
    job = zhero.current()
    before = job.saved
    await job.save({"page": pages, "by": job.attempt})
    if job.attempt < 3:
        raise ConnectionError("once more")
    return [job.attempt, before]


@zhero.task
async def save_much() -> None:
    await zhero.current().save(b"x" * 16_384)


@pytest.mark.parametrize(
    "task", variants([on_the_loop, in_a_thread, in_a_child, on_the_loop_of_a_child], in_ci=[on_the_loop])
)
async def test_retry_receives_the_last_checkpoint(task: zhero.Task) -> None:
    async with zhero.Node([task], cluster="saved") as node:
        job = await node.enqueue(task, {"pages": 40})
        assert await job.result(TIMEOUT_S) == [3, {"page": 40, "by": 2}]


def test_job_can_resume_from_a_checkpoint_in_a_synchronous_test() -> None:
    node = TestNode([in_a_thread])
    node.start()
    try:
        job = in_a_thread.enqueue_soon(7)
        node.advance_sync(60)
        assert job.result_sync(TIMEOUT_S) == [3, {"page": 7, "by": 2}]
    finally:
        node.stop()


async def test_oversized_checkpoint_is_refused() -> None:
    async with TestNode([save_much]):
        job = await save_much.enqueue()
        with pytest.raises(zhero.JobFailed, match=r"it has 16387 bytes, and the limit is 16384\. Store the data"):
            await job.result(TIMEOUT_S)
