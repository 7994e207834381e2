"""`reschedule` changes when a waiting job starts, and nothing else."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until

pytestmark = pytest.mark.anyio
started = []


@zhero.task
async def mail(name: str) -> str:
    started.append(name)
    return name


@zhero.step
async def charge() -> None:
    started.append("charge")


@zhero.task(retries=1, backoff="1h")
async def order() -> int:
    await charge()
    if zhero.current().attempt == 1:
        raise ConnectionError
    return zhero.current().attempt


@zhero.task
async def sleeper() -> None:
    await zhero.sleep("1h")


@pytest.fixture
async def node():
    started.clear()
    async with zhero.Node([mail, order, sleeper], workers=1) as node:
        yield node


async def test_job_moves_in_both_directions_and_keeps_its_id(node):
    await node.pause(mail)
    job = await mail.options(id="mail-7").enqueue("a")
    at = datetime.now(UTC) + timedelta(hours=1)
    assert await node.reschedule("mail-7", run_at=at)
    await node.resume(mail)
    view = await job.view()
    assert view.stage == "scheduled"
    assert at <= view.run_at + timedelta(milliseconds=2) < at + timedelta(minutes=1)
    assert await node.reschedule("mail-7", priority=3)
    assert ((view := await job.view()).stage, view.priority) == ("scheduled", 3)
    assert await node.reschedule("mail-7", run_in=0)
    assert await job.result(timeout=10) == "a"
    assert not await node.reschedule("mail-7", run_in="1h")


async def test_higher_priority_starts_first(node):
    await node.pause(mail)
    jobs = [await mail.enqueue(name) for name in "abc"]
    assert await node.reschedule(jobs[2].id, priority=5)
    await node.resume(mail)
    await asyncio.gather(*[job.result(timeout=10) for job in jobs])
    assert started == ["c", "a", "b"]


async def test_retry_keeps_its_steps_and_its_count(node):
    job = await order.enqueue()
    await until(lambda: started)
    while not await node.reschedule(job.id, run_in=0.01, priority=1):
        await asyncio.sleep(0.01)
    assert (await job.result(timeout=10), started) == (2, ["charge"])


async def test_suspended_job_keeps_sleeping(node):
    job = await sleeper.enqueue()
    while not (await job.view()).is_suspended:
        await asyncio.sleep(0.01)
    assert not await node.reschedule(job.id, run_in=0)


@pytest.mark.parametrize(
    ("changes", "problem"),
    variants(
        [
            ({}, "needs"),
            ({"run_in": "3h"}, "expires before"),
            ({"priority": 101}, "priority"),
            ({"run_in": "x"}, "run_in"),
        ],
        in_ci=[({}, "needs")],
    ),
)
async def test_impossible_change_is_refused(node, changes, problem):
    job = await mail.options(run_in="1h", expires="1h").enqueue("a")
    before = (await job.view()).run_at
    with pytest.raises(zhero.ParamsInvalid, match=problem):
        await node.reschedule(job.id, **changes)
    assert abs((await job.view()).run_at - before) < timedelta(seconds=1)
