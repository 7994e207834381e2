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

from __future__ import annotations

import sys
from collections.abc import Sequence

from tests.chaos import kills
from tests.chaos.herd import Failed
from zhero.core.limits import PROFILES

from .measure import Plan, Report, Wrong, chosen, column, parser, run

PLAN = Plan(jobs=10_000, repeats=20, seconds=60)
QUICK = Plan(jobs=1_000, repeats=1, seconds=6)
"""Here `repeats` is the number of kills per part, and `seconds` is the duration of the `periodic` part."""
PARTS = ("primary", "backup", "worker", "owner", "periodic", "two", "any")
PROMISED_MS = 1_000.0
OWNER_EVERY_S = 3.0
TWO_ROUNDS = 5
ANY_TIMES = 5
"""The `any` part makes this many times as many kills as the other parts."""


def tell(report: Report, name: str, against: str, subject_s: Sequence[float], baseline_s: Sequence[float]) -> None:
    """Add a row to the report, converting seconds to milliseconds."""
    measure = column(name, against, "ms")
    measure.subject.extend(max(1e3 * span, 0.001) for span in subject_s)
    measure.baseline.extend(1e3 * span for span in baseline_s)
    report.measures.append(measure)


def promised(values: Sequence[float]) -> list[float]:
    """Return the failover limit in seconds, once for each value."""
    return [PROMISED_MS / 1e3] * len(values)


async def measure_all(plan: Plan, profile: str, parts: Sequence[str], seed: int, report: Report) -> None:
    """Run the selected parts in order."""
    for part in parts:
        try:
            await measure(part, plan, profile, seed, report)
        except Failed as error:
            raise Wrong(f"{part}: {error}") from None


async def measure(part: str, plan: Plan, profile: str, seed: int, report: Report) -> None:
    """Run one part and add its rows to the report."""
    second = None
    match part:
        case "primary":
            deaths = await kills.kill_homes(plan.repeats, plan.jobs, profile)
        case "backup":
            deaths = await kills.kill_backups(plan.repeats, profile=profile)
            second = "backup: longest enqueue"
        case "worker":
            deaths = await kills.kill_executors(plan.repeats, profile)
        case "owner":
            deaths = await kills.kill_owners(plan.repeats, plan.jobs // 10, profile)
            tell(report, "owner: greatest lateness", "jobs resume", deaths.late_s, deaths.elsewhere_s)
        case "periodic":
            deaths = await kills.kill_owner_every(OWNER_EVERY_S, plan.seconds, profile)
            second = "periodic: extra gap"
        case "two":
            deaths = await kills.two_one_two(min(plan.repeats, TWO_ROUNDS), profile)
            second = "two: replicated again"
        case _:
            deaths = await kills.kill_any(ANY_TIMES * plan.repeats, seed, profile=profile)
    labels = {"backup": "next accepted", "periodic": "next occurrence", "two": "under-replication reported"}
    what = labels.get(part, "jobs resume")
    tell(report, f"{part}: {what}", "limit", deaths.elsewhere_s, promised(deaths.elsewhere_s))
    if second is not None:
        tell(report, second, "limit", deaths.late_s, promised(deaths.late_s))
    report.count(f"{part}: accepted jobs that finished", deaths.accepted, deaths.accepted)
    report.count(f"{part}: repeated runs explained by a kill", deaths.repeated, deaths.repeated)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    made = parser(__doc__, PLAN, QUICK)
    made.add_argument("--profile", choices=PROFILES, default="lan", help="timing profile; default: lan")
    made.add_argument("--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all")
    made.add_argument("--seed", type=int, default=1, help="seed that selects the victims of `any`; default: 1")
    args = made.parse_args(argv)
    plan, parts = chosen(args), args.only or list(PARTS)
    options = {"repeats": plan.repeats, "jobs": plan.jobs, "seconds": plan.seconds, "profile": args.profile}
    report = Report("kills: how long a killed process delays jobs", {**options, "only": parts, "seed": args.seed})
    return run(measure_all(plan, args.profile, parts, args.seed, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
