"""Broadcast a job to every node with `scope="all"`.

    python examples/broadcast.py

The example runs one node in this process and two more with `zhero run`, which loads this file. Each current member runs
the job once, and the job's result contains the outcome on each of them.
"""

import asyncio
import os
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import zhero

CLUSTER = "example-broadcast"

settings = {"debug": False}
"""Per-process state, which a broadcast can change in all processes."""


@zhero.task(scope="all")
async def set_debug(on: bool) -> int:
    settings["debug"] = on
    return os.getpid()


@zhero.task(scope="all")
async def check_disk(needed_bytes: int) -> str:
    if zhero.current().node.name == "web-1":
        raise OSError(f"less than {needed_bytes} bytes are free")
    return "enough"


@asynccontextmanager
async def running_node(name: str) -> AsyncGenerator[None]:
    """Run a node in a subprocess, and shut it down gracefully on exit."""
    command = [sys.executable, "-m", "zhero", "run", "--tasks", __file__, "--cluster", CLUSTER, "--name", name]
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.DEVNULL)
    try:
        yield
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


async def wait_for_members(node: zhero.Node) -> None:
    """Wait until all three members have announced their tasks and worker slots, so that the broadcast skips none."""

    def is_ready(member: zhero.MemberView) -> bool:
        return member.standing == "alive" and "set_debug" in member.tasks and member.slots > 0

    async with asyncio.timeout(30):
        while sum(map(is_ready, node.members())) < 3:
            await asyncio.sleep(0.05)


async def main() -> None:
    async with (
        zhero.Node(tasks=[set_debug, check_disk], name="web-1", cluster=CLUSTER) as node,
        running_node("web-2"),
        running_node("web-3"),
    ):
        await wait_for_members(node)
        job = await set_debug.enqueue(True)
        outcomes = await job.result(timeout=20)
        print("succeeded everywhere:", outcomes.ok)
        for member, pid in sorted(outcomes.results().items()):
            print(f"{member}: done in {'this process' if pid == os.getpid() else 'another process'}")
        print("debug:", settings["debug"])

        disk_job = await check_disk.enqueue(1_000_000_000)
        disk_outcomes = await disk_job.result(timeout=20)  # does not raise if the job fails on some nodes
        print("succeeded everywhere:", disk_outcomes.ok)
        print("enough space on:", sorted(disk_outcomes.results()))
        for member, error in disk_outcomes.failed.items():
            print(f"{member}: {error}")


if __name__ == "__main__":
    asyncio.run(main())
