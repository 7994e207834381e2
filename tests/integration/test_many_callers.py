"""Tests of concurrent enqueues that may be batched into one call: each must behave as it would alone.

The node has a journal, so the first enqueue waits for the disk while the others arrive.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero._api.hub import Hub

pytestmark = pytest.mark.anyio
TIMEOUT_S = 10.0


@zhero.task
async def echo(value: int) -> int:
    return value


@zhero.task(unique=zhero.Unique(per=60))
async def once(value: int) -> int:
    return value


@zhero.task(unique=zhero.Unique(per=60, then="raise"))
async def strictly_once(value: int) -> int:
    return value


@zhero.task(frequency="1h")
async def tick() -> None:
    pass


@pytest.fixture(params=["node", "client"])
async def hub(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Hub]:
    tasks = [echo, once, strictly_once, tick]
    async with zhero.Node(tasks, data_dir=tmp_path / "data", durability="power", workers=1) as node:
        if request.param == "node":
            yield node
        else:
            async with zhero.Client() as client:
                yield client


async def concurrently(hub: Hub, *enqueues: Awaitable[Any]) -> list[Any]:
    """Run the enqueues while another one is pending, and return the result or exception of each."""
    async with asyncio.timeout(TIMEOUT_S):
        return [*await asyncio.gather(echo.on(hub).enqueue(0), *enqueues, return_exceptions=True)][1:]


@pytest.mark.parametrize(
    "task",
    variants([once, echo.options(unique=zhero.Unique(per=60))], in_ci=[once]),
    ids=["of the task", "of the call"],
)
async def test_concurrent_duplicates_become_one_job(hub: Hub, task: Any) -> None:
    jobs = await concurrently(hub, *(task.on(hub).enqueue(value) for value in (1, 2, 1)))
    assert [job.existed for job in jobs] == [False, False, True]
    assert jobs[0].id == jobs[2].id
    assert [await job.result(TIMEOUT_S) for job in jobs] == [1, 2, 1]


async def test_only_the_duplicate_in_a_batch_is_refused(hub: Hub) -> None:
    first, second, other = await concurrently(hub, *(strictly_once.on(hub).enqueue(value) for value in (1, 1, 2)))
    assert isinstance(second, zhero.AlreadyQueued)
    assert second.job_id == first.id
    assert await other.result(TIMEOUT_S) == 2


async def test_workflows_enqueued_concurrently_each_run_their_own_steps(hub: Hub) -> None:
    flows = [zhero.Flow("echo"), zhero.Flow("echo")]
    for value, flow in enumerate(flows):
        flow.add(echo, value)
    jobs = await concurrently(hub, *(flow.on(hub).enqueue() for flow in flows))
    assert [await job.result(TIMEOUT_S) for job in jobs] == [0, 1]


async def test_stopped_periodic_task_restarts_once_when_two_callers_enqueue_it_concurrently(hub: Hub) -> None:
    await hub.stop_task("tick")
    first, second = await concurrently(hub, hub.enqueue("tick"), hub.enqueue("tick"))
    assert isinstance(first, zhero.Job)
    assert isinstance(second, zhero.AlreadyQueued)


async def test_invalid_arguments_do_not_fail_the_enqueue_calls_of_other_callers(hub: Hub) -> None:
    one, wrong, other = await concurrently(hub, *(hub.enqueue("echo", {key: 7}) for key in ("value", "valeu", "value")))
    assert isinstance(wrong, zhero.ParamsInvalid)
    assert [await job.result(TIMEOUT_S) for job in (one, other)] == [7, 7]


async def test_node_emits_an_event_for_each_deduplicated_job() -> None:
    async with zhero.Node([once], data_dir="none") as node:
        events = node.events()
        jobs = [once.enqueue_soon(1) for _ in range(3)] + await once.enqueue_many([{"value": 2}] * 2)
        assert [await job.result(TIMEOUT_S) for job in jobs] == [1, 1, 1, 2, 2]
    assert [getattr(event, "kind", "") async for event in events].count("merged") == 3


@pytest.mark.parametrize("yields", variants([0, 1, 2], in_ci=[1]))
async def test_calls_of_one_caller_keep_their_order(hub: Hub, yields: int) -> None:
    task = echo.on(hub).options(run_in=60, unique=zhero.Unique(then="raise"))
    for value, send in enumerate([task.enqueue, lambda value: task.enqueue_many([{"value": value}])]):
        earlier = [echo.on(hub).enqueue_soon(0), task.enqueue_soon(value)]
        for _ in range(yields):
            await asyncio.sleep(0)
        with pytest.raises(zhero.AlreadyQueued):
            await send(value)
        for job in earlier:
            await asyncio.to_thread(job.wait_accepted)
