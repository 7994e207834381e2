"""Measure what tags cost, and how long it takes to list, pause and erase one tenant among many.

The first rows compare jobs with tags to plain jobs, from the first enqueue call until the last job has finished. For
the others, one node with default settings has `--jobs` waiting jobs, of which each tenant has 100.

    python -m bench.tenants [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

import asyncio
import gc
import itertools
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

import zhero
from zhero._model.schema.requests import GetStats, Stats
from zhero._runtime.channel import channel_of

from .measure import Plan, Report, column, make_parser, plan_from_args, run, run_rounds
from .stall_monitor import StallMonitor

PLAN = Plan(jobs=1_000_000, repeats=5, seconds=300)
QUICK = Plan(jobs=5_000, repeats=1, seconds=30)
TENANT_JOBS_COUNT = 100
POLL_S = 0.01


@zhero.task(name="process")
async def process(item: int) -> None:
    pass


def new_node(folder: str, **settings: Any) -> zhero.Node:
    return zhero.Node([process], cluster="bench", runtime_dir=folder, data_dir=tempfile.mkdtemp(dir=folder), **settings)


async def enqueue(node: zhero.Node, count: int, per_call: int, *, has_tags: bool) -> None:
    for number in range(count // per_call):
        task = process.options(tags={"tenant": f"t{number % 10_000}"}) if has_tags else process.options()
        if per_call == 1:
            await task.enqueue(number)
        else:
            await node.enqueue_many(task, [{"item": item} for item in range(per_call)])


async def measure_throughput(folder: str, count: int, per_call: int, *, has_tags: bool) -> list[float]:
    """Return the jobs per second on a new node."""
    async with new_node(folder) as node:
        gc.collect()
        began_s = time.perf_counter()
        await enqueue(node, count, per_call, has_tags=has_tags)
        while (await node.stats()).totals.get("succeeded", 0) < count - count % per_call:
            await asyncio.sleep(POLL_S)
        return [count / (time.perf_counter() - began_s)]


async def timed(call: Callable[[], Awaitable[int]], monitor: StallMonitor, report: Report) -> list[float]:
    """Return the duration and the longest stall of a call, which returns how many jobs it has found."""
    monitor.begin()
    began_s = time.perf_counter()
    report.count("jobs of a tenant", TENANT_JOBS_COUNT, await call())
    return [1e3 * (time.perf_counter() - began_s), monitor.snapshot()["ms"]]


async def pause_and_resume(node: zhero.Node, tags: dict[str, str]) -> int:
    """Pause a tenant, wait until the node has set all its jobs aside, and resume it. Return the number of jobs."""

    async def paused_count() -> int:
        (member,) = (await channel_of(node).request(GetStats(per_member=True), Stats)).members
        return (member.backlog or {})[process.name][1]

    await node.pause(tags=tags)
    while (count := await paused_count()) < TENANT_JOBS_COUNT:
        await asyncio.sleep(10 * POLL_S)
    await node.resume(tags=tags)
    return count - await paused_count()


async def measure_operations(node: zhero.Node, plan: Plan, report: Report) -> None:
    tenants = ({"tenant": f"t{number}"} for number in itertools.count())

    async def list_jobs() -> int:
        return (await node.all_jobs(tags=next(tenants), limit=50)).total

    async def erase() -> int:
        return (await node.erase(tags=next(tenants))).cancelled

    async def pause() -> int:
        return await pause_and_resume(node, next(tenants))

    monitor = StallMonitor(cpu=False, where=False)
    cancel = partial(timed, lambda: node.cancel_waiting(tags=next(tenants)), monitor, report)
    with monitor.watching():
        for name, call in (("first page", list_jobs), ("pause and resume", pause), ("erase", erase)):
            rows = [column(f"{name}{part}", "cancel_waiting", "ms") for part in ("", ", longest stall")]
            report.measures += rows
            await run_rounds(plan, rows, partial(timed, call, monitor, report), cancel, warm_up=False)


async def measure(plan: Plan, folder: str, report: Report) -> None:
    for per_call, count in ((1, plan.jobs // 200), (TENANT_JOBS_COUNT, plan.jobs // 10)):
        report.measures.append(row := column(f"jobs with tags, {per_call} per call", "plain jobs", "jobs/s"))
        with_tags, plain = [partial(measure_throughput, folder, count, per_call, has_tags=it) for it in (True, False)]
        await run_rounds(plan, [row], with_tags, plain)
    async with new_node(folder, workers=0, max_jobs=2 * plan.jobs) as node:
        await enqueue(node, plan.jobs, TENANT_JOBS_COUNT, has_tags=True)
        await measure_operations(node, plan, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("tenants: the cost of tags, listing, pausing and erasing", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure(plan, folder, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
