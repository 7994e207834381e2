"""Compare the cost of each way to enqueue a job with `await task.enqueue(...)`.

One node enqueues and runs no-op jobs. Each row is the time per job until all have run, with 1 caller and with 200. A
caller waits for each enqueue before it makes the next. `enqueue_many` sends 1,000 jobs per call. `enqueue_soon` does
not wait, and its callers share the threads of asyncio's default pool. The client runs on the node's event loop, so its
rows include the work of both ends and of libzmq.

    python -m bench.enqueue_methods [--quick] [--json] [--jobs n] [--repeats n] [--journal] [--cpu]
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

from .jobs import TO, Marks, on_loop, with_timeout
from .measure import Plan, Report, column, make_parser, plan_from_args, run, run_rounds

PLAN = Plan(jobs=10_000, repeats=7, seconds=5)
QUICK = Plan(jobs=2_000, repeats=3, seconds=1)
CALLERS = {"1 caller": 1, "200 callers": 200}
BATCH = 1_000


class EnqueueMethods:
    """The ways to enqueue. Each method acts as one caller and enqueues the jobs with the given numbers."""

    def __init__(self, node: zhero.Node, client: zhero.Client) -> None:
        self._node = node
        self._remote = on_loop.on(client)

    async def plain(self, numbers: range) -> None:
        for number in numbers:
            await on_loop.enqueue(to=TO, number=number)

    async def options(self, numbers: range) -> None:
        for number in numbers:
            await on_loop.options(priority=1).enqueue(to=TO, number=number)

    async def by_description(self, numbers: range) -> None:
        for number in numbers:
            await self._node.task({"name": on_loop.name, "params": {"to": TO, "number": number}}).enqueue()

    async def by_name(self, numbers: range) -> None:
        for number in numbers:
            await self._node.enqueue(on_loop.name, {"to": TO, "number": number})

    async def many(self, numbers: range) -> None:
        for first in range(0, len(numbers), BATCH):
            await on_loop.enqueue_many([{"to": TO, "number": number} for number in numbers[first : first + BATCH]])

    async def soon(self, numbers: range) -> None:
        await asyncio.to_thread(_enqueue_each, on_loop.enqueue_soon, numbers)

    async def client(self, numbers: range) -> None:
        for number in numbers:
            await self._remote.enqueue(to=TO, number=number)

    async def client_soon(self, numbers: range) -> None:
        await asyncio.to_thread(_enqueue_each, self._remote.enqueue_soon, numbers)


def _enqueue_each(enqueue: Callable[..., object], numbers: range) -> None:
    for number in numbers:
        enqueue(to=TO, number=number)


EnqueueMethod = Callable[[EnqueueMethods, range], Awaitable[None]]

ENQUEUE_METHODS: dict[str, EnqueueMethod] = {
    "options(...).enqueue": EnqueueMethods.options,
    "node.task(...).enqueue": EnqueueMethods.by_description,
    "node.enqueue": EnqueueMethods.by_name,
    "enqueue_many": EnqueueMethods.many,
    "enqueue_soon": EnqueueMethods.soon,
    "client: enqueue": EnqueueMethods.client,
    "client: enqueue_soon": EnqueueMethods.client_soon,
}


async def measure_all(plan: Plan, folder: Path, journal: bool, clock: Callable[[], float], report: Report) -> None:
    """Measure each enqueue method with each number of callers. The node keeps its files in `folder`."""

    async def time_method(methods: EnqueueMethods, name: str, method: EnqueueMethod, callers: int) -> list[float]:
        marks = Marks(report, name)
        started_at = clock()
        shares = [range(first, plan.jobs, callers) for first in range(callers)]
        await with_timeout(asyncio.gather(*[method(methods, numbers) for numbers in shares]), name)
        await marks.wait_for(plan.jobs)
        elapsed_s = clock() - started_at
        marks.verify(plan.jobs)
        return [elapsed_s / plan.jobs * 1e6]

    cluster, data_dir = f"enqueue-{os.getpid()}", folder / "data" if journal else "none"
    for label, callers in CALLERS.items():
        for name, method in ENQUEUE_METHODS.items():
            async with (
                zhero.Node([on_loop], cluster=cluster, runtime_dir=folder / "run", data_dir=data_dir) as node,
                zhero.Client(cluster, runtime_dir=folder / "run") as client,
            ):
                methods, measure = EnqueueMethods(node, client), column(f"{name}, {label}", "task.enqueue", "us/job")
                baseline = partial(time_method, methods, "task.enqueue", EnqueueMethods.plain, callers)
                await run_rounds(plan, [measure], partial(time_method, methods, name, method, callers), baseline)
            report.measures.append(measure)
            shutil.rmtree(folder / "data", ignore_errors=True)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--journal", action="store_true", help="use a journal; each enqueue waits for its write")
    arg_parser.add_argument("--cpu", action="store_true", help="measure CPU time; use this on a busy machine")
    args = arg_parser.parse_args(argv)
    plan, clock = plan_from_args(args), time.process_time if args.cpu else time.perf_counter
    options = {"repeats": plan.repeats, "jobs": plan.jobs, "journal": args.journal, "cpu": args.cpu}
    report = Report("enqueue methods: the cost of each, compared with task.enqueue", options)
    with tempfile.TemporaryDirectory() as folder:
        return run(measure_all(plan, Path(folder), args.journal, clock, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
