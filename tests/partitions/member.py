"""A node under test: it runs jobs, enqueues jobs on command, and reports the answers that it gets.

    python member.py SETTINGS RECORD

Every run of a task appends lines to the shared file RECORD, which is the only evidence that a job ran. The answers to
enqueue calls go to stdout. `oracle.py` checks both. The process exits when its stdin closes.

    stdin     ["load", per second]    set the enqueue rate; 0 stops enqueueing
              ["status"]              request this node's view of the cluster
    stdout    ["ready"]               the node has started
              ["asked", number]       an enqueue call has started
              ["call", {...}]         an enqueue call has ended: its arguments, times and outcome
              ["copies", time, shard, [name, ...]]    the current backups of one of this node's shards
              ["status", {...}]       this node's view of the cluster
              ["log", line]           a log line of level WARNING or higher
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import sys
import time
from typing import Any

import zhero

POLL_INTERVAL_S = 0.02
"""Interval at which the node checks the backups of its shards."""
LINE_MAX_BYTES = 1 << 16

_record = -1
_name = ""


def report(*values: object) -> None:
    try:
        print(json.dumps(values), flush=True)
    except OSError:  # the test is gone, and stdin will close too
        pass


def note(event: str, **more: object) -> None:
    """Append one line to the record, in a single write."""
    context = zhero.current()
    line = {"what": event, "at_s": time.monotonic(), "node": _name, "task": context.task, "job": context.job_id}
    line |= {"token": context.token, "number": context.number, **more}
    os.write(_record, json.dumps(line).encode() + b"\n")


@zhero.task(announce=False)
async def work(number: int, ms: int) -> None:
    note("began", n=number)
    await asyncio.sleep(ms / 1000)
    note("ended", n=number)


@zhero.task(announce=False, frequency="1s")
async def ring() -> None:
    note("began")
    await asyncio.sleep(0.05)
    note("ended")


@zhero.task(announce=False, scope="all")
async def tidy(number: int) -> None:
    note("began", n=number)
    note("ended", n=number)


class Caller:
    """Enqueues jobs of every kind at a steady rate, and reports the outcome of each call."""

    def __init__(self, node: zhero.Node, first: int) -> None:
        self._node = node
        self._next = first
        self._rng = random.Random(first)
        self._rate = 0.0
        self._is_active = asyncio.Event()
        self._calls: set[asyncio.Task[None]] = set()

    def set_rate(self, per_second: float) -> None:
        self._rate = per_second
        if per_second:
            self._is_active.set()
        else:
            self._is_active.clear()

    @property
    def waits(self) -> int:
        """The number of calls that have no answer yet."""
        return len(self._calls)

    async def run(self) -> None:
        while True:
            await self._is_active.wait()
            call = asyncio.create_task(self._call())
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)
            await asyncio.sleep(self._rng.expovariate(self._rate or 1.0))

    async def _call(self) -> None:
        rng, number = self._rng, self._next
        self._next += 1
        kind = rng.choices(("now", "long", "later", "all"), (60, 10, 25, 5))[0]
        delay_s = rng.uniform(0.3, 4.0) if kind == "later" else 0.0
        ms = rng.randint(1_500, 4_000) if kind == "long" else rng.randint(0, 200)
        call_info: dict[str, Any] = {"n": number, "kind": kind, "node": _name, "asked_s": time.monotonic()}
        call_info |= {"delay_s": delay_s, "primaries": self._possible_primaries(kind)}
        report("asked", number)
        try:
            if kind == "all":
                job = await tidy.on(self._node).enqueue(number)
            else:
                bound = work.on(self._node)
                job = await (bound.options(run_in=delay_s) if delay_s else bound).enqueue(number, ms)
            call_info |= {"outcome": "accepted", "job": job.id}
        except zhero.NotAccepted as error:
            call_info |= {"outcome": "unsure", "job": error.job_id}
        except zhero.ZheroError as error:
            call_info |= {"outcome": "refused", "why": f"{type(error).__name__}: {error}"}
        call_info |= {
            "replied_s": time.monotonic(),
            "primaries": sorted({*call_info["primaries"], *self._possible_primaries(kind)}),
        }
        report("call", call_info)

    def _possible_primaries(self, kind: str) -> list[str]:
        """Return the nodes that may be the primary of a job of this kind that is enqueued here."""
        owner = self._node.owner
        if kind != "later":
            return [_name]
        return [_name, *([owner.name] if owner is not None else [])]


def backups(node: zhero.Node) -> dict[str, list[str]]:
    """Return the backups of each local shard. This reads private state, because no public API exposes it."""
    engine = node._driver._engine  # type: ignore[union-attr]
    names = engine._parts.members.name_of
    return {log.name: sorted(names(incarnation) for incarnation in log.backups) for log in engine._parts.shards}


async def watch(node: zhero.Node) -> None:
    """Report the backups of each shard whenever they change."""
    shown: dict[str, list[str]] = {}
    while True:
        now = backups(node)
        for shard_name, names in now.items():
            if names != shown.get(shard_name):
                report("copies", time.monotonic(), shard_name, names)
        shown = now
        await asyncio.sleep(POLL_INTERVAL_S)


def status(node: zhero.Node, caller: Caller) -> dict[str, Any]:
    """Return this node's view of the cluster. `alive` lists the live members that are known to run jobs."""
    members = [member for member in node.members() if member.standing in ("alive", "suspect")]
    local = next(member for member in members if member.is_me)
    return {
        "alive": sorted(
            member.name
            for member in members
            if member.standing == "alive" and member.slots and tidy.name in member.tasks
        ),
        "owner": next((member.name for member in members if member.owner), None),
        "is_owner": node.is_owner,
        "degraded": local.degraded,
        "waits": caller.waits,
    }


class _LogForwarder(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        for line in self.format(record).splitlines():
            report("log", line)


async def main() -> None:
    global _record, _name
    settings = json.loads(sys.argv[1])
    _record, _name = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), settings["name"]
    logger = logging.getLogger("zhero")
    logger.addHandler(_LogForwarder(logging.WARNING))
    logger.propagate = False
    first = settings.pop("first")
    settings.setdefault("data_dir", "none")
    lines = asyncio.StreamReader(LINE_MAX_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with zhero.Node([work, ring, tidy], **settings) as node:
        caller = Caller(node, first)
        tasks = [asyncio.create_task(caller.run()), asyncio.create_task(watch(node))]
        report("ready")
        while line := await lines.readline():
            match json.loads(line):
                case ["load", per_second]:
                    caller.set_rate(per_second)
                case ["status"]:
                    report("status", status(node, caller))
        for task in tasks:
            task.cancel()
        await node.aclose(0)  # the remaining jobs do not matter


if __name__ == "__main__":
    asyncio.run(main())
