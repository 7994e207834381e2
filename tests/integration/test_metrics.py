"""Wait time and event loop lag in `/metrics`, as real nodes measure them."""

import asyncio
import contextlib
import re
import threading
import time

import pytest

import zhero
from tests.support.seeds import variants
from zhero._dashboard.metrics import render_metrics
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

PATIENCE_S = 60
HOUR_S = 3600


async def total(node, name, task=None):
    """Sum the samples of a metric, optionally of one task."""
    labels = "" if task is None else f'task="{task}"'
    return sum(map(float, re.findall(rf"^{name}\{{{labels}.*\}} (\S+)$", await render_metrics(node), re.MULTILINE)))


async def waits(node, task):
    return [await total(node, f"zhero_job_wait_seconds_{part}", task) for part in ("count", "sum")]


@pytest.mark.parametrize("fails", variants([False, True], in_ci=[True]), ids=["succeeds", "fails"])
@pytest.mark.parametrize("kind", variants(["coroutine", "thread"], in_ci=["coroutine"]))
@pytest.mark.parametrize("remote", variants([False, True], in_ci=[True]), ids=["local", "remote"])
async def test_wait_time_metric_excludes_the_run_time(remote, kind, fails):
    released = threading.Event()

    def in_thread():
        released.wait(PATIENCE_S)
        if fails:
            raise ValueError("failed")

    async def coroutine():
        await asyncio.to_thread(in_thread)

    work = zhero.task(name="work")(coroutine if kind == "coroutine" else in_thread)
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(PATIENCE_S):
        node = await stack.enter_async_context(zhero.Node(tasks=[work], workers=0 if remote else 1))
        if remote:
            await stack.enter_async_context(zhero.Node(tasks=[work]))
        stack.callback(released.set)
        job = await work.on(node).enqueue()
        while not await total(node, "zhero_job_wait_seconds_count", "work"):
            await asyncio.sleep(0.01)
        while_running = await waits(node, "work")
        released.set()
        with pytest.raises(zhero.JobFailed) if fails else contextlib.nullcontext():
            await job.result()
        assert await waits(node, "work") == while_running
        assert while_running[0] == 1


@zhero.task(retries=1, backoff=HOUR_S)
async def instant(failures: int = 0) -> None:
    if zhero.current().attempt <= failures:
        raise ValueError("failed")


@pytest.mark.parametrize(("failures", "runs"), variants([(0, 1), (1, 2), (2, 2)], in_ci=[(0, 1)]))
async def test_wait_time_is_recorded_for_each_attempt_and_excludes_requested_delays(failures, runs):
    async with TestNode([instant]) as node:
        await instant.options(run_in=HOUR_S).enqueue(failures)
        await node.advance(10 * HOUR_S)
        count, sum_s = await waits(node, "instant")
        assert count == runs
        assert sum_s < PATIENCE_S


async def test_wait_time_excludes_the_run_time_of_a_blocking_coroutine():
    @zhero.task
    async def blocks() -> None:
        time.sleep(0.3)

    async with zhero.Node(tasks=[blocks]) as node:
        began_s = time.monotonic()
        await (await blocks.enqueue()).result(PATIENCE_S)
        elapsed_s = time.monotonic() - began_s
        count, sum_s = await waits(node, "blocks")
        assert count == 1
        assert sum_s + 0.3 <= elapsed_s + 0.002  # wait and run do not overlap; the engine's clock counts whole ms


async def test_wait_time_includes_the_time_spent_in_the_queue():
    async with TestNode([instant]) as node:
        await node.pause("instant")
        await instant.enqueue()
        await node.advance(HOUR_S)
        await node.resume("instant")
        await node.advance(1)
        count, sum_s = await waits(node, "instant")
        assert count == 1
        assert HOUR_S <= sum_s < HOUR_S + PATIENCE_S


async def test_blocked_event_loop_increases_the_lag_metric():
    async with zhero.Node() as node, asyncio.timeout(PATIENCE_S):
        time.sleep(1)
        while await total(node, "zhero_loop_lag_seconds") < 0.5:
            await asyncio.sleep(0.01)
