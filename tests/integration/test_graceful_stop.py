"""Tests of real jobs on a node that is shutting down."""

from __future__ import annotations

import asyncio

import pytest

import zhero
from tests.support.counts import job_count
from tests.support.seeds import variants

pytestmark = pytest.mark.anyio


async def until_draining(node):
    async with asyncio.timeout(20):
        while node.state != "draining":
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("journal", variants(["none", "configured"], in_ci=["none"]))
async def test_running_job_can_enqueue_and_await_other_jobs_during_shutdown(journal, tmp_path):
    started, results = asyncio.Event(), []

    @zhero.task(max_running=1)
    async def double(number: int) -> int:
        return 2 * number

    @zhero.task
    async def parent(api: zhero.Node) -> None:
        started.set()
        await until_draining(api)
        await zhero.current().save(1)
        results.append(await (await double.enqueue(1)).result(20))
        flow = zhero.Flow("twice")
        flow.add(double, number=flow.add(double, number=2))
        results.append(await (await flow.enqueue()).result(20))

    async with zhero.Node(tasks=[double, parent], data_dir="none" if journal == "none" else tmp_path / "journal"):
        await parent.enqueue()
        await started.wait()
    assert results == [2, 8]


@pytest.mark.release
@pytest.mark.parametrize("on_cancel", variants(["propagates", "raises"], in_ci=["propagates"]))
async def test_job_resumes_from_its_checkpoint_after_each_node_restart(on_cancel, tmp_path):
    saved = asyncio.Event()

    @zhero.task
    async def export() -> int:
        page = (zhero.current().saved or 0) + 1
        if page == 5:
            return page
        await zhero.current().save(page)
        saved.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if on_cancel == "propagates":
                raise
            raise OSError("the connection was closed") from None
        return -1

    def node():
        return zhero.Node(tasks=[export], data_dir=tmp_path / "journal", drain_timeout=0.05)

    for restart in range(4):
        async with node():
            if not restart:
                job = await export.enqueue()
            await asyncio.wait_for(saved.wait(), 20)
            saved.clear()
    async with node() as last:
        assert await last.result(job.id, 20) == 5


async def test_node_with_old_code_accepts_a_job_that_only_upgraded_nodes_can_run():
    @zhero.task(name="send")
    async def old_send(to: str) -> str:
        return "old"

    @zhero.task(name="send")
    async def send(to: str, colour: str = "red") -> str:
        return colour

    async with zhero.Node(tasks=[old_send]) as old, zhero.Client() as client:
        with pytest.raises(zhero.ParamsInvalid):
            await client.enqueue(send, {"to": "ann", "colour": "blue"})
        async with zhero.Node(tasks=[send]) as new:
            await old.result((await new.enqueue(send, {"to": "ann"})).id, 20)  # The two nodes have joined.
            await job_count(old, "global")
            jobs = [await client.enqueue(send, {"to": "ann", "colour": "blue"}) for _ in range(10)]
            assert {await job.result(20) for job in jobs} == {"blue"}


@pytest.mark.slow
async def test_draining_node_starts_no_job_that_cannot_finish_before_the_deadline(tmp_path):
    starts, later, started = [], [], asyncio.Event()

    @zhero.task(delivery="at_most_once")
    async def charge(number: int) -> None:
        starts.append(number)
        await asyncio.sleep(2)

    @zhero.task
    async def parent(api: zhero.Node) -> None:
        started.set()
        await until_draining(api)
        second = await charge.enqueue(2)
        later.append(second.id)
        await second.result()

    journal = tmp_path / "journal"
    async with zhero.Node(tasks=[charge, parent], data_dir=journal, drain_timeout=1.9):
        await (await charge.enqueue(1)).result(20)
        await parent.enqueue()
        await started.wait()
    assert starts == [1]
    async with zhero.Node(tasks=[charge], data_dir=journal) as node:
        await node.result(later[0], 30)
    assert starts == [1, 2]
