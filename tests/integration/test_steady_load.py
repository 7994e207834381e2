"""Steady load on real nodes: the work that is batched is neither lost nor left waiting."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
TIMEOUT_S = 30.0
runs: Counter[int] = Counter()


@pytest.fixture(autouse=True)
def reset_runs():
    runs.clear()


@zhero.task
async def on_loop(number: int, data: bytes = b"") -> int:
    runs[number] += 1
    return len(data)


@zhero.task
def in_thread(number: int, data: bytes = b"") -> int:
    runs[number] += 1
    return len(data)


async def stream(node, task, seconds=0.2, data=b""):
    """Enqueue jobs one after another, and return their handles."""
    jobs, end_s = [], time.monotonic() + seconds
    while time.monotonic() < end_s:
        jobs.append(await node.enqueue(task.name, {"number": len(jobs), "data": data}))
        await asyncio.sleep(0)
    return jobs


def new_node(tmp_path, name):
    return zhero.Node(tasks=[on_loop, in_thread], cluster=tmp_path.name, data_dir=str(tmp_path / name))


@pytest.mark.parametrize("size", variants([0, 100_000], in_ci=[100_000]))
@pytest.mark.parametrize("task", variants([on_loop, in_thread], in_ci=[on_loop]), ids=lambda task: task.name)
async def test_every_job_runs_once_without_a_further_call(tmp_path, task, size):
    async with new_node(tmp_path, "a") as first, new_node(tmp_path, "b") as second:
        await until(lambda: len(first.members()) == len(second.members()) == 2)
        jobs = await stream(second, task, data=bytes(size))
        await until(lambda: len(runs) == len(jobs))
        assert [await job.result(TIMEOUT_S) for job in jobs] == [size] * len(jobs)
    assert set(runs.values()) == {1}


@pytest.mark.parametrize("task", variants([on_loop, in_thread], in_ci=[on_loop]), ids=lambda task: task.name)
async def test_stop_under_steady_load_repeats_no_job_after_a_restart(tmp_path, task):
    async with new_node(tmp_path, "a") as node:
        jobs = await stream(node, task)
    async with new_node(tmp_path, "a") as node:
        await asyncio.gather(*[node.result(job.id, TIMEOUT_S) for job in jobs])
    assert runs == Counter(range(len(jobs)))


async def test_test_node_runs_the_last_jobs_of_a_stream():
    async with TestNode([on_loop]) as node:
        for _ in range(5):
            runs.clear()
            jobs = await stream(node, on_loop, 0.05)
            await node.advance()
            assert len(runs) == len(jobs)
