"""Tests that a timer comes before an outcome in every run or in none, even if no call lies between the two."""

import asyncio

import pytest

import zhero
from tests.support.steps import DAY, recording_step, run_job
from tests.unit.steps.test_pauses import LIMIT_S, with_race, with_shield, with_wait

pytestmark = pytest.mark.anyio


@zhero.step
async def deliver(delay_s: float) -> None:
    await asyncio.sleep(delay_s)


async def twice_beside_a_heartbeat(task):
    async def beat():
        while True:
            await asyncio.sleep(LIMIT_S / 5)

    heartbeat = asyncio.create_task(beat())
    for _ in range(2):
        await asyncio.wait([task], timeout=LIMIT_S)
    heartbeat.cancel()


@pytest.mark.parametrize("after_a_step", [False, True])
@pytest.mark.parametrize("in_branch", [False, True])
@pytest.mark.parametrize("give_up", [with_wait, with_shield, with_race, twice_beside_a_heartbeat])
async def test_step_that_is_awaited_after_its_time_is_late_in_every_run(give_up, in_branch, after_a_step):
    @zhero.step
    async def slow():
        await has_given_up.wait()

    async def order():
        task = asyncio.create_task(slow())
        if after_a_step:
            await recording_step([])("")
        await give_up(task)
        seen.append(task.done())
        has_given_up.set()
        await task

    async def job():
        await (asyncio.gather(order()) if in_branch else order())
        await zhero.sleep(DAY)

    seen, has_given_up = [], asyncio.Event()
    await run_job(job)
    assert seen == [False, False]


async def test_timer_that_was_not_needed_does_not_expire_a_later_one():
    async def job():
        task, answer = asyncio.create_task(deliver(3 * LIMIT_S)), asyncio.Event()
        asyncio.get_running_loop().call_later(0.1 * (zhero.current().attempt == 1), answer.set)
        await asyncio.wait([asyncio.create_task(answer.wait())], timeout=2 * LIMIT_S)
        done, _ = await asyncio.wait([task], timeout=4)
        seen.append(len(done))
        await zhero.sleep(DAY)

    seen = []
    await run_job(job)
    assert seen == [1, 1]


@pytest.mark.parametrize("permits", [1, 2])
@pytest.mark.parametrize("has_fallback", [False, True])
async def test_timeout_that_has_expired_at_a_semaphore_expires_there_in_every_run(has_fallback, permits):
    async def fetch(number, semaphore, deadline):
        try:
            async with asyncio.timeout_at(deadline), semaphore:
                await deliver(60 * number * (number >= permits) + number / 1000)
                return "done"
        except TimeoutError:
            return await recording_step([])(number) and "late" if has_fallback else "late"

    async def job():
        semaphore, deadline = asyncio.Semaphore(permits), asyncio.get_running_loop().time() + 1.5
        seen.append(await asyncio.gather(*[fetch(number, semaphore, deadline) for number in range(3 * permits)]))
        steps = (await zhero.current().node.job(zhero.current().job_id)).steps
        await zhero.sleep(DAY)
        return [step.name for step in steps].count("deliver")

    seen = []
    assert await run_job(job) == 2 * permits
    assert seen == [["done"] * permits + ["late"] * 2 * permits] * 2
