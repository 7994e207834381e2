"""Measure the graceful stop of a node with many delayed jobs, as in a deploy. Its successor has a replica of them.

The jobs are in the `owner`'s delayed shard, or in the node's `own` shard. The nodes have default journals, in a
`shared` data directory or in `separate` ones, as on several hosts. With `--nodes 3`, the successor must also copy the
jobs to a new backup. Callers on the successor enqueue a job every 10 ms (see `probes.py`). Rows:

- `stop`: the time until the node has stopped. Baseline: the time to enqueue the jobs.
- `memory`: the highest resident memory of the successor. Baseline: its memory with the replica, before the stop.
- `stall`: the longest stall of the successor's event loop. Baseline: the same in the second before the stop.
- `enqueue`, `enqueue at the owner`: the longest call. Baseline: the same in the second before the stop.

    python -m bench.handoffs [--quick] [--json] [--jobs n] [--repeats n] [--nodes n] [--only CASE...] [--cpu] [--where]
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from . import probes
from .loop_blocking import STEP_MAX_S, Steps
from .measure import Measure, Plan, Report, column, make_parser, plan_from_args, run
from .processes import Child

PLAN = Plan(jobs=1_000_000, repeats=3, seconds=600)
QUICK = Plan(jobs=10_000, repeats=1, seconds=60)
CASES = ("owner-shared", "owner-separate", "own-shared", "own-separate")
MIB = 1024 * 1024
SAMPLE_S = 0.05
SETTLE_S = 1.0
"""The duration of the baseline, and of the measurement after the stop."""


async def memory_mib(child: Child) -> float:
    return float((await child.ask("memory"))["found"]) / MIB


async def stop_s(source: Child) -> float:
    started_at = time.perf_counter()
    await source.ask("stop", STEP_MAX_S)
    elapsed_s = time.perf_counter() - started_at
    await asyncio.sleep(SETTLE_S)
    return elapsed_s


async def measure_round(steps: Steps, fill: str, nodes: int) -> tuple[list[tuple[float, float]], dict[str, Any]]:
    """Return the subject and the baseline of each row, and the successor's report."""
    source = await steps.start()
    started_at = time.perf_counter()
    await source.ask(fill, STEP_MAX_S)
    fill_s = time.perf_counter() - started_at
    successor = await steps.start()
    await source.ask("copied", STEP_MAX_S)
    for _ in range(nodes - 2):
        await steps.start()
    await successor.ask("probe")
    await asyncio.sleep(SETTLE_S)
    await successor.ask("begin")
    await asyncio.sleep(SETTLE_S)
    before, samples_mib = await successor.ask("report"), [await memory_mib(successor)]
    await successor.ask("begin")
    stopping = asyncio.create_task(stop_s(source))
    while not stopping.done():
        samples_mib.append(await memory_mib(successor))
        await asyncio.sleep(SAMPLE_S)
    after = await successor.ask("report")
    after["found"] = (await successor.ask("count", STEP_MAX_S))["found"]
    waits = [(after[key], before[key]) for key in ("ms", *probes.KINDS)]
    return [(await stopping, fill_s), (max(samples_mib), samples_mib[0]), *waits], after


def columns_for(label: str) -> list[Measure]:
    return [
        column(f"{label}: stop", "enqueueing the jobs", "s"),
        column(f"{label}: memory", "with the replica", "MiB"),
        *[column(f"{label}: {name}", "before the stop", "ms") for name in ("stall", *probes.KINDS)],
    ]


async def measure_all(plan: Plan, cases: Sequence[str], nodes: int, options: Sequence[str], report: Report) -> None:
    for case in cases:
        shard, layout = case.split("-")
        kind = "client" if shard == "owner" else "delayed"
        child_options = [*options, "--separate"] if layout == "separate" else options
        columns = columns_for(f"{plan.jobs:,} {case}")
        report.measures += columns
        for _ in range(plan.repeats):
            with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
                steps = Steps(kind, plan.jobs, folder, child_options, report)
                try:
                    costs, reply = await measure_round(steps, f"fill {kind} {plan.jobs}", nodes)
                finally:
                    await steps.end()
            report.count("jobs after the stop", plan.jobs, reply["found"])
            for measure, (subject, baseline) in zip(columns, costs, strict=True):
                measure.subject.append(max(subject, 0.001))
                measure.baseline.append(max(baseline, 0.001))
            if reply["where"]:
                print(
                    f"{case}: without gc {reply['without_gc_ms']:.1f} ms",
                    *reply["where"],
                    sep="\n    ",
                    file=sys.stderr,
                )


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--nodes", type=int, choices=(2, 3), default=2, help="nodes before the stop; default 2")
    arg_parser.add_argument("--only", choices=CASES, nargs="+", default=CASES, help="measure only these cases")
    arg_parser.add_argument("--cpu", action="store_true", help="measure stalls in CPU time; for a busy machine")
    arg_parser.add_argument("--where", action="store_true", help="also print the calls that blocked the loop")
    args = arg_parser.parse_args(argv)
    plan = plan_from_args(args)
    options = [f"--{name}" for name in ("cpu", "where") if getattr(args, name)]
    report = Report("handoffs: a graceful stop with many delayed jobs", {**asdict(plan), "nodes": args.nodes})
    return run(measure_all(plan, args.only, args.nodes, options, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
