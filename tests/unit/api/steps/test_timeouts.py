"""Tests that a later run replays the timeouts of asyncio at once, and in their order among other outcomes."""

import asyncio
from contextlib import suppress

import anyio
import pytest

import zhero
from tests.support.steps import DAY, recording_step, run_job

pytestmark = pytest.mark.anyio


@zhero.step
async def work(name, seconds=0, fails=False):
    await asyncio.sleep(seconds)
    if fails:
        raise ValueError(name)


async def hang(name):
    await work(name, 60)


async def outer_timeout(seen):
    async with asyncio.timeout(1):
        with suppress(TimeoutError):
            await asyncio.wait_for(hang("search"), 0.05)
        seen.append("searched")
        await asyncio.wait_for(hang("answer"), 50)


async def timeout_before_error(seen):
    await asyncio.gather(asyncio.wait_for(hang("search"), 0.05), work("flight", 1, fails=True))


async def fallback_before_error(seen):
    async def hotel():
        try:
            await asyncio.wait_for(hang("first hotel"), 0.05)
        except TimeoutError:
            await work("second hotel")
            seen.append("booked")

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(hotel())
            group.create_task(work("flight", 1, fails=True))
    except* ValueError:
        seen.append("undo")


async def timeout_around_branches(seen):
    async def branch(name):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait_for(hang(name), 50))

    async with asyncio.timeout(0.3):
        await asyncio.gather(branch("a"), branch("b"))


async def timeout_among_results(seen):
    async def tool(name, seconds, limit):
        with suppress(TimeoutError):
            async with asyncio.timeout(limit):
                await work(name, seconds)
        seen.append(name)

    await asyncio.gather(tool("slow", 1, 50), tool("hung", 60, 0.5), tool("fast", 0, 50))


@pytest.mark.parametrize(
    ("scenario", "expected"),
    [
        (outer_timeout, ["searched", "TimeoutError"]),
        (timeout_before_error, ["TimeoutError"]),
        (fallback_before_error, ["booked", "undo"]),
        (timeout_around_branches, ["TimeoutError"]),
        (timeout_among_results, ["fast", "hung", "slow"]),
    ],
)
async def test_every_run_sees_the_same_outcomes(scenario, expected):
    runs = []

    async def job():
        runs.append(seen := [])
        try:
            await scenario(seen)
        except Exception as error:
            seen.append(type(error).__name__)
        await zhero.sleep(DAY)

    await run_job(job)
    assert runs == [expected, expected]


async def test_later_run_does_not_wait_for_a_timeout():
    async def job():
        with suppress(TimeoutError):
            await asyncio.wait_for(hang("search"), 0.05 if zhero.current().attempt == 1 else 3_600)
            return "found"
        await zhero.sleep(DAY)
        return "gave up"

    assert await run_job(job) == "gave up"


async def test_step_in_a_thread_is_refused_inside_a_timeout():
    calls = []

    async def job():
        await asyncio.wait_for(asyncio.to_thread(zhero.step(name="note")(calls.append), 1), 50)

    with pytest.raises(zhero.JobFailed, match="TaskInvalid: the step note runs in a thread"):
        await run_job(job)
    assert calls == []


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
