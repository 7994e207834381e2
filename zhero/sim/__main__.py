"""The simulator's command line, `python -m zhero.sim`: run many seeds, replay one seed, or run a soak test."""

from __future__ import annotations

import argparse
import os
import random
import sys
import time
from collections.abc import Iterable
from dataclasses import fields
from itertools import chain

from .failed import FAILED
from .seeds import Lived, Summary, live_all
from .story import BrokenPromise
from .workload import More
from .world import Draw, World

ROUND_SEEDS = 60
TELL_EVERY_S = 60.0
_SEED_MAX = 10**9

EPILOG = """examples:
  python -m zhero.sim --seeds 200             run 200 seeds on all cores and print a summary
  python -m zhero.sim --seed 17               run one seed and print its settings and result
  python -m zhero.sim --seed 17 --trace       also print every step
  python -m zhero.sim --failed                run every seed that has failed in the past
  python -m zhero.sim --soak --minutes 30     run new seeds for half an hour, one line per batch
"""


def main(arguments: list[str] | None = None) -> int:
    """Run the command. Return 0 if all invariants held, 1 on a failure and 130 after Ctrl-C."""
    parser = argparse.ArgumentParser(
        prog="python -m zhero.sim",
        description="Run the engine in seeded simulations with injected faults, and check its invariants.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--seed", type=int, metavar="N", help="replay the simulation with this seed")
    what.add_argument("--seeds", type=int, metavar="N", help="run N consecutive seeds")
    what.add_argument("--failed", action="store_true", help="run every seed that has failed in the past")
    what.add_argument("--soak", action="store_true", help="run new seeds until --minutes have passed")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every step")
    parser.add_argument(
        "--from", type=int, dest="first", metavar="K", help="first seed (default: 0; random with --soak)"
    )
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, metavar="P", help="number of processes (default: one per core)"
    )
    parser.add_argument("--minutes", type=float, default=10, metavar="M", help="duration of --soak (default: 10)")
    parser.add_argument(
        "--disks", choices=("some", "all", "none"), default="some", help="which simulations have disks (default: some)"
    )
    helps: dict[More, str] = {
        "cron": "add tasks with cron schedules",
        "limits": "add tasks with concurrency limits and rate limits",
        "flows": "let callers also enqueue workflows",
    }
    for one, text in helps.items():
        parser.add_argument(f"--{one}", action="append_const", dest="more", const=one, help=text)
    options = parser.parse_args(arguments)
    more: tuple[More, ...] = tuple(options.more or ())
    if options.jobs < 1 or (options.seeds is not None and options.seeds < 1):
        parser.error("--seeds and --jobs must be at least 1")
    try:
        if options.seed is not None:
            return replay(options.seed, options.disks, more, trace=options.trace)
        if options.failed:
            return run_failed(options.jobs)
        if options.soak:
            first = random.randrange(_SEED_MAX) if options.first is None else options.first
            return soak(options.minutes, first, options.jobs, options.disks, more)
        return run(options.seeds or 0, options.first or 0, options.jobs, options.disks, more)
    except KeyboardInterrupt:
        return 130


def replay(seed: int, disks: Draw, more: tuple[More, ...], *, trace: bool) -> int:
    """Run one seed and print its settings and result. The output is identical on every run."""
    world = World(seed, disks=disks, more=more)
    for drawn in (world.options, world.scene):
        for one in fields(drawn):
            print(f"{one.name}: {getattr(drawn, one.name)}")
    print(f"disks: {world.disks}")
    broken = None
    try:
        world.run()
    except BrokenPromise as error:
        broken = error
    if trace:
        for step in world.story:
            print("\n".join(step.lines()))
    about = f"{world.now_us / 1_000_000:.3f} s virtual, {len(world.story)} steps, {world.jobs_count} jobs"
    if broken is None:
        print(f"seed {seed}: all invariants held; {about}")
        return 0
    print(f"seed {seed}: an invariant was violated; {about}")
    print(broken)
    return 1


def run(count: int, first: int, processes: int, disks: Draw, more: tuple[More, ...]) -> int:
    """Run `count` consecutive seeds, print the failures and a summary, and return the exit code."""
    summary = sum_up(live_all(range(first, first + count), processes, disks, more))
    print("\n".join(summary.lines()))
    return 0 if summary.is_good else 1


def run_failed(processes: int) -> int:
    """Run every seed in `FAILED_SEEDS` and return the exit code. Coverage is not checked."""
    summary = sum_up(chain.from_iterable(live_all(seeds, processes, disks) for disks, seeds in FAILED.items()))
    print(f"previously failed: {summary.line()}")
    return 1 if summary.broken else 0


def sum_up(lives: Iterable[Lived]) -> Summary:
    """Collect results into a summary. Print each failure immediately, and a progress line periodically."""
    summary, told_s = Summary(), time.monotonic()
    for lived in lives:
        summary.add(lived)
        if lived.story:
            print(lived.failure(), flush=True)
        if time.monotonic() >= told_s + TELL_EVERY_S:
            told_s = time.monotonic()
            print(summary.line(), flush=True)
    return summary


def soak(minutes: float, first: int, processes: int, disks: Draw, more: tuple[More, ...]) -> int:
    """Run batches of new seeds until a batch fails or the time is up. Return the exit code."""
    ends_s = time.monotonic() + minutes * 60
    while True:
        summary = Summary()
        for lived in live_all(range(first, first + ROUND_SEEDS), processes, disks, more):
            summary.add(lived)
            if lived.story:
                print(lived.failure(), flush=True)
        print(f"from {first}: {summary.line()}", flush=True)
        if not summary.is_good:
            print("\n".join(summary.lines()))
            return 1
        if time.monotonic() >= ends_s:
            return 0
        first += ROUND_SEEDS


if __name__ == "__main__":
    sys.exit(main())
