"""The simulator's command line, `python -m tests.sim`: run many seeds, replay one seed, or run a soak test."""

import argparse
import os
import random
import sys
import time
from collections.abc import Iterable
from dataclasses import fields
from itertools import chain, starmap
from typing import NamedTuple

from .failed import FAILED_SEEDS, FAILED_WITH_FEATURES
from .features import ALL_FEATURES, Feature
from .profiles import SimProfile, create_simulation
from .runner import SeedResult, SeedSummary, format_exemptions, run_seed, run_seeds
from .simulation import DiskMode
from .trace import InvariantViolation

BATCH_SEEDS = 60
PROGRESS_INTERVAL_S = 60.0
_SEED_MAX = 10**9

EPILOG = """examples:
  python -m tests.sim --seeds 200             run 200 seeds on all cores and print a summary
  python -m tests.sim --seed 17               run one seed and print its settings and result
  python -m tests.sim --seed 17 --trace       also print every step
  python -m tests.sim --failed                run every seed that has failed in the past
  python -m tests.sim --soak --minutes 30     run new seeds for half an hour, one line per batch
"""


class Choices(NamedTuple):
    """The options that replace or restrict the random choices of each seed. `Simulation` describes them."""

    disks: DiskMode
    features: tuple[Feature, ...] | None
    required_features: tuple[Feature, ...]
    profile: SimProfile = "default"


def main(arguments: list[str] | None = None) -> int:
    """Run the command. Return 0 if all invariants held, 1 on a failure and 130 after Ctrl-C."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim",
        description="Run the engine in seeded simulations with injected faults, and check its invariants.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--seed", type=int, metavar="N", help="replay the simulation with this seed")
    mode.add_argument("--seeds", type=int, metavar="N", help="run N consecutive seeds")
    mode.add_argument("--failed", action="store_true", help="run every seed that has failed in the past")
    mode.add_argument("--soak", action="store_true", help="run new seeds until --minutes have passed")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every step of the simulation")
    parser.add_argument(
        "--from", type=int, dest="first", metavar="K", help="first seed (default: 0; random with --soak)"
    )
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, metavar="P", help="number of processes (default: one per core)"
    )
    parser.add_argument("--minutes", type=float, default=10, metavar="M", help="duration of --soak (default: 10)")
    parser.add_argument(
        "--disks",
        choices=("some", "all", "none"),
        default="some",
        help="simulate disks in some, all or none of the simulations (default: some)",
    )
    parser.add_argument(
        "--features",
        type=parse_features,
        metavar="LIST",
        help=f"use exactly these features, or 'none' (default: each seed draws its own): {','.join(ALL_FEATURES)}",
    )
    parser.add_argument(
        "--profile",
        choices=("default", "small"),
        default="default",
        help="'small' simulates three nodes with about ten jobs and dense faults, and is much faster",
    )
    for feature in ("cron", "limits", "flows"):
        text = f"use the feature '{feature}' in every simulation"
        parser.add_argument(f"--{feature}", action="append_const", dest="required", const=feature, help=text)
    options = parser.parse_args(arguments)
    choices = Choices(options.disks, options.features, tuple(options.required or ()), options.profile)
    if options.jobs < 1 or (options.seeds is not None and options.seeds < 1):
        parser.error("--seeds and --jobs must be at least 1")
    try:
        if options.seed is not None:
            return replay(options.seed, choices, trace=options.trace)
        if options.failed:
            return run_failed(options.jobs)
        if options.soak:
            first = random.randrange(_SEED_MAX) if options.first is None else options.first
            return soak(options.minutes, first, options.jobs, choices)
        return run(options.seeds or 0, options.first or 0, options.jobs, choices)
    except KeyboardInterrupt:
        return 130


def parse_features(text: str) -> tuple[Feature, ...]:
    """Parse a comma-separated list of features, or "none"."""
    names = [] if text == "none" else text.split(",")
    for name in names:
        if name not in ALL_FEATURES:
            raise argparse.ArgumentTypeError(
                f"unknown feature {name!r}; use 'none' or some of {','.join(ALL_FEATURES)}"
            )
    return tuple(feature for feature in ALL_FEATURES if feature in names)


def replay(seed: int, choices: Choices, *, trace: bool) -> int:
    """Run one seed and print its settings and result. The output is identical on every run."""
    simulation = create_simulation(seed, *choices)
    for settings in (simulation.options, simulation.scenario):
        for field in fields(settings):
            print(f"{field.name}: {getattr(settings, field.name)}")
    print(f"disks: {simulation.disks}")
    print(f"features: {','.join(simulation.features) or 'none'}")
    violation = None
    try:
        simulation.run()
    except InvariantViolation as error:
        violation = error
    if trace:
        for step in simulation.trace:
            print("\n".join(step.format_lines()))
    print("\n".join(format_exemptions(simulation.coverage)))
    totals = (
        f"{simulation.now_us / 1_000_000:.3f} s virtual, {len(simulation.trace)} steps, {simulation.jobs_count} jobs"
    )
    if violation is None:
        print(f"seed {seed}: all invariants held; {totals}")
        return 0
    print(f"seed {seed}: an invariant was violated; {totals}")
    print(violation)
    return 1


def run(count: int, first: int, processes: int, choices: Choices) -> int:
    """Run `count` consecutive seeds, print the failures and a summary, and return the exit code."""
    summary = summarize(run_seeds(range(first, first + count), processes, *choices))
    print("\n".join(summary.format_lines()))
    return 0 if summary.passed else 1


def run_failed(processes: int) -> int:
    """Run all simulations that `failed.py` lists. Return 1 if any of them fails, and 0 otherwise."""
    plain = (run_seeds(seeds, processes, disks, features=()) for disks, seeds in FAILED_SEEDS.items())
    summary = summarize(chain(chain.from_iterable(plain), starmap(run_seed, FAILED_WITH_FEATURES)))
    print(f"previously failed: {summary.format_line()}")
    # Unlike `run`, do not require that the simulations cover all situations that the module `coverage` lists.
    return 1 if summary.failed else 0


def summarize(results: Iterable[SeedResult]) -> SeedSummary:
    """Collect results into a summary. Print each failure immediately, and a progress line periodically."""
    summary, printed_at_s = SeedSummary(), time.monotonic()
    for result in results:
        summary.add(result)
        if result.violation:
            print(result.format_failure(), flush=True)
        if time.monotonic() >= printed_at_s + PROGRESS_INTERVAL_S:
            printed_at_s = time.monotonic()
            print(summary.format_line(), flush=True)
    return summary


def soak(minutes: float, first: int, processes: int, choices: Choices) -> int:
    """Run batches of new seeds until a batch fails or the time is up. Return the exit code."""
    ends_at_s = time.monotonic() + minutes * 60
    while True:
        summary = SeedSummary()
        for result in run_seeds(range(first, first + BATCH_SEEDS), processes, *choices):
            summary.add(result)
            if result.violation:
                print(result.format_failure(), flush=True)
        print(f"from {first}: {summary.format_line()}", flush=True)
        if not summary.passed:
            print("\n".join(summary.format_lines()))
            return 1
        if time.monotonic() >= ends_at_s:
            return 0
        first += BATCH_SEEDS


if __name__ == "__main__":
    sys.exit(main())
