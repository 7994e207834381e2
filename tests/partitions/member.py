"""A node under test: it runs jobs, enqueues jobs on command, and reports the answers that it gets.

    python -m tests.partitions.member SETTINGS FOLDER

The run log in FOLDER is the only evidence that a job ran. `oracle.py` checks the runs against these events:

    asked     an enqueue call has started
    call      an enqueue call has ended: its arguments, times and outcome
    backups   the current backups of one of this node's shards
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import sys
import time
from pathlib import Path
from typing import Any

import zhero
from tests.support.member_commands import serve_commands
from tests.support.run_log import LogWriter

POLL_INTERVAL_S = 0.02
"""Interval at which the node checks the backups of its shards."""

writer: LogWriter
"""The log writer of this process, which the tasks use."""


@zhero.task(announce=False)
async def work(number: int, ms: int) -> None:
    writer.started(zhero.current(), number)
    await asyncio.sleep(ms / 1000)
    writer.ended(zhero.current())


@zhero.task(announce=False, frequency="1s")
async def ring() -> None:
    writer.started(zhero.current())
    await asyncio.sleep(0.05)
    writer.ended(zhero.current())


@zhero.task(announce=False, scope="all")
async def tidy(number: int) -> None:
    writer.started(zhero.current(), number)
    writer.ended(zhero.current())


class Caller:
    """Enqueues jobs of every kind at a steady rate, and records each outcome. The commands are `load` and `status`."""

    def __init__(self, node: zhero.Node, first: int) -> None:
        self._node = node
        self._next = first
        self._rng = random.Random(first)
        self._rate = 0.0
        self._is_active = asyncio.Event()
        self._calls: set[asyncio.Task[None]] = set()

    async def load(self, per_second: float) -> None:
        """Set the enqueue rate. 0 stops enqueueing."""
        self._rate = per_second
        if per_second:
            self._is_active.set()
        else:
            self._is_active.clear()

    async def status(self) -> dict[str, Any]:
        """Return this node's view of the cluster, and in `waits` the number of calls that have no answer yet."""
        return {**view(self._node), "waits": len(self._calls)}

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
        call_info: dict[str, Any] = {"n": number, "kind": kind, "node": writer.name, "asked_s": time.monotonic()}
        call_info |= {"delay_s": delay_s, "primaries": self._possible_primaries(kind)}
        writer.record("asked", number=number)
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
        writer.record("call", call=call_info)

    def _possible_primaries(self, kind: str) -> list[str]:
        """Return the nodes that may be the primary of a job of this kind that is enqueued here."""
        owner = self._node.owner
        if kind != "later":
            return [writer.name]
        return [writer.name, *([owner.name] if owner is not None else [])]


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
                writer.record("backups", shard=shard_name, names=names)
        shown = now
        await asyncio.sleep(POLL_INTERVAL_S)


def view(node: zhero.Node) -> dict[str, Any]:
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
    }


async def main() -> None:
    global writer
    settings = json.loads(sys.argv[1])
    writer = LogWriter(Path(sys.argv[2]), settings["name"])
    logging.basicConfig(level=logging.WARNING, format="%(message)s")
    first = settings.pop("first")
    settings.setdefault("data_dir", "none")
    async with zhero.Node([work, ring, tidy], **settings) as node:
        caller = Caller(node, first)
        tasks = [asyncio.create_task(caller.run()), asyncio.create_task(watch(node))]
        await serve_commands(caller)
        for task in tasks:
            task.cancel()
        await node.aclose(0)  # the remaining jobs do not matter


if __name__ == "__main__":
    asyncio.run(main())
