"""Tests of `Limit.take`."""

from __future__ import annotations

import asyncio

import pytest

import zhero
from tests.support.waiting import until
from zhero.testing import TestNode


def test_take_needs_no_worker_and_obeys_the_rate() -> None:
    api = zhero.Limit("api", rate="1/min")

    @zhero.task(limits=[api])
    async def call() -> None: ...

    async def scenario() -> None:
        async with TestNode([call], workers=0) as node:
            await asyncio.wait_for(api.take(), 10)
            second = asyncio.ensure_future(api.take())
            await node.advance(59)
            assert not second.done()
            await node.advance(3)
            await asyncio.wait_for(second, 10)

    asyncio.run(scenario())


def test_job_that_holds_the_last_permit_can_take_its_own_limit() -> None:
    api = zhero.Limit("api", running=2)
    both_running = asyncio.Barrier(2)

    @zhero.task(limits=[api])
    async def call() -> str:
        await both_running.wait()
        await api.take()
        await both_running.wait()
        return "done"

    async def scenario() -> None:
        async with TestNode([call], workers=2):
            jobs = await call.enqueue_many([{}, {}])
            assert [await job.result(10) for job in jobs] == ["done", "done"]

    asyncio.run(scenario())


def test_take_outside_a_job_waits_for_a_concurrency_limit() -> None:
    api = zhero.Limit("api", running=1)
    started, may_finish = asyncio.Event(), asyncio.Event()

    @zhero.task(limits=[api])
    async def call() -> None:
        started.set()
        await may_finish.wait()

    async def scenario() -> None:
        async with TestNode([call]) as node:
            await call.enqueue()
            await asyncio.wait_for(started.wait(), 10)
            taken = asyncio.ensure_future(api.take())
            async with asyncio.timeout(10):
                while (await node.status()).limited != {"api": 1}:
                    await asyncio.sleep(0)
            may_finish.set()
            await asyncio.wait_for(taken, 10)

    asyncio.run(scenario())


@pytest.mark.anyio
async def test_abandoned_take_uses_no_rate() -> None:
    api = zhero.Limit("api", rate="1/min")

    @zhero.task(limits=[api])
    async def call() -> None: ...

    async def has_withdrawn_all() -> bool:
        return sum(counts["cancelled"] for counts in (await node.stats()).tasks.values()) == 3

    async with TestNode([call]) as node:
        await api.take()
        for abandoned in (asyncio.wait_for(api.take(2), 0.001), asyncio.to_thread(api.take_sync, timeout=0.001)):
            with pytest.raises(TimeoutError):
                await abandoned
        await until(has_withdrawn_all)
        job = await call.enqueue()
        assert job.id in [event.id for event in await node.advance(63)]
