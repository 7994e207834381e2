"""The program of one node in a chaos trial. The supervisor starts it with its own wall clock offset.

It reads commands as JSON lines, `[number, command, {arguments}]`, from stdin, and writes each reply, `[number, reply]`,
to stdout. It exits when stdin closes, so it cannot outlive the supervisor. The `leave` command shuts it down
gracefully. It records its runs and enqueues in the logs of `run_log.py`.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import zhero

from .run_log import LogWriter

LINE_MAX_BYTES = 1024 * 1024
writer: LogWriter
"""The log writer of this process, which the tasks use."""


async def logged_run(ms: float) -> None:
    """Sleep for `ms` milliseconds, and record the start and the end in the run log."""
    context = zhero.current()
    writer.started(context.task, context.job_id, context.number, context.token)
    if ms:
        await asyncio.sleep(ms / 1000)
    writer.ended(context.task, context.job_id, context.number, context.token)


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
    writer.started(context.task, context.job_id, context.number, context.token)
    block_loop(seconds, in_c)
    writer.ended(context.task, context.job_id, context.number, context.token)


def block_loop(seconds: float, in_c: bool) -> None:
    if in_c:
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


TASKS = {item.name: item for item in (work, other, tick, quick_tick, everywhere, block)}


class Member:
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
            writer.unsure(task, [error.job_id], called_at_s, run_in)
            return None
        except zhero.ZheroError as error:
            writer.refused(task, f"{type(error).__name__}: {error}", called_at_s)
            return None
        writer.accepted(task, [job.id], called_at_s, run_in)
        return job.id

    async def enqueue_many(self, task: str, params: dict[str, Any], count: int) -> int:
        """Enqueue `count` jobs as one batch, and return how many were accepted."""
        called_at_s = time.monotonic()
        try:
            jobs = await self._node.enqueue_many(task, [params] * count)
        except zhero.NotAccepted as error:
            writer.unsure(task, error.job_ids, called_at_s)
            return 0
        except zhero.ZheroError as error:
            writer.refused(task, f"{type(error).__name__}: {error}", called_at_s)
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
    lines = asyncio.StreamReader(LINE_MAX_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    # The trials kill nodes faster than a job could, and measure the recovery of the jobs that they interrupt.
    settings = {"data_dir": "none", "crash_delay": 0.1, "runtime_dir": Path(folder, "runtime"), **settings}
    node = zhero.Node([TASKS[item] for item in tasks], name=name, **settings)
    commands: set[asyncio.Task[None]] = set()
    async with node:
        member = Member(node)
        view = next(item for item in node.members() if item.is_me)
        _write_reply([0, {"id": view.id, "endpoint": view.endpoint}])
        while line := await lines.readline():
            number, command, arguments = json.loads(line)
            if command == "leave":
                await member.stop_load()
                _write_reply([number, await node.aclose()])
                return
            task = asyncio.create_task(_execute(number, getattr(member, command), arguments))
            commands.add(task)
            task.add_done_callback(commands.discard)
        await node.aclose(0)  # the supervisor is gone, so do not wait for running jobs


async def _execute(number: int, command: Callable[..., Awaitable[Any]], arguments: dict[str, Any]) -> None:
    try:
        answer: Any = await command(**arguments)
    except (zhero.ZheroError, TimeoutError) as error:
        answer = {"error": f"{type(error).__name__}: {error}"}
    _write_reply([number, answer])


def _write_reply(reply: list[Any]) -> None:
    try:
        print(json.dumps(reply), flush=True)
    except OSError:  # the supervisor is gone, so stdin will close too
        pass


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(message)s")
    asyncio.run(serve(**json.loads(sys.argv[1])))
