"""Tests that a sleep without a name neither starts again nor ends early, with jitter and across deploys."""

import asyncio
import random

import pytest

import zhero
from tests.support.steps import DAY, finished_after_days, job_task, recording_step, run_job
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


def program(text):
    """Return a task in which each digit is a sleep of so many days, and each letter is a step."""

    async def job():
        for item in text.replace(" ", ""):
            await (zhero.sleep(int(item) * DAY) if item.isdigit() else recording_step([], item)(""))

    return job_task(job)


@pytest.mark.parametrize(
    ("before", "deployed_on", "after", "finished_on"),
    [
        pytest.param("a3" * 4, 7, "a2" * 4, 11, id="duration changed"),
        pytest.param("3333", 7, "2222", 11, id="duration changed without steps"),
        pytest.param("a3" * 4, 7, "ab3" * 4, 12, id="step added"),
        pytest.param("a3" * 4, 7, "ab2" * 4, 11, id="step added and duration changed"),
        pytest.param("ab3" * 4, 7, "a2" * 4, 11, id="step removed and duration changed"),
        pytest.param("a3" * 4, 7, "b1a3" * 4, 13, id="sleep added in a loop"),
        pytest.param("a3", 1, "1a3", 4, id="sleep added before the current one"),
        pytest.param("a1 b3 c2", 2, "a b3 c2", 6, id="finished sleep removed"),
        pytest.param("a2 b2 c2", 3, "a b2 c2", 6, id="finished sleep of equal length removed"),
        pytest.param("a3 b2", 1, "a b2", 5, id="current sleep removed"),
        pytest.param("a3 b2", 1, "3a b2", 5, id="sleep moved"),
    ],
)
async def test_deploy_neither_repeats_nor_skips_a_sleep(before, deployed_on, after, finished_on):
    async with TestNode([program(before)]) as node:
        job = await node.enqueue("job")
        await node.advance(deployed_on * DAY)
        node.set_tasks([program(after)])
        assert deployed_on + await finished_after_days(node) == finished_on
        await job.result(timeout=10)


async def test_sleep_that_is_added_beside_another_needs_a_name():
    async with TestNode([program("a3" * 4)]) as node:
        job = await node.enqueue("job")
        await node.advance(10 * DAY)
        node.set_tasks([program("a13" * 4)])
        await node.advance(2 * DAY)
        with pytest.raises(zhero.JobFailed, match=r"StepChanged: .* Give the new sleep a `name`"):
            await job.result(timeout=10)


@pytest.mark.parametrize("branch_count", [0, 3])
async def test_sleep_with_jitter_is_slept_once(branch_count):
    jitter, note = random.Random(1), recording_step([])

    async def poll(name):
        for number in range(4):
            await zhero.sleep(60 * jitter.randint(50, 55))
            await note((name, number))

    async def job():
        await (asyncio.gather(*map(poll, range(branch_count))) if branch_count else poll("main"))
        context = zhero.current()
        return [step.kind for step in (await context.node.job(context.job_id)).steps].count("sleep")

    assert await run_job(job) == 4 * (branch_count or 1)


async def test_parallel_sleeps_keep_their_ends_if_they_start_in_another_order():
    calls = []

    async def remind(days):
        await zhero.sleep(days * DAY)
        await recording_step(calls)(days)

    async def job():
        await asyncio.gather(*map(remind, (1, 5) if zhero.current().attempt == 1 else (5, 1)))

    await run_job(job)
    assert calls == [1, 5]
