"""Tests that a race of parallel branches has the same winner in every run."""

import asyncio
import contextvars
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

import zhero
from tests.support.steps import DAY, job_task, recording_step, run_job
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


@zhero.step
async def quote(carrier: str, delay_s: float) -> str:
    await asyncio.sleep(delay_s)
    return carrier


@zhero.step
async def book(winners: list[str]) -> None:
    pass


async def nested(carrier, delay_s):
    return (await asyncio.gather(asyncio.create_task(quote(carrier, delay_s))))[0]


@pytest.mark.parametrize("call", [quote, nested])
@pytest.mark.parametrize("delays_s", [(0.3, 0), (0, 0.3), (0, 0), (0, 0, 0, 0)])
async def test_wait_returns_the_same_tasks_in_every_run(call, delays_s):
    async def job():
        tasks = [asyncio.create_task(call(str(number), delay_s)) for number, delay_s in enumerate(delays_s)]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        seen.append(sorted(task.result() for task in done))
        await asyncio.gather(*tasks)
        await book(seen[-1])
        await zhero.sleep(DAY)

    seen = []
    await run_job(job)
    assert len(seen[0]) == 1
    assert seen == [seen[0]] * 2


async def test_sleep_that_has_won_against_a_later_one_wins_in_every_run():
    async def job():
        late, early = (asyncio.create_task(zhero.sleep(days * DAY, name=str(days))) for days in (3, 1))
        done, _ = await asyncio.wait([late, early], return_when=asyncio.FIRST_COMPLETED)
        seen.append(done == {early})
        await late
        await zhero.sleep(DAY)

    seen = []
    await run_job(job)
    assert seen == [True] * 3


async def test_race_of_threads_has_the_same_winner_after_a_restart():
    @zhero.step
    def offer(delay_s: float) -> float:
        time.sleep(delay_s)
        return delay_s

    @zhero.task(retries=3, backoff=0)
    def job():
        with ThreadPoolExecutor(2) as pool:
            futures = [pool.submit(contextvars.copy_context().run, offer, delay_s) for delay_s in (0.5, 0)]
            done, _ = wait(futures, return_when="FIRST_COMPLETED")
        seen.append(max(future.result() for future in done))
        if len(seen) < 3:
            raise OSError

    seen = []
    async with TestNode([job]) as node:
        handle = await job.enqueue()
        await node.advance(DAY)
        await handle.result(timeout=10)
    assert seen == [0, 0, 0]


async def test_new_message_arrives_only_after_the_other_branches_have_replayed_their_steps():
    async def work():
        for number in range(3):
            await note(number)
            await zhero.sleep(60)
        try:
            await zhero.sleep(DAY, name="long")
        finally:
            await note("release")

    async def job():
        async with asyncio.TaskGroup() as group:
            task = group.create_task(work())
            await abort.receive()
            task.cancel()

    calls, abort = [], zhero.Message("abort", bool)
    note = recording_step(calls)
    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance(3_600)
        await abort.send(handle.id, True)
        await handle.result(timeout=10)
    assert calls == [0, 1, 2, "release"]


async def test_outcomes_wait_for_a_branch_that_is_slower_than_in_the_first_run():
    orders = []

    async def job():
        async def branch(number):
            await asyncio.sleep(0.15 * (number if zhero.current().attempt == 1 else 1 - number))
            await recording_step([])(number)
            orders.append(number)

        await asyncio.gather(branch(0), branch(1))
        await zhero.sleep(DAY)

    await run_job(job)
    assert orders[:2] == orders[2:]


async def test_restart_after_each_step_withholds_no_result_from_a_saga():
    @zhero.step
    async def refuse():
        await asyncio.sleep(0.2)
        raise ValueError

    async def job():
        async def reserve():
            booked.append(await quote("hotel", 0))

        booked = []
        with pytest.raises(ValueError):  # noqa: PT011
            await asyncio.gather(reserve(), refuse())
        await zhero.sleep(DAY)
        seen.append([*booked])

    seen = []
    await run_job(job, replay=True)
    assert seen == [["hotel"]]
