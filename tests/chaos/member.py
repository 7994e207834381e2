"""The program of one node in a chaos trial. The supervisor starts it with its own wall clock offset.

The `leave` command shuts it down gracefully. It records its runs and enqueues in the run log.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import logging
import sys
import time
from pathlib import Path
from typing import Any

import zhero
from tests.support.member_commands import serve_commands
from tests.support.run_log import LogWriter

writer: LogWriter
"""The log writer of this process, which the tasks use."""


async def logged_run(ms: float) -> None:
    """Sleep for `ms` milliseconds, and record the start and the end in the run log."""
    context = zhero.current()
    writer.started(context)
    if ms:
        await asyncio.sleep(ms / 1000)
    writer.ended(context)


@zhero.task(announce=False)
async def work(ms: float = 0) -> None:
    await logged_run(ms)


@zhero.task(announce=False)
async def other(ms: float = 0) -> None:
    """Do the same work as `work`, under a second task name."""
    await logged_run(ms)


@zhero.task(announce=False, frequency="1s")
async def tick() -> None:
    await logged_run(20)


@zhero.task(announce=False, frequency="100ms")
async def quick_tick() -> None:
    await logged_run(0)


@zhero.task(announce=False, scope="all")
async def everywhere(ms: float = 0) -> str:
    await logged_run(ms)
    node: zhero.Node = zhero.current().node
    return node.name


@zhero.task(announce=False)
async def block(seconds: float, in_c: bool = False) -> None:
    """Block the event loop. With `in_c`, also hold the GIL, so that no other thread runs."""
    context = zhero.current()
    writer.started(context)
    block_loop(seconds, in_c)
    writer.ended(context)


def block_loop(seconds: float, in_c: bool) -> None:
    if in_c:
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


TASKS = {item.name: item for item in (work, other, tick, quick_tick, everywhere, block)}


class Commands:
    """The commands that the supervisor can send. Each method is one command."""

    def __init__(self, node: zhero.Node) -> None:
        self._node = node
        self._loads: list[asyncio.Task[None]] = []
        self._is_load_stopped = False

    async def enqueue(self, task: str, params: dict[str, Any], run_in: float = 0.0, priority: int = 0) -> str | None:
        """Enqueue one job, and return its id, or None if it was not accepted for certain."""
        called_at_s = time.monotonic()
        try:
            job = await self._node.enqueue(task, params, run_in=run_in or None, priority=priority)
        except zhero.NotAccepted as error:
            writer.unsure([error.job_id])
            return None
        except zhero.ZheroError as error:
            writer.refused(error)
            return None
        writer.accepted(task, [job.id], called_at_s, run_in)
        return job.id

    async def enqueue_many(self, task: str, params: dict[str, Any], count: int) -> int:
        """Enqueue `count` jobs as one batch, and return how many were accepted."""
        called_at_s = time.monotonic()
        try:
            jobs = await self._node.enqueue_many(task, [params] * count)
        except zhero.NotAccepted as error:
            writer.unsure(error.job_ids)
            return 0
        except zhero.ZheroError as error:
            writer.refused(error)
            return 0
        writer.accepted(task, [job.id for job in jobs], called_at_s)
        return len(jobs)

    async def delayed(self, task: str, params: dict[str, Any], count: int, first: float, last: float) -> int:
        """Enqueue `count` jobs with delays spread evenly from `first` to `last` seconds. Count those accepted."""
        step = (last - first) / max(1, count - 1)
        ids: list[str | None] = []
        for begin in range(0, count, 100):
            numbers = range(begin, min(begin + 100, count))
            ids += await asyncio.gather(*(self.enqueue(task, params, run_in=first + step * item) for item in numbers))
        return sum(item is not None for item in ids)

    async def load(self, task: str, params: dict[str, Any], gap: float, at_once: int = 1) -> None:
        """Start `at_once` callers that each enqueue a job every `gap` seconds, until `stop_load` is called."""

        async def caller() -> None:
            while not self._is_load_stopped:
                await self.enqueue(task, params)
                await asyncio.sleep(gap)

        self._is_load_stopped = False
        self._loads += [asyncio.create_task(caller()) for _ in range(at_once)]

    async def stop_load(self) -> None:
        """Stop the callers that `load` started, and wait for their last enqueue calls."""
        self._is_load_stopped = True
        await asyncio.gather(*self._loads)
        self._loads.clear()

    async def leave(self) -> int:
        """Shut down gracefully, and return the number of jobs that were not handed off."""
        await self.stop_load()
        return await self._node.aclose()

    async def state(self) -> dict[str, Any]:
        """Return this node's view of the cluster."""
        members = self._node.members()
        owner = self._node.owner
        return {
            "alive": sorted(item.name for item in members if item.standing == "alive" and not item.lagging),
            "tasks": min(len(item.tasks) for item in members if item.standing == "alive"),
            "owner": owner.name if owner is not None else None,
            "degraded": sum(item.degraded for item in members if item.is_me),
        }

    async def queues(self) -> dict[str, int]:
        """Return the cluster-wide length of each queue."""
        return {name: (await self._node.status()).queues[name] for name in ("global", "delayed", "processing")}

    async def outcomes(self, job: str, timeout: float) -> dict[str, str]:
        """Wait for a broadcast job, and return its status by member name."""
        outcomes: zhero.Outcomes[str] = await self._node.result(job, timeout)
        return {name: item.status for name, item in outcomes.items()}

    async def block_loop(self, seconds: float, in_c: bool = False) -> None:
        """Block this process's event loop just after the reply is sent. With `in_c`, block all its threads."""
        asyncio.get_running_loop().call_later(0.01, block_loop, seconds, in_c)


async def serve(name: str, folder: str, settings: dict[str, Any], tasks: list[str]) -> None:
    """Run a node and execute commands until stdin closes."""
    global writer
    writer = LogWriter(Path(folder), name)
    # The trials kill nodes faster than a job could, and measure the recovery of the jobs that they interrupt.
    settings = {"data_dir": "none", "crash_delay": 0.1, "runtime_dir": Path(folder, "runtime"), **settings}
    node = zhero.Node([TASKS[item] for item in tasks], name=name, **settings)
    async with node:
        await serve_commands(Commands(node))
        await node.aclose(0)  # the supervisor is gone, so do not wait for running jobs


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(message)s")
    asyncio.run(serve(**json.loads(sys.argv[1])))
