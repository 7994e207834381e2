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
no job is lost, or repeated without a kill. `bench.kills` and `bench.spread` report more detailed figures.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence

from zhero.core.limits import PROFILES

from . import kills, spread
from .herd import Failed

ELSEWHERE_S = 1.0
"""Limit for the median time from a kill until another node starts the first affected job."""
OWNER_EVERY_S = 3.0
HELD_UP_S = 0.5
"""Maximum time to start all delayed jobs that became due during a failover."""
WORKERS = ((8, 8, 8), (1, 2, 4))
JOINERS = 9

Trial = Callable[[int, str], Awaitable[list[str]]]
"""A trial: it takes a size and a profile, prints its measurements, and returns the violations."""


def told(what: str, values: Sequence[float], unit: str = "s") -> None:
    """Print the median and the maximum of `values`."""
    print(f"  {what}: median {statistics.median(values):.3f}, worst {max(values):.3f} {unit}, of {len(values)}")


def late(deaths: kills.Deaths) -> list[str]:
    """Print the recovery times, and return a violation if their median is too long."""
    print(f"  {deaths.accepted} accepted, {deaths.repeated} runs of killed processes repeated")
    if not deaths.elsewhere_s:  # in the `any` trial, the killed primaries may have had no queued jobs
        return []
    told("recovery time", deaths.elsewhere_s)
    median_s = statistics.median(deaths.elsewhere_s)
    return [f"median recovery time is {median_s:.3f} s"] if median_s >= ELSEWHERE_S else []


def uneven(it: spread.Spread) -> list[str]:
    """Return a violation if any measured value was out of bounds."""
    return [f"{it.beyond} of {len(it.values)} beyond the bounds"] if it.beyond else []


async def home(size: int, profile: str) -> list[str]:
    return late(await kills.kill_homes(size, profile=profile))


async def backup(size: int, profile: str) -> list[str]:
    deaths = await kills.kill_backups(size, profile=profile)
    told("longest enqueue", deaths.late_s)
    longest_s = max(deaths.late_s)
    slow = [f"an enqueue took {longest_s:.3f} s"] if longest_s > kills.STALL_MAX_S else []
    return slow + late(deaths)


async def executor(size: int, profile: str) -> list[str]:
    return late(await kills.kill_executors(size, profile=profile))


async def owner(size: int, profile: str) -> list[str]:
    deaths = await kills.kill_owners(size, profile=profile)
    told("latest delayed job", deaths.late_s)
    pairs = list(zip(deaths.late_s, deaths.elsewhere_s, strict=True))
    wrong = [
        f"a delayed job was late by {late_s:.3f} s, and the failover took {failover_s:.3f} s"
        for late_s, failover_s in pairs
        if late_s > failover_s + HELD_UP_S
    ]
    return wrong + late(deaths)


async def any_of_five(size: int, profile: str) -> list[str]:
    return late(await kills.kill_any(size, seed=1, profile=profile))


async def rounds(size: int, profile: str) -> list[str]:
    deaths = await kills.kill_owner_every(OWNER_EVERY_S, size, profile)
    told("gap beyond the period", deaths.late_s)
    told("from a kill to the next occurrence", deaths.elsewhere_s)
    worst_s, failover_s = max(deaths.late_s), max(deaths.elsewhere_s)
    wrong = [f"a gap was {worst_s:.3f} s longer than the period"] if worst_s > failover_s else []
    return wrong


async def two(size: int, profile: str) -> list[str]:
    deaths = await kills.two_one_two(size, profile)
    told("until degraded is shown", deaths.elsewhere_s)
    told("until it is cleared", deaths.late_s)
    return []


async def shares(size: int, profile: str) -> list[str]:
    wrong: list[str] = []
    for workers in WORKERS:
        for full in (False, True):
            it = await spread.shares(size, workers, full=full, profile=profile)
            name = f"{'/'.join(map(str, workers))} workers, {'full' if full else 'low'} load"
            told(f"{name}: worst ratio to the fair share", [abs(value - 1) + 1 for value in it.values], "")
            wrong += [f"{name}: {what}" for what in uneven(it)]
    return wrong


async def lone(size: int, profile: str) -> list[str]:
    found = [(await spread.lone_rounds(profile)).values[0] for _ in range(size)]
    print(f"  at least {min(found):.0f} processes ran one of {spread.ROUNDS_SEEN} occurrences")
    return []


async def flood(size: int, profile: str) -> list[str]:
    it = await spread.flood(size, profile=profile)
    told("until the urgent and the due job start", it.values)
    return uneven(it)


async def drain(size: int, profile: str) -> list[str]:
    it = await spread.drain(size, JOINERS, profile=profile)
    print(f"  ratios to the fair share: {' '.join(f'{value:.2f}' for value in it.values)}; {it.jobs} jobs, each once")
    return uneven(it)


async def once(size: int, profile: str) -> list[str]:
    it = await spread.come_and_go(size, profile=profile)
    print(f"  {it.jobs} jobs, each once; {it.values[0]:.0f} us per job")
    return []


async def everywhere(size: int, profile: str) -> list[str]:
    it = await spread.everywhere(size, profile)
    told("time until the result", it.values)
    return []


TRIALS: dict[str, tuple[Trial, int]] = {
    "primary": (home, 20),
    "backup": (backup, 20),
    "worker": (executor, 20),
    "owner": (owner, 20),
    "any": (any_of_five, 100),
    "periodic": (rounds, 60),
    "two": (two, 5),
    "shares": (shares, 20),
    "single": (lone, 1),
    "flood": (flood, 20),
    "drain": (drain, 100_000),
    "once": (once, 200_000),
    "all": (everywhere, 200),
}
"""Each trial and its documented size, by name."""


def attempt(name: str, size: int | None, profile: str) -> list[str]:
    """Run one trial, print its result, and return the violations."""
    trial, promised = TRIALS[name]
    its_size, began_s = promised if size is None else size, time.monotonic()
    print(f"{name}, size {its_size}", flush=True)

    async def main() -> list[str]:
        return await trial(its_size, profile)

    try:
        wrong = asyncio.run(main())
    except (Failed, TimeoutError) as error:
        wrong = [str(error) or type(error).__name__]
    verdict = "; ".join(wrong)
    print(f"  {'FAILED: ' + verdict if wrong else 'passed'}, {time.monotonic() - began_s:.0f} s", flush=True)
    return wrong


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
    broken = [name for name in names if attempt(name, args.size, args.profile)]
    print(f"{len(names) - len(broken)} of {len(names)} passed" + (f"; failed: {', '.join(broken)}" if broken else ""))
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
