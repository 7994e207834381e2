"""Compare a batch task with an ordinary one, if each call of the task's function takes 10 ms.

A round measures the time from the first enqueue call until the last job has finished, on a new node with default
settings. The batch task has `size=100`. The ordinary task gets a twentieth of the jobs, so that both take about the
same time.

    python -m bench.batches [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

import asyncio
import gc
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial

import zhero

from .measure import Plan, Report, column, make_parser, plan_from_args, run, run_rounds

PLAN = Plan(jobs=40_000, repeats=7, seconds=120)
QUICK = Plan(jobs=2_000, repeats=1, seconds=30)
CALL_S = 0.01
SIZE = 100
REQUEST_COUNT = 1_000
"""The number of jobs in one enqueue call."""

call_sizes: list[int] = []


@zhero.task(name="single_async")
async def single_async(item: int) -> int:
    await asyncio.sleep(CALL_S)
    return item


@zhero.batch(name="batch_async", size=SIZE)
async def batch_async(items: list[int]) -> list[int]:
    call_sizes.append(len(items))
    await asyncio.sleep(CALL_S)
    return items


@zhero.task(name="single_thread")
def single_thread(item: int) -> int:
    time.sleep(CALL_S)
    return item


@zhero.batch(name="batch_thread", size=SIZE)
def batch_thread(items: list[int]) -> list[int]:
    call_sizes.append(len(items))
    time.sleep(CALL_S)
    return items


async def measure_on_new_node(folder: str, task: zhero.Task, count: int, report: Report) -> list[float]:
    """Run a round without the stored results of earlier rounds."""
    async with zhero.Node([task], cluster="bench", runtime_dir=folder, data_dir=tempfile.mkdtemp(dir=folder)) as node:
        gc.collect()
        return await measure_round(node, task, count, report)


async def measure_round(node: zhero.Node, task: zhero.Task, count: int, report: Report) -> list[float]:
    """Return the time for each job, in microseconds."""
    before, began_s = (await node.stats()).totals.get("succeeded", 0), time.perf_counter()
    for first in range(0, count, REQUEST_COUNT):
        await node.enqueue_many(task, [{"item": item} for item in range(first, min(count, first + REQUEST_COUNT))])
    while (finished := (await node.stats()).totals.get("succeeded", 0) - before) < count:
        await asyncio.sleep(CALL_S)
    report.count("jobs", count, finished)
    return [1e6 * (time.perf_counter() - began_s) / count]


async def measure(plan: Plan, folder: str, report: Report) -> None:
    pairs = {"coroutine": (batch_async, single_async), "plain function": (batch_thread, single_thread)}
    count = max(SIZE, plan.jobs - plan.jobs % SIZE)
    for name, (batch, single) in pairs.items():
        report.measures.append(row := column(f"{name}, batches of {SIZE}", "single calls", "us/job"))
        subject = partial(measure_on_new_node, folder, batch, count, report)
        await run_rounds(plan, [row], subject, partial(measure_on_new_node, folder, single, count // 20, report))
    report.count("full calls", len(call_sizes), call_sizes.count(SIZE))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("batches: the time for each job, if a call takes 10 ms", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure(plan, folder, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
