"""Tests that a timer which a replay could not repeat is refused before the call has any effect."""

import asyncio
from contextlib import suppress

import pytest

import zhero
from tests.support.steps import DAY, recording_step, run_job

pytestmark = pytest.mark.anyio

approval = zhero.Message("approval", bool)


async def with_wait(call):
    await asyncio.wait([asyncio.create_task(call)], timeout=DAY)


async def with_wait_around_gather(call):
    await asyncio.wait([asyncio.gather(call)], timeout=DAY)


async def with_wait_around_a_group(call):
    await with_wait(in_group(call))


async def with_shield(call):
    await asyncio.wait_for(asyncio.shield(call), DAY)


async def with_timeout_around_wait(call):
    async with asyncio.timeout(DAY):
        await asyncio.wait([asyncio.create_task(call)])


async def with_race(call):
    await asyncio.wait(map(asyncio.create_task, [call, asyncio.sleep(DAY)]), return_when=asyncio.FIRST_COMPLETED)


async def with_as_completed(call):
    for future in asyncio.as_completed([call], timeout=DAY):
        await future


async def with_call_later(call):
    timer = asyncio.get_running_loop().call_later(DAY, asyncio.current_task().cancel)
    try:
        await call
    finally:
        timer.cancel()


class OwnTimeout:
    def __enter__(self):
        self.timer = asyncio.get_running_loop().call_later(DAY, self.__exit__)

    def __exit__(self, *error):
        self.timer.cancel()


async def with_own_timeout(call):
    with OwnTimeout():
        await asyncio.gather(call)


@pytest.mark.parametrize(
    "limit",
    [
        *(with_wait, with_wait_around_gather, with_wait_around_a_group, with_shield, with_timeout_around_wait),
        *(with_race, with_as_completed, with_call_later, with_own_timeout),
    ],
)
async def test_other_timer_fails_the_job_before_the_step_runs(limit):
    calls = []

    async def job():
        with suppress(Exception):
            await limit(recording_step(calls)("ship"))

    with pytest.raises(zhero.JobFailed, match=r"the step note is limited by .* Use `timeout=`"):
        await run_job(job, retries=1)
    assert calls == []


async def test_timer_that_is_set_after_a_wait_has_begun_fails_the_job():
    async def job():
        task = asyncio.create_task(approval.receive())
        await recording_step([])("")
        await asyncio.wait([task], timeout=DAY)

    with pytest.raises(zhero.JobFailed, match=r"the message approval is limited by the timeout of `asyncio.wait`"):
        await run_job(job)


async def in_group(call):
    async with asyncio.TaskGroup() as group:
        group.create_task(call)


async def beside_a_timeout(call):
    async with asyncio.TaskGroup() as group:
        group.create_task(call)
        await asyncio.wait_for(asyncio.sleep(0.05), DAY)


async def beside_an_unrelated_timer(call):
    timer = asyncio.get_running_loop().call_later(DAY, print)
    await asyncio.gather(call, asyncio.sleep(0.05))
    timer.cancel()


async def racing_with_a_durable_sleep(call):
    tasks = [*map(asyncio.create_task, [call, zhero.sleep(DAY)])]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[1].cancel()


async def shielded_inside_out(call):
    await asyncio.shield(asyncio.wait_for(in_group(call), DAY))


@pytest.mark.parametrize(
    "combine", [beside_a_timeout, beside_an_unrelated_timer, racing_with_a_durable_sleep, shielded_inside_out]
)
async def test_timer_that_does_not_limit_the_call_or_cancels_it_is_accepted(combine):
    calls = []

    async def job():
        await combine(recording_step(calls)("ship"))
        await zhero.sleep(DAY)
        await recording_step(calls)("survey")

    await run_job(job)
    assert calls == ["ship", "survey"]


async def test_polling_that_decides_otherwise_in_a_replay_fails_the_job_before_the_other_effect():
    calls = []

    @zhero.step
    async def slow():
        await asyncio.sleep(0.3)

    async def job():
        task = asyncio.create_task(slow())
        await asyncio.sleep(0.1 * zhero.current().attempt ** 3)
        name = "ship" if task.done() else "refund"
        await task
        await recording_step(calls, name)(name)
        await zhero.sleep(DAY)

    with pytest.raises(zhero.JobFailed, match="StepChanged"):
        await run_job(job)
    assert calls == ["refund"]
