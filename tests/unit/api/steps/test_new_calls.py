"""Tests of the rule that saved work never repeats silently, and that unchanged code never breaks it."""

import asyncio
import itertools

import anyio
import pytest

import zhero
from tests.support.steps import DAY, recording_step, run_job
from tests.support.waiting import until
from zhero._api.steps import new_calls, order

pytestmark = pytest.mark.anyio


async def in_gather(call):
    await asyncio.gather(call(1), call(2))


async def in_anyio_group(call):
    async with anyio.create_task_group() as group:
        group.start_soon(call, 1)
        group.start_soon(call, 2)


async def in_consecutive_tasks(call):
    for number in (1, 2):
        await asyncio.create_task(call(number))


async def beside_a_sleep(call):
    await asyncio.gather(in_gather(call), zhero.sleep(DAY))


@pytest.mark.parametrize("combine", [in_gather, in_anyio_group, in_consecutive_tasks, beside_a_sleep])
async def test_changed_arguments_in_parallel_branches_fail_the_job_before_any_effect(combine, monkeypatch):
    monkeypatch.setattr(new_calls, "LATE_BRANCH_S", 3_600)
    calls = []
    charge = recording_step(calls, "charge")

    async def job():
        await combine(lambda customer: charge((customer, zhero.current().attempt)))
        await zhero.sleep(DAY)

    with pytest.raises(zhero.JobFailed, match=r"StepChanged: .* step charge.* `key=`"):
        await run_job(job)
    assert sorted(calls) == [(1, 1), (2, 1)]


async def test_branch_that_never_stops_working_only_delays_the_failure(monkeypatch):
    monkeypatch.setattr(new_calls, "LATE_BRANCH_S", 0.1)
    calls = []

    async def job():
        async with asyncio.TaskGroup() as group:
            heartbeat = group.create_task(asyncio.sleep(3_600))
            await group.create_task(recording_step(calls)(zhero.current().attempt))
            heartbeat.cancel()
        await zhero.sleep(DAY)

    with pytest.raises(zhero.JobFailed, match="StepChanged"):
        await run_job(job)
    assert calls == [1]


@pytest.mark.parametrize("text", ["other", "late"])
async def test_new_call_waits_for_a_branch_that_is_late(text):
    calls = []
    note, first = recording_step(calls), recording_step([], "first")

    async def late():
        await first("late")
        await asyncio.sleep(0.3)
        return await note("late")

    async def sleeper():
        await zhero.sleep(DAY)
        return await note(text)

    async def job():
        return await asyncio.gather(sleeper(), late())

    assert (await run_job(job), calls) == ([2, 1], ["late", text])


async def test_workers_that_share_a_queue_repeat_nothing():
    calls = []
    note = recording_step(calls)

    async def job():
        items = iter(range(9))

        async def worker():
            for item in items:
                await note(item)

        await asyncio.gather(worker(), worker(), worker())

    await run_job(job, replay=True)
    assert sorted(calls) == [*range(9)]


@pytest.mark.parametrize("first_delay_s", [0, 0.1])
@pytest.mark.parametrize("stops_by_event", [False, True])
async def test_heartbeat_that_a_replay_stops_sooner_does_not_fail_the_job(first_delay_s, stops_by_event, monkeypatch):
    monkeypatch.setattr(order, "LATE_TURN_S", 0)
    calls = []
    note = recording_step(calls)

    @zhero.step(key=())
    async def work():
        await until(lambda: len(calls) > 2)

    async def job():
        async def heartbeat():
            for number in itertools.count():
                await asyncio.sleep(0 if stops_by_event and not number else 0.2 if number else first_delay_s * 5)
                if stop.is_set():
                    return
                await note(number)

        task, stop = asyncio.create_task(heartbeat()), asyncio.Event()
        await work()
        stop.set() if stops_by_event else task.cancel()
        await asyncio.wait([task])
        await zhero.sleep(DAY)
        await note("end")

    await run_job(job)
    assert calls == [*range(len(calls) - 1), "end"]


async def test_workers_that_take_other_items_in_a_replay_repeat_nothing():
    calls = []
    note = recording_step(calls)

    async def job():
        items = iter(range(6))

        async def worker(is_slow):
            for item in items:
                await note(item)
                await asyncio.sleep(0.1 * (is_slow == (zhero.current().attempt == 1)))

        await asyncio.gather(worker(True), worker(False))
        await zhero.sleep(DAY)
        await note(6)

    await run_job(job)
    assert sorted(calls) == [*range(7)]


async def test_wait_that_is_cancelled_right_after_a_saved_outcome_does_not_fail_the_job():
    note = recording_step([])

    async def job():
        task = asyncio.create_task(zhero.sleep(9 * DAY))
        await note("first")
        task.cancel()
        await note("second")
        if zhero.current().attempt == 1:
            raise OSError
        await note("third")

    await run_job(job, retries=1)
