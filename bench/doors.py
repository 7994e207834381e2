"""What does a job cost by each way of enqueueing it, beside `await task.enqueue(...)`?

One node enqueues jobs that do nothing, and runs them; a row is the time until all have run, per job. It is taken with
one caller and with 200, each of which waits for its enqueue before the next. `enqueue_many` gets the jobs of a caller
1,000 at a time. `enqueue_soon` waits for nothing, and its callers take turns in the threads of asyncio's pool. The
client lives on the loop of the node, so its rows have the work of both ends, and what libzmq does between them.

    python -m bench.doors [--quick] [--json] [--jobs n] [--repeats n] [--journal] [--cpu]
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import zhero

from .jobs import TO, Marks, on_loop, within_patience
from .measure import Plan, Report, chosen, column, parser, rounds, run

PLAN = Plan(jobs=10_000, repeats=7, seconds=5)
QUICK = Plan(jobs=2_000, repeats=3, seconds=1)
CALLERS = {"1 caller": 1, "200 callers": 200}
BATCH = 1_000


class Doors:
    """Each method is one caller, who enqueues the jobs with these numbers."""

    def __init__(self, node: zhero.Node, client: zhero.Client) -> None:
        self._node = node
        self._remote = on_loop.on(client)

    async def plain(self, numbers: range) -> None:
        for number in numbers:
            await on_loop.enqueue(to=TO, number=number)

    async def options(self, numbers: range) -> None:
        for number in numbers:
            await on_loop.options(priority=1).enqueue(to=TO, number=number)

    async def origin(self, numbers: range) -> None:
        for number in numbers:
            await self._node.task({"name": on_loop.name, "params": {"to": TO, "number": number}}).enqueue()

    async def by_name(self, numbers: range) -> None:
        for number in numbers:
            await self._node.enqueue(on_loop.name, {"to": TO, "number": number})

    async def many(self, numbers: range) -> None:
        for first in range(0, len(numbers), BATCH):
            await on_loop.enqueue_many([{"to": TO, "number": number} for number in numbers[first : first + BATCH]])

    async def soon(self, numbers: range) -> None:
        await asyncio.to_thread(_each, on_loop.enqueue_soon, numbers)

    async def client(self, numbers: range) -> None:
        for number in numbers:
            await self._remote.enqueue(to=TO, number=number)

    async def client_soon(self, numbers: range) -> None:
        await asyncio.to_thread(_each, self._remote.enqueue_soon, numbers)


def _each(enqueue: Callable[..., object], numbers: range) -> None:
    for number in numbers:
        enqueue(to=TO, number=number)


Door = Callable[[Doors, range], Awaitable[None]]

DOORS: dict[str, Door] = {
    "options(...).enqueue": Doors.options,
    "node.task(...).enqueue": Doors.origin,
    "node.enqueue": Doors.by_name,
    "enqueue_many": Doors.many,
    "enqueue_soon": Doors.soon,
    "client: enqueue": Doors.client,
    "client: enqueue_soon": Doors.client_soon,
}


async def measure_all(plan: Plan, folder: Path, journal: bool, clock: Callable[[], float], report: Report) -> None:
    """Each door, with each number of callers; `folder` takes the files of the node."""

    async def take(doors: Doors, name: str, door: Door, callers: int) -> list[float]:
        marks = Marks(report, name)
        began = clock()
        shares = [range(first, plan.jobs, callers) for first in range(callers)]
        await within_patience(asyncio.gather(*[door(doors, numbers) for numbers in shares]), name)
        await marks.reach(plan.jobs)
        took_s = clock() - began
        marks.take(plan.jobs)
        return [took_s / plan.jobs * 1e6]

    cluster, data_dir = f"doors-{os.getpid()}", folder / "data" if journal else "none"
    for words, callers in CALLERS.items():
        for name, door in DOORS.items():
            async with (
                zhero.Node([on_loop], cluster=cluster, runtime_dir=folder / "run", data_dir=data_dir) as node,
                zhero.Client(cluster, runtime_dir=folder / "run") as client,
            ):
                doors, measure = Doors(node, client), column(f"{name}, {words}", "task.enqueue", "us/job")
                baseline = partial(take, doors, "task.enqueue", Doors.plain, callers)
                await rounds(plan, [measure], partial(take, doors, name, door, callers), baseline)
            report.measures.append(measure)
            shutil.rmtree(folder / "data", ignore_errors=True)


def main(argv: Sequence[str] | None = None) -> int:
    """Measure and tell; returns the exit code."""
    assert __doc__ is not None
    made = parser(__doc__, PLAN, QUICK)
    made.add_argument("--journal", action="store_true", help="the node keeps one, and each enqueue waits for it")
    made.add_argument("--cpu", action="store_true", help="CPU time of the process, for a machine that is shared")
    args = made.parse_args(argv)
    plan, clock = chosen(args), time.process_time if args.cpu else time.perf_counter
    options = {"repeats": plan.repeats, "jobs": plan.jobs, "journal": args.journal, "cpu": args.cpu}
    report = Report("doors: each way to enqueue, beside task.enqueue", options)
    with tempfile.TemporaryDirectory() as folder:
        return run(measure_all(plan, Path(folder), args.journal, clock, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
