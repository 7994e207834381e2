"""Tests of `zhero.sleep`, and of what a suspension does to a job."""

import asyncio
import random
import time
from datetime import UTC, datetime, timedelta

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, finished_after_days, job_task, recording_step, run_job
from zhero._runtime.driver.driver import Driver
from zhero.testing import TestNode, override_node

pytestmark = pytest.mark.anyio


async def test_advancing_by_the_length_of_the_sleeps_ends_them_and_no_sooner():
    async def job():
        for _ in range(7):
            await zhero.sleep(timedelta(days=1))
        await zhero.sleep(0.5)

    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        assert await node.advance(7 * DAY - 5) == []
        assert [event.kind for event in await node.advance(5.5)] == ["succeeded"]


async def test_advancing_ends_a_sleep_whose_job_is_still_unwinding():
    is_unwinding = asyncio.Event()

    async def job():
        try:
            await zhero.sleep(DAY)
        finally:
            is_unwinding.set()
            await asyncio.sleep(0.2)

    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        await asyncio.wait_for(is_unwinding.wait(), 10)
        assert [event.kind for event in await node.advance(DAY)] == ["succeeded"]


async def test_advancing_ends_all_sleeps_if_moving_the_clock_takes_time(monkeypatch):
    skip = Driver.skip
    monkeypatch.setattr(Driver, "skip", lambda *args: skip(*args) or time.sleep(0.1))

    async def job():
        await zhero.sleep(DAY)
        await zhero.sleep(DAY)

    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        assert [event.kind for event in await node.advance(2 * DAY)] == ["succeeded"]


async def test_end_of_a_sleep_is_fixed_when_it_is_first_reached():
    now = datetime(2030, 1, 1, tzinfo=UTC)

    async def job():
        await zhero.sleep(now + timedelta(days=zhero.current().attempt))
        await zhero.sleep(-1)
        await zhero.sleep(now)

    async with TestNode([job_task(job)], now=now) as node:
        handle = await node.enqueue("job")
        await node.advance(DAY / 2)
        assert not await handle.wake()
        assert await node.advance(DAY / 4) == []
        assert [event.kind for event in await node.advance(DAY / 4)] == ["succeeded"]


@pytest.mark.parametrize("name", variants(["", "trial"], in_ci=["trial"]))
async def test_sleep_keeps_its_end_if_its_duration_changes(name):
    async with TestNode([job_task(lambda: zhero.sleep(DAY, name=name))]) as node:
        await node.enqueue("job")
        await node.advance()
        node.set_tasks([job_task(lambda: zhero.sleep(2 * DAY, name=name))])
        assert await node.advance(DAY - 10) == []
        assert len(await node.advance(20)) == 1


async def test_suspended_job_holds_no_slot_or_permit_and_uses_no_retry_or_timeout():
    @zhero.task(max_running=1, timeout=5)
    async def nap(days: int):
        await zhero.sleep(days * DAY)
        return zhero.current().tries

    async with TestNode([nap], workers=1) as node:
        long, short = await nap.enqueue(5), await nap.enqueue(1)
        assert [event.id for event in await node.advance(5 * DAY)] == [short.id, long.id]
        assert await long.result(timeout=10) == 1


async def test_suspended_job_keeps_its_position_in_strict_order():
    @zhero.task(limits=[zhero.Limit("naps", in_order=True)])
    async def nap(days: int):
        await zhero.sleep(days * DAY)

    async with TestNode([nap]) as node:
        long, short = await nap.enqueue(5), await nap.enqueue(1)
        assert [event.id for event in await node.advance(7 * DAY)] == [long.id, short.id]


async def test_short_sleep_does_not_suspend_the_job():
    async def job():
        await zhero.sleep(0.05)
        return zhero.current().attempt

    async with zhero.Node([job_task(job)]) as node:
        assert await (await node.enqueue("job")).result(timeout=10) == 1


async def test_job_is_suspended_only_when_the_other_branches_have_finished_their_steps():
    calls = []

    @zhero.step
    async def slow(number):
        await asyncio.sleep(0.06)
        calls.append(number)

    async def work():
        for number in range(3):
            await asyncio.gather(slow(number))

    async def job():
        await asyncio.gather(zhero.sleep(DAY), work())

    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        await node.advance()
        assert calls == [0, 1, 2]


async def test_suspension_passes_exception_handlers_and_runs_no_step_in_a_finally_block():
    events = []
    note = recording_step(events)

    async def job():
        try:
            await asyncio.gather(zhero.sleep(DAY), return_exceptions=True)
            events.append("after gather")
            await zhero.sleep(DAY)
        except Exception:
            events.append("caught")
        finally:
            events.append("finally")
            await note("cleanup")

    await run_job(job)
    assert events == ["finally", "after gather", "finally", "after gather", "finally", "cleanup"]


def test_plain_function_is_suspended_even_if_it_swallows_every_exception():
    events = []
    note = zhero.step(name="note")(events.append)

    @zhero.task
    def nap():
        try:
            zhero.sleep_sync(DAY)
        except Exception:
            events.append("caught")
        except BaseException:
            return "too early"
        finally:
            events.append("finally")
        note("end")
        return "done"

    with override_node([nap]) as node:
        job = nap.enqueue_sync()
        node.advance_sync(DAY)
        assert (job.result_sync(timeout=10), events) == ("done", ["finally", "finally", "end"])


async def test_inline_enqueue_waits_for_a_job_that_is_replayed():
    calls = []
    note = recording_step(calls)

    async def job():
        for text in "abc":
            await note(text)
        calls.append("end")

    async with TestNode([job_task(job)], inline=True, replay=True) as node:
        await node.enqueue("job")
        assert calls == [*"abc", "end"]


@pytest.mark.parametrize("until", ["1", None, float("nan"), datetime(2030, 1, 1), timedelta(days=10_000)])
async def test_invalid_sleep_is_refused(until):
    with pytest.raises(zhero.JobFailed, match=r"ParamsInvalid: zhero.sleep"):
        await run_job(lambda: zhero.sleep(until))


async def test_sleep_outside_a_job_is_refused():
    with pytest.raises(zhero.NotRunning, match="outside a job"):
        await zhero.sleep(DAY)
    with pytest.raises(zhero.NotRunning, match=r"await zhero.sleep"):
        zhero.sleep_sync(DAY)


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
    ],
)
async def test_sleep_keeps_its_end_when_a_deploy_changes_its_duration(before, deployed_on, after, finished_on):
    async with TestNode([program(before)]) as node:
        job = await node.enqueue("job")
        await node.advance(deployed_on * DAY)
        node.set_tasks([program(after)])
        assert deployed_on + await finished_after_days(node) == finished_on
        await job.result(timeout=10)


@pytest.mark.parametrize("branch_count", variants([0, 3], in_ci=[3]))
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
