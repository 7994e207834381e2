"""Tests of branches that reach a semaphore in another order than in the earlier run."""

import asyncio

import anyio
import pytest

import zhero
from tests.support.steps import DAY, recording_step, run_job
from zhero._api.steps import new_calls

pytestmark = pytest.mark.anyio


def reversing_job(calls, permits, argument=lambda number: number, kind=asyncio.BoundedSemaphore):
    async def job():
        async def branch(number):
            async with semaphore:
                await recording_step(calls)(argument(number))
                await zhero.sleep(DAY)

        semaphore = kind(permits)
        await asyncio.gather(*map(branch, sorted(range(6), reverse=zhero.current().attempt > 1)))
        return zhero.current().attempt

    return job


@pytest.mark.parametrize("kind", [asyncio.BoundedSemaphore, anyio.Semaphore, anyio.CapacityLimiter])
async def test_saved_calls_pass_a_semaphore_first_and_its_limit_holds(kind):
    assert await run_job(reversing_job(calls := [], 2, kind=kind)) >= 4  # three rounds of sleeps
    assert sorted(calls) == [*range(6)]


async def test_changed_arguments_behind_a_semaphore_fail_the_job():
    with pytest.raises(zhero.JobFailed, match="StepChanged"):
        await run_job(reversing_job(calls := [], 2, lambda number: (number, zhero.current().attempt)))
    assert calls == [(0, 1), (1, 1)]


async def test_mutex_is_not_released():
    with pytest.raises(zhero.JobFailed, match=r"StepChanged: .* order of parallel branches"):
        await run_job(reversing_job(calls := [], 1))
    assert calls == [0]


async def test_semaphore_is_released_without_waiting_for_other_work(monkeypatch):
    monkeypatch.setattr(new_calls, "LATE_BRANCH_S", 3_600)
    calls = []

    async def job():
        async def branch(number):
            async with semaphore:
                await recording_step(calls)(number)

        semaphore, numbers = asyncio.Semaphore(2), sorted(range(6), reverse=zhero.current().attempt > 1)
        for future in asyncio.as_completed([asyncio.create_task(branch(number)) for number in numbers]):
            await future

    await run_job(job, replay=True)
    assert sorted(calls) == [*range(6)]
