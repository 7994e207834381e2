"""Enqueue and inspect jobs from a short-lived client that does not join the cluster.

    python examples/client.py

The example starts `zhero run` in another process, with this file as its task file. The client finds that node by the
cluster name, and needs to know only the names of the tasks.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager

import zhero

CLUSTER = "example-client"


@zhero.task
async def convert(celsius: float) -> float:
    return celsius * 9 / 5 + 32


@asynccontextmanager
async def running_node() -> AsyncGenerator[None]:
    """Run a node in a subprocess, and shut it down gracefully on exit."""
    command = [sys.executable, "-m", "zhero", "run", "--tasks", __file__, "--cluster", CLUSTER, "--name", "worker-1"]
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.DEVNULL)
    try:
        yield
    finally:
        if process.returncode is None:
            process.terminate()
        print("node exited with", await process.wait())


async def connect(stack: AsyncExitStack) -> zhero.Client:
    """Wait until the node is reachable, and return a client that the stack will close."""
    async with asyncio.timeout(20):
        while True:
            try:
                return await stack.enter_async_context(zhero.Client(CLUSTER))
            except zhero.NotReached:
                await asyncio.sleep(0.05)


async def main() -> None:
    async with running_node(), AsyncExitStack() as stack:
        client = await connect(stack)
        job = await client.enqueue("convert", {"celsius": 100})
        print("100 degrees:", await job.result(timeout=5))

        jobs = await client.enqueue_many("convert", [{"celsius": celsius} for celsius in (0, 20, 37)])
        print("0, 20, 37 degrees:", [await job.result(timeout=5) for job in jobs])

        later = await client.enqueue("convert", {"celsius": -40}, run_in=3600)
        print("delayed:", (await client.status()).queues["delayed"])
        print("cancelled:", await client.cancel(later.id))
        status = await client.status()
        print("members:", [member.name for member in status.members])


if __name__ == "__main__":
    asyncio.run(main())
