"""Runs many seeds in a process pool and summarizes the results.

A failed seed is reported with the command that replays it and the relevant part of its trace. A large set of seeds also
fails if a situation listed in `coverage` never occurred. For example, simulations in which no queue was ever full prove
nothing about full queues.
"""

import gc
import multiprocessing
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from .coverage import (
    ABSENCE_SITUATIONS,
    ADDED_SITUATIONS,
    COMMON_SITUATIONS,
    DISK_SITUATIONS,
    FEATURE_SITUATIONS,
    RARE_SITUATIONS,
    SMALL_SITUATIONS,
    exemptions_in,
)
from .features import ADDED_FEATURES, ALL_FEATURES, Feature
from .profiles import SimProfile, create_simulation
from .simulation import DiskMode, Simulation
from .trace import InvariantViolation

COVERAGE_MIN_SEEDS = 60
"""The number of simulations from which a run fails unless each of the `COMMON_SITUATIONS` has occurred.

If at least this many of the simulations have disks, each of the `DISK_SITUATIONS` must occur too.
"""
FEATURES_MIN_SEEDS = 10
"""The number of simulations with a feature from which a run fails unless the feature's situations have occurred."""
RARE_COVERAGE_MIN_SEEDS = 400
"""A run of at least this many seeds fails unless each of the `RARE_SITUATIONS` occurs in some simulation."""


@dataclass(slots=True)
class SeedResult:
    """The result of running one seed.

    Attributes:
        features: The features that the simulation used.
        coverage: How often each situation occurred.
        violation: The violated invariant with its trace, or an empty string if the seed passed.
    """

    seed: int
    disks: DiskMode = "some"
    features: tuple[Feature, ...] = ()
    coverage: Counter[str] = field(default_factory=Counter[str])
    violation: str = ""
    cpu_s: float = 0.0
    virtual_s: float = 0.0
    steps_count: int = 0
    jobs_count: int = 0
    profile: SimProfile = "default"

    def format_failure(self) -> str:
        """Return the violation and the command that replays it, or an empty string if the seed passed."""
        if not self.violation:
            return ""
        disks = "" if self.disks == "some" else f" --disks {self.disks}"
        features = f" --features {','.join(self.features) or 'none'}"
        profile = "" if self.profile == "default" else f" --profile {self.profile}"
        replay = f"python -m tests.sim --seed {self.seed} --trace{profile}{disks}{features}"
        return f"seed {self.seed} violated an invariant; replay with: {replay}\n{self.violation}\n"


def run_seed(
    seed: int,
    disks: DiskMode = "some",
    features: Sequence[Feature] | None = None,
    required_features: Sequence[Feature] = (),
    profile: SimProfile = "default",
) -> SeedResult:
    """Run one simulation to its end and return the result. `Simulation` describes the arguments."""
    # A simulation keeps almost every object until it ends, so garbage collection would only cost time.
    gc.disable()
    try:
        return _run_seed(create_simulation(seed, disks, features, required_features, profile), disks, profile)
    finally:
        gc.enable()
        gc.collect(0)  # Everything that was created since `disable` is in the youngest generation.


def _run_seed(simulation: Simulation, disks: DiskMode, profile: SimProfile) -> SeedResult:
    started_s = time.process_time()
    result = SeedResult(simulation.seed, disks, simulation.features, profile=profile)
    try:
        simulation.run()
    except InvariantViolation as violation:
        result.violation = str(violation)
    except Exception:  # a bug in the simulator itself is reported like any other failure
        result.violation = traceback.format_exc()
    result.coverage = simulation.coverage
    result.cpu_s = time.process_time() - started_s
    result.virtual_s = simulation.now_us / 1_000_000
    result.steps_count = len(simulation.trace)
    result.jobs_count = simulation.jobs_count
    return result


