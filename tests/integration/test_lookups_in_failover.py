"""Lookups through the public API find every job that exists, also while a real process is killed or blocked."""

import asyncio
import contextlib
import subprocess
import sys

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until

pytestmark = pytest.mark.anyio

MEMBER = """
import asyncio, sys, zhero

async def main():
    async with zhero.Node([]):
        print(flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(flush=True)
            sys.stdin.readline()  # One line blocks the event loop, and the next line releases it.

asyncio.run(main())
"""


@zhero.task
async def pause(seconds: float = 0) -> float:
    await asyncio.sleep(seconds)
    return seconds


@zhero.task
async def decline() -> bool:
    return False


@zhero.task(backups=0)
async def unreplicated() -> None:
    pass


async def start_member(stack):
    command = [sys.executable, "-c", MEMBER]
    member = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stack.push_async_callback(member.wait)
    stack.callback(member.stdin.close)
    await member.stdout.readline()
    return member


@contextlib.asynccontextmanager
async def blocked(member):
    member.stdin.write(b"\n")
    await member.stdout.readline()
    try:
        yield
    finally:
        member.stdin.write(b"\n")


@pytest.mark.release
@pytest.mark.parametrize("through_client", variants([False, True], in_ci=[True]))
async def test_blocked_owner_causes_no_lookup_error(through_client):
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        owner = await start_member(stack)
        node = await stack.enter_async_context(zhero.Node([decline, pause, unreplicated]))
        await until(lambda: len(node.members()) == 2)
        endpoint = next(member.endpoint for member in node.members() if member.pid != owner.pid)
        hub = await stack.enter_async_context(zhero.Client(join=[endpoint])) if through_client else node
        finished = await node.enqueue(decline)
        await finished.result()
        running = await node.enqueue(pause, {"seconds": 3600})
        stack.push_async_callback(running.cancel)

        async with blocked(owner):
            await node.enqueue(unreplicated)  # The owner is the only backup, and cannot acknowledge this log entry.
            unknown = asyncio.gather(
                *[call(job_id) for call in (hub.job, hub.stack) for job_id in ("order-18", "f" * 32)],
                asyncio.to_thread(hub.cancel_sync, "order-18"),
                return_exceptions=True,
            )
            calls = [hub.cancel(finished.id), hub.result(finished.id), hub.retry(running.id), hub.discard(running.id)]
            assert await asyncio.gather(*calls) == [False] * 4
        assert {type(error) for error in await unknown} == {zhero.JobNotFound}


@pytest.mark.slow
async def test_no_job_is_unknown_while_the_owner_is_killed():
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        members = {}
        for _ in range(2):
            member = await start_member(stack)
            members[member.pid] = member
        node = await stack.enter_async_context(zhero.Node([pause]))
        await until(lambda: len(node.members()) == 3)
        waiting = [await node.enqueue(pause, run_in=3600, id=key) for key in (None, "order-17")]
        finished = await node.enqueue(pause, id="order-16")
        await finished.result()

        members[node.owner.pid].kill()
        lookups, results = [], []
        for _ in range(50):
            lookups += [asyncio.ensure_future(call(job.id)) for job in waiting for call in (node.job, node.retry)]
            results.append(asyncio.ensure_future(node.result(finished.id)))
            await asyncio.sleep(0.02)

        answers = await asyncio.gather(*lookups, return_exceptions=True)
        assert {type(answer) for answer in answers} <= {zhero.JobView, bool, zhero.NotReached}
        assert set(await asyncio.gather(*results)) == {0}
        assert [await node.cancel(job.id) for job in waiting] == [True, True]
        with pytest.raises(zhero.JobNotFound):
            await node.job("order-18")


@pytest.mark.parametrize("key", variants([None, "order-17", "f" * 32], in_ci=["order-17"]))
async def test_job_without_a_history_entry_is_found_by_its_result(key):
    async with zhero.Node([pause], history=False) as node:
        job = await node.enqueue(pause, id=key)
        await job.result()
        view = await node.job(job.id)
        assert (view.id, view.state) == (job.id, "succeeded")


async def test_custom_id_can_be_the_generated_id_of_a_finished_job():
    async with zhero.Node([decline, pause]) as node:
        first = await node.enqueue(decline)
        await first.result()
        await node.enqueue(pause, run_in=3600, id=first.id)
        assert await node.cancel(first.id)
        assert await node.result(first.id) is False


async def test_client_gets_the_stack_from_a_cluster():
    async with zhero.Node([pause]) as node, zhero.Node([pause]), zhero.Client() as client:
        await until(lambda: len(node.members()) == 2)
        job = await node.enqueue(pause, {"seconds": 3600})
        assert "pause" in await until(lambda: client.stack(job.id))
        await job.cancel()
