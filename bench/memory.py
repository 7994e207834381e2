"""Measure the memory and garbage collection cost of queued jobs, compared with a deque of their arguments.

Each value comes from a new process, which starts a node, enqueues small jobs, and compares its resident memory before
and after. The baseline process also starts a node, so that both have the same imports and objects, but only keeps the
encoded arguments as `bytes` in a deque.

`ready` jobs wait on a node without workers. `delayed` jobs are due in an hour. `full gc pass` is the median duration of
several `gc.collect()` calls.

    python -m bench.memory [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

import zhero
from zhero.codec.values import encode

from . import jobs
from .jobs import TO
from .measure import BenchmarkError, Plan, Report, column, make_parser, percentile, plan_from_args, run, run_rounds

PLAN = Plan(jobs=1_000_000, repeats=3, seconds=180)
QUICK = Plan(jobs=30_000, repeats=3, seconds=10)
BATCH = 1_000
PASSES = 5
"""Number of full collections whose median is reported. The first one also removes objects that need no tracking."""
CHILD_MAX_S = 300.0
"""Time limit for a child process, after which it is killed and the benchmark fails."""

HOLDERS = ("deque", "ready", "delayed")


# --- child process ----------------------------------------------------------------------------------------------------


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except FileNotFoundError:  # not Linux
        result = subprocess.run(
            ["ps", "-o", "rss=", "-p", str(os.getpid())], capture_output=True, text=True, check=True
        )
        return int(result.stdout) * 1024


def gc_pass_ms() -> float:
    """Return the median duration of a full garbage collection."""
    elapsed: list[float] = []
    for _ in range(PASSES):
        started_at = time.perf_counter()
        gc.collect()
        elapsed.append((time.perf_counter() - started_at) * 1e3)
    return percentile(elapsed, 0.5)


async def hold(holder: str, count: int, folder: Path) -> dict[str, float]:
    """Hold `count` jobs, or only their arguments, and return what that costs."""
    node = zhero.Node([jobs.on_loop], cluster="bench", runtime_dir=folder, workers=0, max_jobs=2 * count + 1)
    async with node:
        payloads: deque[bytes] = deque()
        gc.collect()
        before = resident_bytes()
        if holder == "deque":
            payloads.extend(encode({"to": TO, "number": number}, "params") for number in range(count))
            held = len(payloads)
        elif holder == "ready":
            for start in range(0, count, BATCH):
                numbers = range(start, min(start + BATCH, count))
                await node.enqueue_many(jobs.on_loop, [{"to": TO, "number": number} for number in numbers])
            held = await node.queue_length("global")
        else:
            later = jobs.on_loop.options(run_in=3600)
            for number in range(count):
                await later.enqueue(to=TO, number=number)
            held = await node.queue_length("delayed")
        gc.collect()
        grown = resident_bytes() - before
        result = {"bytes": grown / count, "pass_ms": gc_pass_ms(), "held": held}
        result["abandoned"] = await node.aclose(drain_timeout=0)
    return result


# --- parent process ---------------------------------------------------------------------------------------------------


async def measure_in_child(holder: str, count: int, report: Report) -> Sequence[float]:
    """Return the bytes per job and the milliseconds per collection, measured in a new process.

    Raises:
        BenchmarkError: The process failed.
    """
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        command = [sys.executable, "-m", "bench.memory", "--hold", holder, "--jobs", str(count), "--folder", folder]
        child = subprocess.run(command, capture_output=True, text=True, timeout=CHILD_MAX_S, check=False)
    if child.returncode != 0:
        raise BenchmarkError(f"{holder}: exit code {child.returncode}: {child.stderr.strip()}")
    result = json.loads(child.stdout)
    report.count(f"{holder}, held", count, result["held"])
    report.count(f"{holder}, abandoned at shutdown", 0 if holder == "deque" else count, result["abandoned"])
    return [result["bytes"], result["pass_ms"]]


async def measure_all(plan: Plan, report: Report) -> None:
    """Measure ready and delayed jobs, each against its own deque baseline."""
    baseline = partial(measure_in_child, "deque", plan.jobs, report)
    for holder in ("ready", "delayed"):
        columns = [column(f"{holder}: memory", "deque of bytes", "bytes/job")]
        columns.append(column(f"{holder}: full gc pass", "deque of bytes", f"ms at {plan.jobs:,}"))
        report.measures += columns
        await run_rounds(plan, columns, partial(measure_in_child, holder, plan.jobs, report), baseline, warm_up=False)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--hold", choices=HOLDERS, help="internal: run as the process that holds the jobs")
    arg_parser.add_argument("--folder", type=Path, help="internal: the runtime directory of that process")
    args = arg_parser.parse_args(argv)
    plan = plan_from_args(args)
    if args.hold is not None:
        print(json.dumps(asyncio.run(hold(args.hold, plan.jobs, args.folder))))
        return 0
    report = Report("memory: the cost of queued jobs, compared with a deque of their arguments", asdict(plan))
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
