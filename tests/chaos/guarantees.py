"""Verify zhero's quantitative guarantees on real processes, at the documented scale.

    python -m tests.chaos.guarantees [name]... [--size n] [--profile name]

Without names, all trials run in sequence. That takes one to two hours and needs an idle machine. `--size` overrides the
size of the named trials. The trials, and what their size counts:

- `primary`, `backup`, `worker`, `owner`: kills of a node in that role. Work resumes within a second (median), and an
  enqueue takes at most a second. Delayed jobs are late by at most the failover time plus the time to start them.
- `any`: kills of one of five nodes under load, each after full replication. Every third victim is the owner.
- `periodic`: seconds during which the owner is killed every 3 s while a task runs every second. No occurrence is
  skipped or repeated, and no gap exceeds the longest failover.
- `two`: restarts of one of two nodes. The degraded state is shown and then cleared.
- `shares`: rounds of 300 jobs for each load level and distribution of slots.
- `single`: repetitions of 30 occurrences of one periodic task.
- `flood`: floods into which an immediate and a delayed job are enqueued. Both start within 200 ms.
- `drain`: jobs on one node that nine idle nodes then join. Each job runs exactly once.
- `once`: jobs that are enqueued while nodes join and leave. Each job runs exactly once.
- `all`: broadcasts during which one node is killed, one is blocked and one joins.

The command prints measurements and violations, and exits with 1 if there is a violation. Every trial also checks that
no job is lost, or repeated without a kill. `bench.kills` and `bench.distribution` report more detailed figures.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence

from tests.support.trials import TrialFailed
from zhero._model.schema.limits import PROFILES

from . import distribution, kills

RECOVERY_MAX_S = 1.0
"""Limit for the median time from a kill until another node starts the first affected job."""
OWNER_EVERY_S = 3.0
CATCH_UP_MAX_S = 0.5
"""Maximum time to start all delayed jobs that became due during a failover."""
WORKERS = ((8, 8, 8), (1, 2, 4))
JOINERS = 9

Trial = Callable[[int, str], Awaitable[list[str]]]
"""A trial: it takes a size and a profile, prints its measurements, and returns the violations."""


def print_stats(label: str, values: Sequence[float], unit: str = "s") -> None:
    """Print the median and the maximum of `values`."""
    print(f"  {label}: median {statistics.median(values):.3f}, worst {max(values):.3f} {unit}, of {len(values)}")


def recovery_violations(measured: kills.KillResult) -> list[str]:
    """Print the recovery times, and return a violation if their median is too long."""
    print(f"  {measured.accepted} accepted, {measured.repeated} runs of killed processes repeated")
    if not measured.recovery_s:  # in the `any` trial, the killed primaries may have had no queued jobs
        return []
    print_stats("recovery time", measured.recovery_s)
    median_s = statistics.median(measured.recovery_s)
    return [f"median recovery time is {median_s:.3f} s"] if median_s >= RECOVERY_MAX_S else []


def bounds_violations(result: distribution.DistributionResult) -> list[str]:
    """Return a violation if any measured value was out of bounds."""
    return [f"{result.out_of_bounds} of {len(result.values)} beyond the bounds"] if result.out_of_bounds else []


async def primary(size: int, profile: str) -> list[str]:
    return recovery_violations(await kills.kill_primaries(size, profile=profile))


async def backup(size: int, profile: str) -> list[str]:
    measured = await kills.kill_backups(size, profile=profile)
    print_stats("longest enqueue", measured.late_s)
    longest_s = max(measured.late_s)
    slow = [f"an enqueue took {longest_s:.3f} s"] if longest_s > kills.STALL_MAX_S else []
    return slow + recovery_violations(measured)


async def worker(size: int, profile: str) -> list[str]:
    return recovery_violations(await kills.kill_workers(size, profile=profile))


async def owner(size: int, profile: str) -> list[str]:
    measured = await kills.kill_owners(size, profile=profile)
    print_stats("latest delayed job", measured.late_s)
    pairs = list(zip(measured.late_s, measured.recovery_s, strict=True))
    violations = [
        f"a delayed job was late by {late_s:.3f} s, and the failover took {failover_s:.3f} s"
        for late_s, failover_s in pairs
        if late_s > failover_s + CATCH_UP_MAX_S
    ]
    return violations + recovery_violations(measured)


async def any_of_five(size: int, profile: str) -> list[str]:
    return recovery_violations(await kills.kill_any(size, seed=1, profile=profile))


async def periodic(size: int, profile: str) -> list[str]:
    measured = await kills.kill_owner_every(OWNER_EVERY_S, size, profile)
    print_stats("gap beyond the period", measured.late_s)
    print_stats("from a kill to the next occurrence", measured.recovery_s)
    worst_s, failover_s = max(measured.late_s), max(measured.recovery_s)
    violations = [f"a gap was {worst_s:.3f} s longer than the period"] if worst_s > failover_s else []
    return violations


async def two(size: int, profile: str) -> list[str]:
    measured = await kills.kill_one_of_two(size, profile)
    print_stats("until degraded is shown", measured.recovery_s)
    print_stats("until it is cleared", measured.late_s)
    return []


async def shares(size: int, profile: str) -> list[str]:
    violations: list[str] = []
    for workers in WORKERS:
        for full in (False, True):
            result = await distribution.shares(size, workers, full=full, profile=profile)
            name = f"{'/'.join(map(str, workers))} workers, {'full' if full else 'low'} load"
            print_stats(f"{name}: worst ratio to the fair share", [abs(value - 1) + 1 for value in result.values], "")
            violations += [f"{name}: {violation}" for violation in bounds_violations(result)]
    return violations


async def single(size: int, profile: str) -> list[str]:
    found = [(await distribution.single_periodic_task(profile)).values[0] for _ in range(size)]
    print(f"  at least {min(found):.0f} processes ran one of {distribution.OCCURRENCES_COUNT} occurrences")
    return []


async def flood(size: int, profile: str) -> list[str]:
    result = await distribution.flood(size, profile=profile)
    print_stats("until the urgent and the due job start", result.values)
    return bounds_violations(result)


async def drain(size: int, profile: str) -> list[str]:
    result = await distribution.drain(size, JOINERS, profile=profile)
    print(
        f"  ratios to the fair share: {' '.join(f'{value:.2f}' for value in result.values)}; {result.jobs} jobs, "
        "each once"
    )
    return bounds_violations(result)


async def once(size: int, profile: str) -> list[str]:
    result = await distribution.joins_and_leaves(size, profile=profile)
    print(f"  {result.jobs} jobs, each once; {result.values[0]:.0f} us per job")
    return []


async def everywhere(size: int, profile: str) -> list[str]:
    result = await distribution.everywhere(size, profile)
    print_stats("time until the result", result.values)
    return []


TRIALS: dict[str, tuple[Trial, int]] = {
    "primary": (primary, 20),
    "backup": (backup, 20),
    "worker": (worker, 20),
    "owner": (owner, 20),
    "any": (any_of_five, 100),
    "periodic": (periodic, 60),
    "two": (two, 5),
    "shares": (shares, 20),
    "single": (single, 1),
    "flood": (flood, 20),
    "drain": (drain, 100_000),
    "once": (once, 200_000),
    "all": (everywhere, 200),
}
"""Each trial and its documented size, by name."""


def run_named_trial(name: str, size: int | None, profile: str) -> list[str]:
    """Run one trial, print its result, and return the violations."""
    trial, default_size = TRIALS[name]
    trial_size, started_at_s = default_size if size is None else size, time.monotonic()
    print(f"{name}, size {trial_size}", flush=True)

    async def main() -> list[str]:
        return await trial(trial_size, profile)

    try:
        violations = asyncio.run(main())
    except (TrialFailed, TimeoutError) as error:
        violations = [str(error) or type(error).__name__]
    details = "; ".join(violations)
    print(f"  {'FAILED: ' + details if violations else 'passed'}, {time.monotonic() - started_at_s:.0f} s", flush=True)
    return violations


def main(argv: Sequence[str] | None = None) -> int:
    """Run the named trials, or all of them, and return the exit code."""
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.guarantees",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="name", help=f"any of {', '.join(TRIALS)}; default: all")
    parser.add_argument("--size", type=int, help="size of the named trials; default: the documented size")
    parser.add_argument("--profile", choices=PROFILES, default="lan", help="network profile; default: lan")
    args = parser.parse_args(argv)
    names = args.names or list(TRIALS)
    unknown = [name for name in names if name not in TRIALS]
    if unknown or (args.size is not None and (args.size < 1 or not args.names)):
        parser.error(f"unknown trial: {', '.join(unknown)}" if unknown else "--size must be positive and needs a name")
    failed = [name for name in names if run_named_trial(name, args.size, args.profile)]
    print(f"{len(names) - len(failed)} of {len(names)} passed" + (f"; failed: {', '.join(failed)}" if failed else ""))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
