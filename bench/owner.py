"""Measure the two costs that remain when `nodes_per_host` keeps a cluster small.

- The owner's CPU time for each job that must pass it. The inverse is the cluster's ceiling for such jobs. The baseline
  is the same process as the primary of plain jobs. A client enqueues, and a second node is the backup and the worker.
- The time of a blocking enqueue in a node that is a client of a local member. The baseline is a member that waits
  for its replica, as members do in a cluster of several hosts.

    python -m bench.owner [--quick] [--json] [--jobs n] [--repeats n]
"""

import asyncio
import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict
from pathlib import Path

import zhero

from .measure import Plan, Report, column, make_parser, plan_from_args, run
from .processes import Child, cpu_s, start, within

PLAN = Plan(jobs=3_000, repeats=5, seconds=600)
QUICK = Plan(jobs=64, repeats=1, seconds=60)
CALLERS_COUNTS = (1, 64)
_numbers = itertools.count()


@zhero.task(name="plain", announce=False)
async def plain(number: int) -> None: ...


@zhero.task(name="unique", announce=False, unique=True)
async def unique(number: int) -> None: ...


@zhero.task(name="limited", announce=False, max_running=1_000)
async def limited(number: int) -> None: ...


TASKS = (plain, unique, limited)
Enqueue = Callable[[zhero.Client, int], Awaitable[object]]
KINDS: dict[str, Enqueue] = {
    "plain": lambda client, number: plain.on(client).enqueue(number),
    "delayed": lambda client, number: plain.on(client).options(run_in=0.05).enqueue(number),
    "custom id": lambda client, number: plain.on(client).options(id=str(number)).enqueue(number),
    "unique": lambda client, number: unique.on(client).enqueue(number),
    "limited": lambda client, number: limited.on(client).enqueue(number),
}


def run_node(folder: str, workers: str) -> None:
    """Run a node in a child process, and reply to each line with the process's CPU time."""
    node = zhero.Node(TASKS, workers=int(workers), data_dir=folder)
    node.start()
    Child.send_reply({})
    for _ in sys.stdin:
        Child.send_reply({"cpu_s": cpu_s()})
    node.stop(0)


@asynccontextmanager
async def started_node(folder: Path, workers: int) -> AsyncGenerator[Child]:
    child = await start("bench.owner", "--node", str(folder), str(workers))
    try:
        await within(child.receive(), "a node did not start")
        yield child
    finally:
        await child.end()


async def until_succeeded(client: zhero.Client, count: int) -> None:
    while (await client.stats()).totals.get("succeeded", 0) < count:
        await asyncio.sleep(0.1)


async def owner_cpu_us(owner: Child, client: zhero.Client, enqueue: Enqueue, callers: int, jobs: int) -> float:
    async def call_repeatedly(numbers: Sequence[int]) -> None:
        for number in numbers:
            await enqueue(client, number)

    numbers = [*itertools.islice(_numbers, jobs)]
    done = (await client.stats()).totals.get("succeeded", 0)
    before_s = (await owner.ask("cpu"))["cpu_s"]
    await asyncio.gather(*(call_repeatedly(numbers[first::callers]) for first in range(callers)))
    await within(until_succeeded(client, done + jobs), "the jobs did not finish")
    return float(((await owner.ask("cpu"))["cpu_s"] - before_s) / jobs * 1e6)


async def measure_owner(plan: Plan, report: Report, folder: Path) -> None:
    async with AsyncExitStack() as stack:
        owner = await stack.enter_async_context(started_node(folder / "owner", workers=0))
        client = await stack.enter_async_context(zhero.Client())
        await stack.enter_async_context(started_node(folder / "worker", workers=64))
        await owner_cpu_us(owner, client, KINDS["plain"], 1, 10)
        for callers in CALLERS_COUNTS:
            measures = {kind: column(f"owner's CPU, {kind}, {callers} at once", "plain", "us/job") for kind in KINDS}
            del measures["plain"]
            report.measures += measures.values()
            for _ in range(plan.repeats):
                baseline_us = await owner_cpu_us(owner, client, KINDS["plain"], callers, plan.jobs)
                for kind, measure in measures.items():
                    measure.baseline.append(baseline_us)
                    measure.subject.append(await owner_cpu_us(owner, client, KINDS[kind], callers, plan.jobs))
        totals = (await client.stats()).totals
        report.count("runs", totals["enqueued"], totals["started"])


def median_enqueue_us(count: int, nodes_per_host: int | str, folder: Path) -> float:
    node = zhero.Node(TASKS, workers=0, nodes_per_host=nodes_per_host, data_dir=folder)
    node.start()
    try:
        times_us: list[float] = []
        for number in range(count):
            started_at = time.perf_counter()
            plain.enqueue_sync(number)
            times_us.append((time.perf_counter() - started_at) * 1e6)
        return statistics.median(times_us)
    finally:
        node.stop()


async def measure_client(plan: Plan, report: Report, folder: Path) -> None:
    measure = column("blocking enqueue in a client", "in a member", "us")
    report.measures.append(measure)
    async with started_node(folder / "first", workers=8), started_node(folder / "second", workers=8):
        for _ in range(plan.repeats):
            measure.baseline.append(await asyncio.to_thread(median_enqueue_us, plan.jobs, "unlimited", folder / "own"))
            measure.subject.append(await asyncio.to_thread(median_enqueue_us, plan.jobs, 0, folder / "own"))


async def measure_all(plan: Plan, report: Report) -> None:
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as name:
        await measure_owner(plan, report, Path(name))
        await measure_client(plan, report, Path(name))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    parser = make_parser(__doc__, PLAN, QUICK)
    parser.add_argument("--node", nargs=2, help="internal: run a node with this folder and this number of workers")
    args = parser.parse_args(argv)
    if args.node:
        run_node(*args.node)
        return 0
    plan = plan_from_args(args)
    report = Report("owner: the owner's ceiling, and the price of being a client", asdict(plan))
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
