"""Measure the cost of many delayed jobs on a node with a journal, and their effect on jobs that become due.

Each round starts a node with an empty journal and measures how late due jobs start. It then enqueues `--jobs` jobs that
are due in a day, measures lateness again, kills the process with SIGKILL, and starts a new one on the same journal.
Rows:

- `enqueue`, `memory`: the cost per delayed job. Baseline: a node without a journal.
- `on disk`: the journal size per job. Baseline: the memory per job.
- `lateness`: how late 2,000 jobs start that become due one after another. Baseline: the same node before it was filled.
- `load`: the time until the new node has started with all jobs. Baseline: reading the journal files.
- `memory, loaded`: the memory per job after the restart. Baseline: the memory before the kill.

    python -m bench.delayed [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

import asyncio
import gc
import logging
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import zhero

from . import jobs
from .jobs import BATCH, TO
from .measure import Plan, Report, column, make_parser, percentile, plan_from_args, run
from .processes import Child, resident_bytes, start, within

PLAN = Plan(jobs=1_000_000, repeats=3, seconds=600)
QUICK = Plan(jobs=20_000, repeats=1, seconds=30)
DUE_COUNT = 2_000
AHEAD_S = 2.0
"""Delay of the jobs whose lateness is measured."""
DAY_S = 86_400.0
DATA = "data"
FILL_MAX_S = 900.0
"""Time limit for enqueueing all jobs, and for starting a node that holds them."""


# --- child process ----------------------------------------------------------------------------------------------------


@zhero.task
async def start_time() -> float:
    return time.monotonic()


async def lateness_ms(node: zhero.Node) -> list[float]:
    """Enqueue delayed jobs one by one, and return how long after its due time each one started."""
    enqueued: list[tuple[float, zhero.Job[float]]] = []
    for _ in range(DUE_COUNT):
        enqueued.append((time.monotonic() + AHEAD_S, await start_time.on(node).options(run_in=AHEAD_S).enqueue()))
        await asyncio.sleep(0)
    return [(await job.result(timeout=jobs.TIMEOUT_S) - due) * 1e3 for due, job in enqueued]


async def fill(node: zhero.Node, count: int) -> dict[str, float]:
    """Enqueue `count` delayed jobs and return the microseconds and bytes per job."""
    gc.collect()
    before, started_at = resident_bytes(), time.perf_counter()
    later = jobs.on_loop.options(run_in=DAY_S)
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        await node.enqueue_many(later, [{"to": TO, "number": number} for number in numbers])
    elapsed_s = time.perf_counter() - started_at
    gc.collect()
    return {"us": elapsed_s / count * 1e6, "bytes": (resident_bytes() - before) / count}


async def run_child(folder: Path, data: Path | None, count: int) -> None:
    """Start a node, report the cost of starting it, then run the commands that arrive on stdin."""
    loop, commands = asyncio.get_running_loop(), asyncio.Queue[str]()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline().strip()))
    before, started_at = resident_bytes(), time.perf_counter()
    node = zhero.Node(
        [jobs.on_loop, start_time],
        cluster="bench-delayed",
        runtime_dir=folder,
        data_dir=data,
        max_jobs=2 * count + DUE_COUNT,
    )
    async with node:
        elapsed_ms, held = (time.perf_counter() - started_at) * 1e3, (await node.status()).queues["delayed"]
        gc.collect()
        Child.send_reply({"ms": elapsed_ms, "held": held, "bytes": (resident_bytes() - before) / count})
        while command := await commands.get():
            if command == "fill":
                Child.send_reply(await fill(node, count))
            else:
                Child.send_reply({"late": await lateness_ms(node)})
        await node.aclose(drain_timeout=0)


# --- parent process ---------------------------------------------------------------------------------------------------


async def start_child(folder: Path, data: Path | None, count: int) -> tuple[Child, dict[str, Any]]:
    """Start a child process and return it with its startup report."""
    data_options = [] if data is None else ["--data", str(data)]
    child = await start("bench.delayed", "--child", str(folder), "--jobs", str(count), *data_options)
    return child, await within(child.receive(), "a node did not start", FILL_MAX_S)


async def late(child: Child, report: Report) -> list[float]:
    """Return the p50 and p99 lateness of due jobs in the child, in milliseconds."""
    delays_ms: list[float] = (await child.ask("late"))["late"]
    report.count("jobs that did not start early", DUE_COUNT, sum(delay_ms >= 0 for delay_ms in delays_ms))
    return [percentile(delays_ms, share) for share in (0.5, 0.99)]


async def measure_all(plan: Plan, report: Report) -> None:
    """Run all rounds, each in a new directory."""
    enqueue = column("enqueue", "no journal", "us/job")
    memory = column("memory", "no journal", "bytes/job")
    disk = column("on disk", "in memory", "bytes/job")
    lates = [column(f"lateness with {plan.jobs:,} waiting, {share}", "empty queue", "ms") for share in ("p50", "p99")]
    load = column(f"load {plan.jobs:,}", "read the files", "ms")
    loaded = column("memory, loaded", "enqueued", "bytes/job")
    report.measures += [enqueue, memory, disk, *lates, load, loaded]
    until = time.monotonic() + plan.seconds
    for number in range(plan.repeats):
        if number and time.monotonic() > until:
            break
        with tempfile.TemporaryDirectory(prefix="zhero-bench-") as index:
            folder, data = Path(index), Path(index, DATA)
            plain, _ = await start_child(folder, None, plan.jobs)
            try:
                without = await plain.ask("fill", FILL_MAX_S)
            finally:
                await plain.kill()
            first, _ = await start_child(folder, data, plan.jobs)
            try:
                alone = await late(first, report)
                filled = await first.ask("fill", FILL_MAX_S)
                beside = await late(first, report)
            finally:
                await first.kill()
            started_at, files = time.perf_counter(), sorted(data.rglob("journal.sqlite*"))
            size = sum(len(file.read_bytes()) for file in files)
            read_ms = (time.perf_counter() - started_at) * 1e3
            second, restarted = await start_child(folder, data, plan.jobs)
            await second.kill()
        report.count("delayed jobs after a kill", plan.jobs, restarted["held"])
        for measure, subject_cost, baseline_cost in (
            (enqueue, filled["us"], without["us"]),
            (memory, filled["bytes"], without["bytes"]),
            (disk, size / plan.jobs, filled["bytes"]),
            *zip(lates, beside, alone, strict=True),
            (load, restarted["ms"], read_ms),
            (loaded, restarted["bytes"], filled["bytes"]),
        ):
            measure.subject.append(subject_cost)
            measure.baseline.append(baseline_cost)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument(
        "--child", type=Path, metavar="FOLDER", help="internal: run as the process that holds the jobs"
    )
    arg_parser.add_argument("--data", type=Path, help="internal: the data directory of that process")
    args = arg_parser.parse_args(argv)
    plan = plan_from_args(args)
    logging.getLogger("zhero").setLevel(logging.ERROR)
    if args.child is not None:
        asyncio.run(run_child(args.child, args.data, plan.jobs))
        return 0
    report = Report("delayed: many delayed jobs on a node with a journal", {**asdict(plan), "due": DUE_COUNT})
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
