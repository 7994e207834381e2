"""Runs many seeds in a process pool and summarizes the results.

A failed seed is reported with the command that replays it and the relevant part of its trace. A large run also fails if
a situation listed in `coverage` never occurred: a run in which no queue was ever full proves nothing about full queues.
"""

from __future__ import annotations

import gc
import multiprocessing
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from .sometimes import OF_DISKS, RARELY, SOMETIMES
from .story import BrokenPromise
from .workload import More
from .world import Draw, World

ENOUGH_SEEDS = 60
"""The number of seeds from which a run must cover all `COMMON_SITUATIONS`.

A run with this many seeds that have disks must also cover all `DISK_SITUATIONS`.
"""
MANY_SEEDS = 400
"""The number of seeds from which a run must also cover all `RARE_SITUATIONS`."""


@dataclass(slots=True)
class Lived:
    """The result of running one seed.

    Attributes:
        coverage: How often each situation occurred.
        violation: The violated invariant with its trace, or an empty string if the seed passed.
    """

    seed: int
    disks: Draw = "some"
    more: tuple[More, ...] = ()
    seen: Counter[str] = field(default_factory=Counter[str])
    story: str = ""
    cpu_s: float = 0.0
    virtual_s: float = 0.0
    steps_count: int = 0
    jobs_count: int = 0

    def failure(self) -> str:
        """Return the violation and the command that replays it, or an empty string if the seed passed."""
        if not self.story:
            return ""
        disks = "" if self.disks == "some" else f" --disks {self.disks}"
        more = "".join([f" --{one}" for one in self.more])
        replay = f"python -m zhero.sim --seed {self.seed} --trace{disks}{more}"
        return f"seed {self.seed} violated an invariant; replay with: {replay}\n{self.story}\n"


def live(seed: int, disks: Draw = "some", more: tuple[More, ...] = ()) -> Lived:
    """Run one simulation to its end and return the result."""
    # A simulation keeps almost every object until it ends, so garbage collection would only cost time.
    gc.disable()
    try:
        return _live(seed, disks, more=more)
    finally:
        gc.enable()
        gc.collect()


def _live(seed: int, disks: Draw, more: tuple[More, ...]) -> Lived:
    began_s = time.process_time()
    world = World(seed, disks=disks, more=more)
    lived = Lived(seed, disks, more)
    try:
        world.run()
    except BrokenPromise as broken:
        lived.story = str(broken)
    except Exception:  # a bug in the simulator itself is reported like any other failure
        lived.story = traceback.format_exc()
    lived.seen = world.seen
    lived.cpu_s = time.process_time() - began_s
    lived.virtual_s = world.now_us / 1_000_000
    lived.steps_count = len(world.story)
    lived.jobs_count = world.jobs_count
    return lived


def live_all(
    seeds: Iterable[int], processes: int, disks: Draw = "some", more: tuple[More, ...] = ()
) -> Iterator[Lived]:
    """Run several seeds in parallel and yield their results in the order in which they finish."""
    if processes == 1:
        yield from map(partial(live, disks=disks, more=more), seeds)
        return
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        yield from pool.imap_unordered(partial(live, disks=disks, more=more), seeds)


@dataclass(slots=True)
class Summary:
    """The combined results of many seeds."""

    seen: Counter[str] = field(default_factory=Counter[str])
    broken: list[Lived] = field(default_factory=list[Lived])
    seeds_count: int = 0
    cpu_s: float = 0.0
    cpu_max_s: float = 0.0
    virtual_s: float = 0.0
    steps_count: int = 0
    jobs_count: int = 0

    def add(self, lived: Lived) -> None:
        self.seeds_count += 1
        self.seen.update(lived.seen)
        self.cpu_s += lived.cpu_s
        self.cpu_max_s = max(self.cpu_max_s, lived.cpu_s)
        self.virtual_s += lived.virtual_s
        self.steps_count += lived.steps_count
        self.jobs_count += lived.jobs_count
        if lived.story:
            self.broken.append(lived)

    @property
    def never(self) -> list[str]:
        """The situations that the run should have covered but did not."""
        disks_count = self.seen["world with disks"]
        asked = list[str](OF_DISKS if disks_count >= ENOUGH_SEEDS else ())
        if disks_count < self.seeds_count:  # only simulations without disks compare a single node with the model
            asked += [*SOMETIMES, *(RARELY if self.seeds_count >= MANY_SEEDS else ())]
        return [what for what in asked if not self.seen[what]]

    @property
    def is_good(self) -> bool:
        return not self.broken and (self.seeds_count < ENOUGH_SEEDS or not self.never)

    def line(self) -> str:
        """Return the totals as one line."""
        mean_s = self.cpu_s / max(1, self.seeds_count)
        return (
            f"{self.seeds_count} seeds, {len(self.broken)} failed: {self.virtual_s:.0f} s virtual, "
            f"{self.steps_count} steps, {self.jobs_count} jobs, {self.cpu_s:.1f} s of CPU "
            f"({mean_s:.2f} per seed, at most {self.cpu_max_s:.2f})"
        )

    def lines(self) -> Iterator[str]:
        """Yield the coverage table, followed by the totals."""
        width = max(map(len, SOMETIMES))
        for what in [*SOMETIMES, *RARELY, *OF_DISKS]:
            yield f"{what:<{width}} {self.seen[what]:>9}"
        if self.never and self.seeds_count >= ENOUGH_SEEDS:
            yield f"! never happened: {', '.join(self.never)}: the workload has a coverage gap"
        yield self.line()
