"""Measure what child processes cost, and check that recycling bounds their memory.

- `burst`: the time for 100 jobs that use 5 ms of CPU time each, on a node with 16 workers that has run one such job.
  Baseline: a `ProcessPoolExecutor` with 16 fresh interpreters that import the same module.
- `burst, memory`: the memory (PSS) of all processes after the burst.
- `leak, memory`: the highest resident memory of a child while 1,000 jobs (`--jobs`) leak 20 MB each, with
  `child_memory="200MiB"`. Baseline: that limit. The run fails if a child exceeds it by more than one job's leak.

This script needs Linux.

    python -m bench.children [--quick] [--json] [--repeats n] [--seconds s] [--jobs n]
"""

import asyncio
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path

import zhero

from .measure import BenchmarkError, Plan, Report, column, make_parser, plan_from_args, run, run_rounds

PLAN = Plan(jobs=1_000, repeats=3, seconds=60)
QUICK = Plan(jobs=30, repeats=1, seconds=10)
WORKERS = 16
BURST_COUNT = 100
MIB = 2**20
LEAK_BYTES = 20_000_000
LIMIT_BYTES = 200 * MIB

_leaked: list[bytes] = []


@zhero.task(executor="process", announce=False)
def compute() -> None:
    end = time.process_time() + 0.005
    while time.process_time() < end:
        pass


@zhero.task(executor="process", announce=False, child_memory=LIMIT_BYTES)
def leak() -> int:
    _leaked.append(b"x" * LEAK_BYTES)
    return memory_bytes(os.getpid(), "Rss:")


def memory_bytes(pid: int, kind: str) -> int:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith(kind))


def process_tree(pid: int) -> Iterator[int]:
    yield pid
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in file.read_text().split():
            yield from process_tree(int(child))


def costs_since(started_at: float) -> Sequence[float]:
    elapsed_ms = 1000 * (time.perf_counter() - started_at)
    return [elapsed_ms, sum(memory_bytes(pid, "Pss:") for pid in process_tree(os.getpid())) / MIB]


async def burst_on_node(folder: str) -> Sequence[float]:
    async with zhero.Node([compute], cluster="bench", runtime_dir=folder, data_dir="none", workers=WORKERS):
        await (await compute.enqueue()).result()
        batch: list[dict[str, object]] = [{}] * BURST_COUNT
        started_at = time.perf_counter()
        await asyncio.gather(*[job.result() for job in await compute.enqueue_many(batch)])
        return costs_since(started_at)


async def burst_on_pool() -> Sequence[float]:
    with ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn")) as pool:
        pool.submit(compute).result()
        started_at = time.perf_counter()
        for future in [pool.submit(compute) for _ in range(BURST_COUNT)]:
            future.result()
        return costs_since(started_at)


async def measure_all(plan: Plan, folder: str, report: Report) -> None:
    burst = [column("burst", "process pool", "ms"), column("burst, memory", "process pool", "MiB")]
    await run_rounds(plan, burst, partial(burst_on_node, folder), burst_on_pool, warm_up=False)
    async with zhero.Node([leak], cluster="bench", runtime_dir=folder, data_dir="none", workers=1):
        peak_bytes = max([await (await leak.enqueue()).result() for _ in range(plan.jobs)])
    if peak_bytes > LIMIT_BYTES + LEAK_BYTES + MIB:
        raise BenchmarkError(f"a child has grown to {peak_bytes // MIB} MiB")
    leaking = column("leak, memory", "child_memory", "MiB")
    leaking.subject.append(peak_bytes / MIB)
    leaking.baseline.append(LIMIT_BYTES / MIB)
    report.measures += [*burst, leaking]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("children: the cost of child processes", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_all(plan, folder, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
