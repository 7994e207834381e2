"""Tests that a replay takes the path of a timeout that has cancelled no call, and does not wait for it again."""

import asyncio
import itertools
import time
from contextlib import suppress

import anyio
import pytest

import zhero
from tests.support.steps import DAY, job_task, recording_step, run_across_deploy, run_job
from tests.support.waiting import until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

LIMIT_S = 0.25


async def with_wait(task):
    await asyncio.wait([task], timeout=LIMIT_S)


async def with_blocked_loop(task):
    asyncio.get_running_loop().call_soon(time.sleep, LIMIT_S * 0.7 * (zhero.current().attempt == 1))
    await with_wait(task)


async def with_shield(task):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.shield(task), LIMIT_S)


async def with_race(task):
    await asyncio.wait([task, asyncio.create_task(asyncio.sleep(LIMIT_S))], return_when=asyncio.FIRST_COMPLETED)


async def with_polling(task):
    for _ in range(2):
        await asyncio.sleep(LIMIT_S)


@pytest.mark.parametrize("in_branch", [False, True])
@pytest.mark.parametrize("give_up", [with_wait, with_blocked_loop, with_shield, with_race, with_polling])
async def test_step_that_was_too_slow_is_too_slow_in_every_run(give_up, in_branch):
    calls, tasks = [], []

    @zhero.step
    async def slow():
        await until(lambda: calls)

    @zhero.step
    async def refund():
        calls.append("refund")
        await tasks[-1]  # The slow step is saved first.

    async def start_slow():
        await asyncio.sleep(0)
        await slow()

    async def order():
        tasks.append(asyncio.create_task(start_slow()))
        await give_up(tasks[-1])
        await (recording_step(calls, "ship")("ship") if tasks[-1].done() else refund())

    async def job():
        await (asyncio.gather(order()) if in_branch else order())
        await zhero.sleep(DAY)

    await run_job(job)
    assert calls == ["refund"]


async def test_message_that_was_too_late_is_too_late_in_every_run():
    calls, approval = [], zhero.Message("approval", bool)

    async def job():
        await with_wait(task := asyncio.create_task(approval.receive()))
        name = "thank" if task.done() else "remind"
        await recording_step(calls, name)(name)
        return await task

    async def is_suspended():
        return (await handle.view()).is_suspended

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await until(is_suspended)
        await approval.send(handle.id, True)
        assert (await handle.result(timeout=10), calls) == (True, ["remind"])


async def test_removed_step_does_not_expire_a_timeout():
    @zhero.step
    async def slow():
        await asyncio.sleep(0.2)

    def version(has_note):
        async def job():
            task = asyncio.create_task(slow())
            if has_note:
                await asyncio.sleep(0.05)
                await recording_step([])("")
            done, _ = await asyncio.wait([task], timeout=60)
            await zhero.sleep(DAY)
            return len(done)

        return job

    assert await run_across_deploy(version(True), version(False)) == 1


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_timeout_that_has_expired_between_steps_expires_there_in_every_run(library):
    calls = []

    async def poll(expire):
        await recording_step(calls, "check")("check")
        if zhero.current().attempt == 1:
            expire()
        await asyncio.sleep(0.1)
        await recording_step(calls, "ship")("ship")

    async def job():
        with suppress(TimeoutError):
            if library == "anyio":
                with anyio.fail_after(60) as scope:
                    await poll(lambda: setattr(scope, "deadline", 0))
            else:
                async with asyncio.timeout(60) as timeout:
                    await poll(lambda: timeout.reschedule(0))
        await zhero.sleep(DAY)

    await run_job(job)
    assert calls == ["check"]


@pytest.mark.parametrize("waits_in_thread", [False, True])
async def test_cancelled_heartbeat_does_not_fail_a_later_call_of_its_step(waits_in_thread):
    calls = []
    note = recording_step(calls)

    @zhero.step
    async def work():
        await until(lambda: len(calls) > 2)

    async def heartbeat():
        for number in itertools.count():
            await note(number)
            await (asyncio.to_thread(time.sleep, 0.15) if waits_in_thread else asyncio.sleep(0.15))

    async def job():
        task = asyncio.create_task(heartbeat())
        await work()
        task.cancel()
        await zhero.sleep(DAY)
        await note("end")

    await run_job(job)
    assert calls == [*range(len(calls) - 1), "end"]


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
