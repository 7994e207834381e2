"""Tests of which calls release the worker slot of the job that makes them, on a real node with one slot."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

import zhero
from tests.support.seeds import variants
from zhero._api.tasks.enqueue import prepare, submit_sync

pytestmark = pytest.mark.anyio
TIMEOUT_S = 20


def node_with(*tasks, **settings):
    return zhero.Node(tasks, cluster="slots", data_dir="none", workers=1, drain_timeout=0.1, **settings)


@zhero.task
async def endless() -> None:
    await asyncio.Event().wait()


@zhero.task
async def quick() -> str:
    return "done"


COMMANDS = {
    "enqueue": lambda node: quick.enqueue_sync(),
    "enqueue_many": lambda node: quick.enqueue_many_sync([{}, {}]),
    "enqueue_by_name": lambda node: node.enqueue_sync(quick.name, {}),
    "wait_accepted": lambda node: quick.enqueue_soon().wait_accepted(),
    "cancel": lambda node: quick.options(run_in=3600).enqueue_soon().cancel_sync(),
    "pause": lambda node: node.pause_sync(quick.name),
}


@pytest.mark.parametrize("command", variants(COMMANDS, in_ci=["enqueue"]))
async def test_thread_job_keeps_its_slot_during_a_blocking_command(command):
    started, has_backlog = threading.Event(), threading.Event()

    @zhero.task
    def parent() -> None:
        started.set()
        has_backlog.wait(TIMEOUT_S)
        for _ in range(20):
            COMMANDS[command](zhero.current().node)

    async with node_with(parent, endless, quick):
        job = await parent.enqueue()
        await asyncio.to_thread(started.wait, TIMEOUT_S)
        await endless.enqueue()  # This job would never give the slot back.
        has_backlog.set()
        assert await job.result(TIMEOUT_S) is None


async def test_thread_job_that_polls_another_job_lets_it_run():
    @zhero.task
    def parent() -> None:
        quick.enqueue_sync()
        while zhero.current().node.all_jobs_sync(quick) and not zhero.current().cancelled:
            time.sleep(0.01)

    async with node_with(parent, quick):
        assert await (await parent.enqueue()).result(TIMEOUT_S) is None


async def test_thread_job_that_retries_after_a_full_queue_lets_the_queued_jobs_run():
    @zhero.task
    def producer() -> int:
        accepted_count = 0
        while accepted_count < 30 and not zhero.current().cancelled:
            try:
                quick.enqueue_sync()
                accepted_count += 1
            except zhero.QueueFull:
                time.sleep(0.01)
        return accepted_count

    async with node_with(producer, quick, max_jobs=5):
        assert await (await producer.enqueue()).result(TIMEOUT_S) == 30


async def test_thread_with_a_copy_of_the_context_releases_the_slot_of_its_job():
    @zhero.task
    def parent() -> str:
        job = quick.enqueue_sync()
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(copy_context().run, job.result_sync, TIMEOUT_S).result()

    async with node_with(parent, quick):
        assert await (await parent.enqueue()).result(TIMEOUT_S) == "done"


async def test_blocking_enqueue_on_the_event_loop_of_the_node_is_refused():
    async with node_with(quick) as node:
        with pytest.raises(RuntimeError, match="block the event loop"):
            submit_sync(node, prepare(node, quick.__zhero__, [{}]))
        assert not await node.all_jobs()
