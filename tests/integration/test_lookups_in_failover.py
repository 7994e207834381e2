"""Lookups through the public API find every job that exists, also while a real process is killed."""

import asyncio
import contextlib
import subprocess
import sys

import pytest

import zhero
from tests.support.waiting import until

pytestmark = pytest.mark.anyio

MEMBER = """
import asyncio, sys, zhero

async def main():
    async with zhero.Node([]):
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@zhero.task
async def pause(seconds: float = 0) -> float:
    await asyncio.sleep(seconds)
    return seconds


@pytest.mark.slow
async def test_no_job_is_unknown_while_the_owner_is_killed():
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        members = {}
        for _ in range(2):
            command = [sys.executable, "-c", MEMBER]
            member = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.push_async_callback(member.wait)
            stack.callback(member.stdin.close)
            await member.stdout.readline()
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


@pytest.mark.parametrize("key", [None, "order-17", "f" * 32])
async def test_job_without_a_history_entry_is_found_by_its_result(key):
    async with zhero.Node([pause], history=False) as node:
        job = await node.enqueue(pause, id=key)
        await job.result()
        view = await node.job(job.id)
        assert (view.id, view.state) == (job.id, "succeeded")


async def test_client_gets_the_stack_from_a_cluster():
    async with zhero.Node([pause]) as node, zhero.Node([pause]), zhero.Client() as client:
        await until(lambda: len(node.members()) == 2)
        job = await node.enqueue(pause, {"seconds": 3600})
        assert "pause" in await until(lambda: client.stack(job.id))
        await job.cancel()
