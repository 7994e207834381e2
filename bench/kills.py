"""Measure how long a killed process delays jobs, and check that no job is lost.

Three processes run jobs (five in `any`), and one of them is repeatedly killed with SIGKILL. The baseline is the
failover limit of one second. Each part kills a different role:

- `primary`: a node with 10,000 ready jobs. Measures the time until the first of them starts on another node.
- `backup`: the backup of a node that accepts jobs one by one. Measures the time until the next job is accepted, and the
  longest enqueue.
- `worker`: a node that runs another node's jobs. Measures the time until the first interrupted job restarts.
- `owner`: the elected leader, with 1,000 delayed jobs that become due around the kill. Measures the time until the
  first of them starts on another node. The greatest lateness is compared with that time.
- `periodic`: the owner, every 3 s, while a task runs every second. Measures the time until the next occurrence, and by
  how much the gap between occurrences exceeded the period.
- `two`: one of two nodes. Measures the time until the other reports under-replicated jobs, and until they are
  replicated again.
- `any`: a random node under load (the owner every third time), whenever the replicas are in sync again.

Jobs log their runs to one file, and callers log accepted jobs to another. The benchmark fails if an accepted job never
finishes, or runs more often than the kills explain.

    python -m bench.kills [--quick] [--json] [--repeats kills] [--only part]... [--profile name] [--seed n]
"""

import sys
from collections.abc import Sequence

from tests.chaos import kills
from tests.support.trials import TrialFailed
from zhero._model.schema.limits import PROFILES

from .measure import BenchmarkError, Plan, Report, column, make_parser, plan_from_args, run

PLAN = Plan(jobs=10_000, repeats=20, seconds=60)
QUICK = Plan(jobs=1_000, repeats=1, seconds=6)
"""Here `repeats` is the number of kills per part, and `seconds` is the duration of the `periodic` part."""
PARTS = ("primary", "backup", "worker", "owner", "periodic", "two", "any")
LIMIT_MS = 1_000.0
OWNER_EVERY_S = 3.0
TWO_ROUNDS = 5
ANY_KILLS_FACTOR = 5
"""The `any` part makes this many times as many kills as the other parts."""


def add_row(report: Report, name: str, against: str, subject_s: Sequence[float], baseline_s: Sequence[float]) -> None:
    """Add a row to the report, converting seconds to milliseconds."""
    measure = column(name, against, "ms")
    measure.subject.extend(max(1e3 * duration_s, 0.001) for duration_s in subject_s)
    measure.baseline.extend(1e3 * duration_s for duration_s in baseline_s)
    report.measures.append(measure)


def limits_s(values: Sequence[float]) -> list[float]:
    """Return the failover limit in seconds, once for each value."""
    return [LIMIT_MS / 1e3] * len(values)


async def measure_all(plan: Plan, profile: str, parts: Sequence[str], seed: int, report: Report) -> None:
    """Run the selected parts in order."""
    for part in parts:
        try:
            await measure(part, plan, profile, seed, report)
        except TrialFailed as error:
            raise BenchmarkError(f"{part}: {error}") from None


async def measure(part: str, plan: Plan, profile: str, seed: int, report: Report) -> None:
    """Run one part and add its rows to the report."""
    second_row = None
    match part:
        case "primary":
            deaths = await kills.kill_primaries(plan.repeats, plan.jobs, profile)
        case "backup":
            deaths = await kills.kill_backups(plan.repeats, profile=profile)
            second_row = "backup: longest enqueue"
        case "worker":
            deaths = await kills.kill_workers(plan.repeats, profile)
        case "owner":
            deaths = await kills.kill_owners(plan.repeats, plan.jobs // 10, profile)
            add_row(report, "owner: greatest lateness", "jobs resume", deaths.late_s, deaths.recovery_s)
        case "periodic":
            deaths = await kills.kill_owner_every(OWNER_EVERY_S, plan.seconds, profile)
            second_row = "periodic: extra gap"
        case "two":
            deaths = await kills.kill_one_of_two(min(plan.repeats, TWO_ROUNDS), profile)
            second_row = "two: replicated again"
        case _:
            deaths = await kills.kill_any(ANY_KILLS_FACTOR * plan.repeats, seed, profile=profile)
    labels = {"backup": "next accepted", "periodic": "next occurrence", "two": "under-replication reported"}
    label = labels.get(part, "jobs resume")
    add_row(report, f"{part}: {label}", "limit", deaths.recovery_s, limits_s(deaths.recovery_s))
    if second_row is not None:
        add_row(report, second_row, "limit", deaths.late_s, limits_s(deaths.late_s))
    report.count(f"{part}: accepted jobs that finished", deaths.accepted, deaths.accepted)
    report.count(f"{part}: repeated runs explained by a kill", deaths.repeated, deaths.repeated)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--profile", choices=PROFILES, default="lan", help="timing profile; default: lan")
    arg_parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all"
    )
    arg_parser.add_argument("--seed", type=int, default=1, help="seed that selects the victims of `any`; default: 1")
    args = arg_parser.parse_args(argv)
    plan, parts = plan_from_args(args), args.only or list(PARTS)
    options = {"repeats": plan.repeats, "jobs": plan.jobs, "seconds": plan.seconds, "profile": args.profile}
    report = Report("kills: how long a killed process delays jobs", {**options, "only": parts, "seed": args.seed})
    return run(measure_all(plan, args.profile, parts, args.seed, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
