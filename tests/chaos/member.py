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
pen: LogWriter
"""The log writer of this process, which the tasks use."""


async def write_down(ms: float) -> None:
    """Sleep for `ms` milliseconds, and record the start and the end in the run log."""
    it = zhero.current()
    pen.started(it.task, it.job_id, it.number, it.token)
    if ms:
        await asyncio.sleep(ms / 1000)
    pen.ended(it.task, it.job_id, it.number, it.token)


@zhero.task(announce=False)
async def work(ms: float = 0) -> None:
    await write_down(ms)


@zhero.task(announce=False)
async def other(ms: float = 0) -> None:
    """Do the same work as `work`, under a second task name."""
    await write_down(ms)


@zhero.task(announce=False, frequency=1000)
async def tick() -> None:
    await write_down(20)


@zhero.task(announce=False, frequency=100)
async def quick_tick() -> None:
    await write_down(0)


@zhero.task(announce=False, scope="all")
async def everywhere(ms: float = 0) -> str:
    await write_down(ms)
    node: zhero.Node = zhero.current().node
    return node.name


@zhero.task(announce=False)
async def block(seconds: float, in_c: bool = False) -> None:
    """Block the event loop. With `in_c`, also hold the GIL, so that no other thread runs."""
    it = zhero.current()
    pen.started(it.task, it.job_id, it.number, it.token)
    block_loop(seconds, in_c)
    pen.ended(it.task, it.job_id, it.number, it.token)


def block_loop(seconds: float, in_c: bool) -> None:
    if in_c:
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


TASKS = {it.name: it for it in (work, other, tick, quick_tick, everywhere, block)}


class Member:
    """The commands that the supervisor can send. Each method is one command."""

    def __init__(self, node: zhero.Node) -> None:
        self._node = node
        self._loads: list[asyncio.Task[None]] = []
        self._rests = False

    async def enqueue(self, task: str, params: dict[str, Any], run_in: float = 0.0, priority: int = 0) -> str | None:
        """Enqueue one job, and return its id, or None if it was not accepted for certain."""
        asked_at_s = time.monotonic()
        try:
            job = await self._node.enqueue(task, params, run_in=run_in or None, priority=priority)
        except zhero.NotAccepted as error:
            pen.unsure(task, [error.job_id], asked_at_s, run_in)
            return None
        except zhero.ZheroError as error:
            pen.refused(task, f"{type(error).__name__}: {error}", asked_at_s)
            return None
        pen.accepted(task, [job.id], asked_at_s, run_in)
        return job.id

    async def enqueue_many(self, task: str, params: dict[str, Any], count: int) -> int:
        """Enqueue `count` jobs as one batch, and return how many were accepted."""
        asked_at_s = time.monotonic()
        try:
            jobs = await self._node.enqueue_many(task, [params] * count)
        except zhero.NotAccepted as error:
            pen.unsure(task, error.job_ids, asked_at_s)
            return 0
        except zhero.ZheroError as error:
            pen.refused(task, f"{type(error).__name__}: {error}", asked_at_s)
            return 0
        pen.accepted(task, [job.id for job in jobs], asked_at_s)
        return len(jobs)

    async def delayed(self, task: str, params: dict[str, Any], count: int, first: float, last: float) -> int:
        """Enqueue `count` jobs with delays spread evenly from `first` to `last` seconds. Count those accepted."""
        step = (last - first) / max(1, count - 1)
        ids: list[str | None] = []
        for begin in range(0, count, 100):
            some = range(begin, min(begin + 100, count))
            ids += await asyncio.gather(*(self.enqueue(task, params, run_in=first + step * it) for it in some))
        return sum(it is not None for it in ids)

    async def load(self, task: str, params: dict[str, Any], gap: float, at_once: int = 1) -> None:
        """Start `at_once` callers that each enqueue a job every `gap` seconds, until `stop_load` is called."""

        async def caller() -> None:
            while not self._rests:
                await self.enqueue(task, params)
                await asyncio.sleep(gap)

        self._rests = False
        self._loads += [asyncio.create_task(caller()) for _ in range(at_once)]

    async def stop_load(self) -> None:
        """Stop the callers that `load` started, and wait for their last enqueue calls."""
        self._rests = True
        await asyncio.gather(*self._loads)
        self._loads.clear()

    async def state(self) -> dict[str, Any]:
        """Return this node's view of the cluster."""
        members = self._node.members()
        owner = self._node.owner
        return {
            "alive": sorted(it.name for it in members if it.standing == "alive" and not it.lagging),
            "tasks": min(len(it.tasks) for it in members if it.standing == "alive"),
            "owner": owner.name if owner is not None else None,
            "degraded": sum(it.degraded for it in members if it.is_me),
        }

    async def queues(self) -> dict[str, int]:
        """Return the cluster-wide length of each queue."""
        return {name: await self._node.queue_length(name) for name in ("global", "delayed", "processing")}

    async def outcomes(self, job: str, timeout: float) -> dict[str, str]:
        """Wait for a broadcast job, and return its status by member name."""
        told: zhero.Outcomes[str] = await self._node.result(job, timeout)
        return {name: it.status for name, it in told.items()}

    async def block_loop(self, seconds: float, in_c: bool = False) -> None:
        """Block this process's event loop just after the reply is sent. With `in_c`, block all its threads."""
        asyncio.get_running_loop().call_later(0.01, block_loop, seconds, in_c)


async def serve(name: str, folder: str, settings: dict[str, Any], tasks: list[str]) -> None:
    """Run a node and execute commands until stdin closes."""
    global pen
    pen = LogWriter(Path(folder), name)
    lines = asyncio.StreamReader(LINE_MAX_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    settings = {"data_dir": "none", "runtime_dir": Path(folder, "runtime"), **settings}
    node = zhero.Node([TASKS[it] for it in tasks], name=name, **settings)
    doing: set[asyncio.Task[None]] = set()
    async with node:
        member = Member(node)
        view = next(it for it in node.members() if it.is_me)
        _tell([0, {"id": view.id, "endpoint": view.endpoint}])
        while line := await lines.readline():
            number, what, arguments = json.loads(line)
            if what == "leave":
                await member.stop_load()
                _tell([number, await node.aclose()])
                return
            task = asyncio.create_task(_do(number, getattr(member, what), arguments))
            doing.add(task)
            task.add_done_callback(doing.discard)
        await node.aclose(0)  # the supervisor is gone, so do not wait for running jobs


async def _do(number: int, what: Callable[..., Awaitable[Any]], arguments: dict[str, Any]) -> None:
    try:
        answer: Any = await what(**arguments)
    except (zhero.ZheroError, TimeoutError) as error:
        answer = {"error": f"{type(error).__name__}: {error}"}
    _tell([number, answer])


def _tell(what: list[Any]) -> None:
    try:
        print(json.dumps(what), flush=True)
    except OSError:  # the supervisor is gone, so stdin will close too
        pass


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(message)s")
    asyncio.run(serve(**json.loads(sys.argv[1])))
