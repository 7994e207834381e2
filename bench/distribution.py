"""Measure how evenly jobs are distributed and how soon urgent jobs start, and check that each job runs once.

The nodes are real processes, and only `all` kills one. The baseline of a row is its limit or its ideal value. Parts:

- `shares`: one of three processes enqueues 300 jobs of 10 ms, as a batch (full load) or one by one (low load). The
  nodes have equal numbers of workers, or 1, 2 and 4. Reports the share that is furthest from fair in each round, as a
  ratio to the fair share.
- `periodic`: the number of processes, out of three, that ran one of the 30 occurrences of a single periodic task.
- `flood`: one process has more 10 ms jobs than the cluster can run. Reports the time until a job of another process,
  and a job that becomes due, have started.
- `drain`: one process holds 100,000 jobs and nine more join. Reports each process's share of the remaining jobs, as a
  ratio to the fair share.
- `once`: three processes enqueue 200,000 jobs while others join and leave. Reports the microseconds per job. Baseline:
  a single node.
- `all`: a broadcast to five processes, of which one is killed and one is blocked while another joins. Reports the time
  until it finishes.

The benchmark fails if a job is lost or runs twice. A share out of bounds or a late job is reported as a wrong count.

    python -m bench.distribution [--quick] [--json] [--repeats n] [--only part]... [--profile name]
"""

import sys
from collections.abc import Sequence

from tests.chaos import distribution
from tests.support.trials import TrialFailed
from zhero._model.schema.limits import PROFILES

from .measure import BenchmarkError, Plan, Report, column, make_parser, plan_from_args, run

PLAN = Plan(jobs=200_000, repeats=20, seconds=0)
QUICK = Plan(jobs=3_000, repeats=1, seconds=0)
"""Here `jobs` applies to `once`. `drain` uses half as many, on ten processes (four with `--quick`)."""
PARTS = ("shares", "periodic", "flood", "drain", "once", "all")
PERIODIC_ROUNDS = 5
BROADCAST_ROUNDS = 5
BROADCAST_LIMIT_S = 3.5
"""Time limit for the broadcast: its child jobs take 1.5 s, and one event loop is blocked for 2 s."""


async def measure_all(plan: Plan, quick: bool, profile: str, parts: Sequence[str], report: Report) -> None:
    """Run the selected parts in order."""

    def add_row(name: str, against: str, unit: str, result: distribution.DistributionResult, ideal: float) -> None:
        row = column(name, against, unit)
        row.subject.extend(result.values)
        row.baseline.extend([ideal] * len(result.values))
        report.measures.append(row)
        report.count(f"{name}: jobs that ran once", result.jobs, result.jobs)
        report.count(f"{name}: within bounds", len(result.values), len(result.values) - result.out_of_bounds)

    async def measure(part: str) -> None:
        match part:
            case "shares":
                for workers in ((8, 8, 8), (1, 2, 4)):
                    for full in (False, True):
                        result = await distribution.shares(plan.repeats, workers, full=full, profile=profile)
                        load = "full" if full else "low"
                        label = "/".join(map(str, workers))
                        add_row(f"least fair share, {label}, {load} load", "fair share", "ratio", result, 1)
            case "periodic":
                for _ in range(min(PERIODIC_ROUNDS, plan.repeats)):
                    result = await distribution.single_periodic_task(profile)
                    add_row("processes that ran an occurrence", "minimum", "processes", result, 2)
            case "flood":
                result = await distribution.flood(plan.repeats, profile=profile)
                add_row("urgent job during a flood", "limit", "s", result, distribution.PROMPT_S)
            case "drain":
                result = await distribution.drain(plan.jobs // 2, 3 if quick else 9, profile=profile)
                add_row("share after joins", "fair share", "ratio", result, 1)
            case "once":
                alone = await distribution.joins_and_leaves(max(1_000, plan.jobs // 10), nodes=1, profile=profile)
                result = await distribution.joins_and_leaves(plan.jobs, profile=profile)
                add_row("once, joins and leaves", "single node", "us/job", result, alone.values[0])
            case _:
                result = await distribution.everywhere(min(BROADCAST_ROUNDS, plan.repeats), profile)
                add_row("broadcast finished", "limit", "s", result, BROADCAST_LIMIT_S)

    for part in parts:
        try:
            await measure(part)
        except TrialFailed as error:
            raise BenchmarkError(f"{part}: {error}") from None


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--profile", choices=PROFILES, default="lan", help="timing profile; default: lan")
    arg_parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all"
    )
    args = arg_parser.parse_args(argv)
    plan, parts = plan_from_args(args), args.only or list(PARTS)
    options = {"repeats": plan.repeats, "jobs": plan.jobs, "profile": args.profile, "only": parts}
    report = Report("distribution: where jobs run, and how soon", options)
    return run(measure_all(plan, args.quick, args.profile, parts, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
