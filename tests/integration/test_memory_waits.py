"""Jobs that wait in memory while their nodes stop."""

import asyncio
from functools import partial

import pytest

import zhero
from tests.support import memory_app as app
from tests.support.memory_app import approval, waits_in_memory
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

TASKS = [app.on_loop, app.at_most_once, app.in_thread, app.in_own_thread, app.in_child]

new_node = partial(zhero.Node, TASKS, cluster="memory-waits", workers=1, drain_timeout=10 * PATIENCE_S)


async def start_jobs(hub):
    jobs = [await hub.enqueue(task.name) for task in TASKS]
    for job in jobs:
        await until(partial(waits_in_memory, job))
    return [job.id for job in jobs]


async def stop(node):
    async with asyncio.timeout(PATIENCE_S):
        return await node.aclose()


async def assert_jobs_continue(node, jobs):
    for job in jobs:
        await approval.send(job, 7, hub=node)
    for job in jobs:
        value, attempt, tries = await node.result(job, timeout=PATIENCE_S)
        assert (value, attempt > 1, tries) == (7, True, 1)


async def test_graceful_stop_moves_waiting_jobs_to_another_node():
    async with new_node(durability="memory", workers=0) as primary, new_node(durability="memory") as worker:
        jobs = await start_jobs(primary)
        async with new_node(durability="memory", drain_timeout=0):
            await stop(worker)
            await assert_jobs_continue(primary, jobs)
            await primary.aclose(0)


async def test_waiting_jobs_of_the_last_node_continue_after_its_restart(tmp_path):
    async with new_node(data_dir=tmp_path) as node:
        jobs = await start_jobs(node)
        await stop(node)
    async with new_node(data_dir=tmp_path) as node:
        await assert_jobs_continue(node, jobs)


@pytest.mark.release
async def test_last_node_without_a_journal_waits_only_for_waits_that_end_in_time():
    finished = []

    @zhero.task
    async def nap():
        await app.in_memory(zhero.sleep(1.5))
        finished.append(zhero.current().attempt)

    async with zhero.Node([nap, app.on_loop], durability="memory", drain_timeout=10 * PATIENCE_S) as node:
        await until(partial(waits_in_memory, await app.on_loop.enqueue()))
        await nap.enqueue()
        assert (await stop(node), finished) == (1, [1])
