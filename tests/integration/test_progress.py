"""Tests of the progress that a running job reports, as other callers see it."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants

pytestmark = pytest.mark.anyio
TIMEOUT_S = 30.0
proceed = threading.Event()


@pytest.fixture(autouse=True)
def wait() -> None:
    proceed.clear()


def wait_for_the_test() -> None:
    proceed.wait(TIMEOUT_S)


@zhero.task
async def on_the_loop(pages: int) -> None:
    for page in range(pages + 1):
        zhero.current().progress(page, pages, f"page {page}")
    while not proceed.is_set():
        await asyncio.sleep(0.01)


@zhero.task
def in_a_thread(pages: int) -> None:
    job = zhero.current()
    helper = threading.Thread(target=lambda: job.progress(pages, pages, f"page {pages}"), name="helper")
    helper.start()
    helper.join()
    wait_for_the_test()


@zhero.task(executor="process")
def in_a_child(pages: int) -> str:
    for page in range(pages + 1):
        zhero.current().progress(page, pages, f"page {page}")
    time.sleep(TIMEOUT_S)  # the test cancels the job before this returns
    return "too late"


@zhero.task(executor="process")
def quickly_in_a_child(pages: int) -> int:
    for page in range(pages):
        zhero.current().progress(page)
    return pages


@zhero.task(sensitive=["token"])
async def secretly(token: str) -> None:
    zhero.current().progress(1, text=f"with {token}")
    while not proceed.is_set():
        await asyncio.sleep(0.01)


@zhero.task
async def wrongly(done: object) -> None:
    zhero.current().progress(done)  # type: ignore[arg-type]


async def wait_for_progress(job: zhero.Job[Any], predicate: Callable[[zhero.Progress], bool]) -> zhero.Progress:
    """Wait until the reported progress of `job` satisfies `predicate`, and return it."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            found = (await job.view()).progress
            if found is not None and predicate(found):
                return found
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("task", variants([on_the_loop, in_a_thread, in_a_child], in_ci=[on_the_loop]))
async def test_progress_is_visible_while_the_job_runs(task: zhero.Task) -> None:
    async with zhero.Node([on_the_loop, in_a_thread, in_a_child], cluster="progress") as node:
        job = await node.enqueue(task, {"pages": 200})
        assert await wait_for_progress(job, lambda item: item.done == 200) == zhero.Progress(200, 200, "page 200")
        (listed,) = (await node.all_jobs()).values()
        assert listed.to_dict()["progress"] == {"done": 200, "total": 200, "text": "page 200"}
        proceed.set()
        if task is in_a_child:
            assert await job.cancel()
        else:
            await job.result(TIMEOUT_S)


async def test_progress_is_visible_from_another_node() -> None:
    async with zhero.Node([], cluster="progress", workers=0) as primary, zhero.Node([on_the_loop], cluster="progress"):
        async with asyncio.timeout(TIMEOUT_S):
            while "on_the_loop" not in {name for item in (await primary.status()).members for name in item.tasks}:
                await asyncio.sleep(0.02)
        job = await primary.enqueue("on_the_loop", {"pages": 3})
        assert (await wait_for_progress(job, lambda item: item.done == 3)).text == "page 3"
        proceed.set()
        await job.result(TIMEOUT_S)


async def test_many_progress_updates_from_child_process_do_not_lose_result() -> None:
    async with zhero.Node([quickly_in_a_child], cluster="progress", workers=1):
        jobs = [await quickly_in_a_child.enqueue(number) for number in (1, 20_000, 0)]
        assert [await job.result(TIMEOUT_S) for job in jobs] == [1, 20_000, 0]


async def test_sensitive_values_are_redacted_in_progress_text() -> None:
    async with zhero.Node([secretly], cluster="progress"):
        job = await secretly.enqueue("t0p-secret")
        assert "t0p-secret" not in (await wait_for_progress(job, lambda item: item.done == 1)).text
        proceed.set()
        await job.result(TIMEOUT_S)


async def test_invalid_progress_value_does_not_fail_the_job() -> None:
    async with zhero.Node([wrongly], cluster="progress", workers=1):
        job = await wrongly.enqueue("many")
        assert await job.result(TIMEOUT_S) is None


@zhero.task(retries=1, backoff=0.01)
async def stepwise(steps: int) -> str:
    for step in range(steps):
        zhero.current().progress(step + 1, steps)
        proceed.clear()
        while not proceed.is_set():
            await asyncio.sleep(0.01)
    return "done"


async def test_client_receives_each_progress_update_of_a_running_job() -> None:
    async with zhero.Node([stepwise], cluster="progress", workers=1), zhero.Client("progress") as client:
        job = await client.enqueue("stepwise", {"steps": 3})
        reported: list[int] = []
        views: list[zhero.JobView] = []
        async with asyncio.timeout(TIMEOUT_S):
            async for change in job.follow():
                views.append(change)
                if change.progress is not None:
                    reported.append(change.progress.done)
                    proceed.set()
        assert reported == [1, 2, 3]
        assert (views[-1].state, views[-1].status, views[-1].params) == ("succeeded", "succeeded", {"steps": 3})
        assert await job.result() == "done"
        assert [(change.id, change.state) async for change in job.follow()] == [(job.id, "succeeded")]


async def test_follow_ends_with_the_failed_job_or_the_cancellation() -> None:
    @zhero.task
    async def broken() -> None:
        raise ValueError("a bug")

    async with zhero.Node([broken], cluster="progress"), asyncio.timeout(TIMEOUT_S):
        views = [view async for view in (await broken.enqueue()).follow()]
        assert [view.error for view in views if view.state == "dead"] == ["ValueError: a bug"]
        assert views[-1].state == "dead"
        job, states = await broken.options(run_in=3600).enqueue(), list[str]()
        async for view in job.follow():
            states.append(view.state)
            await job.cancel()
        assert states == ["delayed", "cancelled"]


async def test_closing_the_progress_iterator_early_leaks_no_asyncio_task() -> None:
    async with zhero.Node([stepwise], cluster="progress", workers=1):
        job = await stepwise.enqueue(1)
        await wait_for_progress(job, lambda item: item.done == 1)
        before = asyncio.all_tasks()
        async with contextlib.aclosing(job.follow()) as changes:
            async for _ in changes:
                break
        assert asyncio.all_tasks() <= before
        proceed.set()
        await job.result(TIMEOUT_S)
