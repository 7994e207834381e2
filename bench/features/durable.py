"""Scenarios for durable steps, child jobs, messages and streams."""

import asyncio

import zhero
from zhero.testing import TestNode

from .rig import Rig, finish, scenario
from .tasks import TASKS, approval, await_approval, chat, fetch_all, import_rows, lines, poll, ship_all, talk

IDLE_S = 4


@scenario(170)
async def steps(rig: Rig) -> None:
    async with rig.row("Step: in sequence"):
        job = await fetch_all.enqueue(rig.count)
        await rig.until_drained()
    async with rig.row("Step: replay"):
        await approval.send(job.id, True)
        await job.result()
    async with rig.row("Step: `gather`"):
        await finish([await fetch_all.enqueue(rig.count, at_once=True)])
    async with rig.row("Checkpoint and progress"):
        await finish([await import_rows.enqueue(rig.count)])


@scenario(35)
async def sleeps(rig: Rig) -> None:
    async with rig.row("Loop of a step and a short sleep"):
        await finish([await poll.enqueue(rig.count, "2ms")])


@scenario(35, has_cluster=False)
async def long_sleeps(rig: Rig) -> None:
    async with TestNode(TASKS) as node, rig.row("Loop of a step and a long sleep, on a `TestNode`"):
        await poll.enqueue(rig.count, "2h")
        await node.advance(7200 * (rig.count + 1), timeout=600)


@scenario(45)
async def children(rig: Rig) -> None:
    for name, at_once in ("in sequence", False), ("`gather`", True):
        async with rig.row(f"Child job: {name}"):
            await finish([await ship_all.enqueue(rig.count, at_once)])


@scenario(60)
async def messages(rig: Rig) -> None:
    job = await chat.enqueue(rig.count, waits=True)
    async with rig.row("Queued message: send"):
        for number in range(rig.count):
            await lines.send(job.id, f"line {number}")
    async with rig.row("Queued message: read a backlog"):
        await approval.send(job.id, True)
        await job.result()
    async with rig.row("Queued message: answered one at a time"):
        parts = (job := await chat.enqueue(rig.count)).stream()
        for number in range(rig.count):
            await lines.send(job.id, f"line {number}")
            await anext(parts)
        await parts.aclose()
    async with rig.row("Queued message that starts a job"):
        for number in range(rig.count):
            await lines.send(f"chat-{number}", "hello", start=chat, params={"count": 1})
        await rig.until_drained()


@scenario(100)
async def suspensions(rig: Rig) -> None:
    async def read(job: zhero.Job[None]) -> None:
        async for _ in job.stream():
            pass

    async with rig.row("Suspend a job"):
        jobs = await await_approval.enqueue_many([dict[str, object]()] * rig.count)
        await rig.until_drained()
    readers = [asyncio.create_task(read(job)) for job in jobs]
    await rig.until_idle()
    async with rig.row("One idle second of the cluster, with a reader for each job", IDLE_S):
        await asyncio.sleep(IDLE_S)
    for reader in readers:
        reader.cancel()
    await asyncio.wait(readers)
    async with rig.row("Wake a job with a message, and finish it"):
        await asyncio.gather(*[approval.send(job.id, True) for job in jobs])
        await rig.until_drained()


@scenario(2_300)
async def streams(rig: Rig) -> None:
    async with rig.row("`emit` with a reader"):
        async for _ in (await talk.enqueue(rig.count)).stream():
            pass
