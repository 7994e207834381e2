"""Mailboxes on real nodes: one that is larger than a frame, and one whose job is paused."""

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.anyio

COUNT, SIZE = 100, 60_000
pages = zhero.Message("pages", bytes, queued=True)


@zhero.task
async def read_pages(seen: list[int]) -> list[int]:
    seen = [*seen, *[(await pages.receive())[-1] for _ in range(5)]]
    if len(seen) < COUNT:
        raise zhero.Continue(seen=seen)
    return seen


async def test_mailbox_survives_a_handoff_and_a_restart(tmp_path):
    async def is_replicated():
        status = await second.status()
        return len(status.members) == 2 and not status.degraded

    async with zhero.Node([read_pages], data_dir=tmp_path / "first") as first:
        job = await read_pages.options(run_in=3600).enqueue([])
        for number in range(COUNT):
            await pages.send(job.id, bytes([number]) * SIZE)
        async with zhero.Node([read_pages], data_dir=tmp_path / "second") as second:
            await until(is_replicated)
            await first.aclose()
    async with zhero.Node([read_pages], data_dir=tmp_path / "second") as node:
        assert await node.wake(job.id)
        assert await node.result(job.id, PATIENCE_S) == [*range(COUNT)]


@zhero.task(queue="pages")
async def parse_page() -> str:
    return "page"


@zhero.task
async def pause_and_invoke() -> str:
    if zhero.current().attempt == 1:
        await zhero.current().node.pause(queue="default")
    return await parse_page.invoke()


async def test_paused_parent_stops_at_its_wait_although_its_child_is_fast():
    async def is_suspended():
        return (await node.job(job.id)).is_suspended

    async with zhero.Node([parse_page, pause_and_invoke]) as node:
        job = await pause_and_invoke.enqueue()
        await until(is_suspended)
        await node.resume(queue="default")
        assert await job.result(PATIENCE_S) == "page"