def run_seeds(
    seeds: Iterable[int],
    processes: int,
    disks: DiskMode = "some",
    features: Sequence[Feature] | None = None,
    required_features: Sequence[Feature] = (),
    profile: SimProfile = "default",
) -> Iterator[SeedResult]:
    """Run several seeds in parallel and yield their results in the order in which they finish."""
    run = partial(run_seed, disks=disks, features=features, required_features=required_features, profile=profile)
    if processes == 1:
        yield from map(run, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        yield from pool.imap_unordered(run, seeds)


def format_exemptions(coverage: Counter[str]) -> Iterator[str]:
    """Yield a heading, and one line for each exemption that was used."""
    used = exemptions_in(coverage)
    yield "exemptions used:" if used else "exemptions used: none"
    for name, count in used:
        yield f"{count:>9}  {name}"


@dataclass(slots=True)
class SeedSummary:
    """The combined results of many seeds."""

    coverage: Counter[str] = field(default_factory=Counter[str])
    failed: list[SeedResult] = field(default_factory=list[SeedResult])
    feature_counts: Counter[Feature] = field(default_factory=Counter[Feature])
    profile: SimProfile = "default"
    seeds_count: int = 0
    cpu_s: float = 0.0
    cpu_max_s: float = 0.0
    virtual_s: float = 0.0
    steps_count: int = 0
    jobs_count: int = 0

    def add(self, result: SeedResult) -> None:
        self.profile = result.profile
        self.seeds_count += 1
        self.coverage.update(result.coverage)
        self.feature_counts.update(result.features)
        self.cpu_s += result.cpu_s
        self.cpu_max_s = max(self.cpu_max_s, result.cpu_s)
        self.virtual_s += result.virtual_s
        self.steps_count += result.steps_count
        self.jobs_count += result.jobs_count
        if result.violation:
            self.failed.append(result)

    @property
    def missing_coverage(self) -> list[str]:
        """The situations that should have occurred in at least one of the simulations but did not."""
        if self.profile == "small":
            return [name for name in SMALL_SITUATIONS if not self.coverage[name]]
        disks_count = self.coverage["world with disks"]
        required = list[str](DISK_SITUATIONS if disks_count >= COVERAGE_MIN_SEEDS else ())
        if disks_count < self.seeds_count:  # only simulations without disks compare a single node with the model
            required += [*COMMON_SITUATIONS, *(RARE_SITUATIONS if self.seeds_count >= RARE_COVERAGE_MIN_SEEDS else ())]
        used = {feature for feature in ALL_FEATURES if self.feature_counts[feature] >= FEATURES_MIN_SEEDS}
        required += FEATURE_SITUATIONS if used | {"absences", *ADDED_FEATURES} == set(ALL_FEATURES) else ()
        required += [name for feature in ADDED_FEATURES if feature in used for name in ADDED_SITUATIONS[feature]]
        required += ABSENCE_SITUATIONS if "absences" in used else ()
        return [name for name in required if not self.coverage[name]]

    @property
    def passed(self) -> bool:
        return not self.failed and (self.seeds_count < COVERAGE_MIN_SEEDS or not self.missing_coverage)

    def format_line(self) -> str:
        mean_s = self.cpu_s / max(1, self.seeds_count)
        return (
            f"{self.seeds_count} seeds, {len(self.failed)} failed: {self.virtual_s:.0f} s virtual, "
            f"{self.steps_count} steps, {self.jobs_count} jobs, {self.cpu_s:.1f} s of CPU "
            f"(per seed: mean {mean_s:.2f} s, maximum {self.cpu_max_s:.2f} s)"
        )

    def format_lines(self) -> Iterator[str]:
        """Yield the coverage table, the exemptions that were used, and the totals."""
        width = max(map(len, COMMON_SITUATIONS))
        added = [name for names in ADDED_SITUATIONS.values() for name in names]
        of_features = [*FEATURE_SITUATIONS, *added, *ABSENCE_SITUATIONS]
        for name in [*COMMON_SITUATIONS, *RARE_SITUATIONS, *of_features, *DISK_SITUATIONS]:
            yield f"{name:<{width}} {self.coverage[name]:>9}"
        yield "seeds per feature: " + ", ".join(f"{name} {self.feature_counts[name]}" for name in ALL_FEATURES)
        yield from format_exemptions(self.coverage)
        if self.missing_coverage and self.seeds_count >= COVERAGE_MIN_SEEDS:
            yield (
                f"! never happened: {', '.join(self.missing_coverage)}. "
                "The simulations must cover each of these situations"
            )
        yield self.format_line()
