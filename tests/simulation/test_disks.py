"""Simulations with disks violate no invariant and cover the disk faults, and the disk checkers can fail."""

from __future__ import annotations

from functools import cache

import pytest

from zhero.core.journal.writer import JournalWriter
from zhero.sim.failed import FAILED
from zhero.sim.scene import Disks, Scene
from zhero.sim.seeds import Lived, Summary, live
from zhero.sim.sometimes import OF_DISKS
from zhero.sim.story import BrokenPromise
from zhero.sim.surroundings.disk import Disk
from zhero.sim.world import World

SEEDS = range(12)
FIXED = FAILED["all"][:9]
"""Some of the seeds that failed in the past. `make sim` runs all of them."""
MAJORITY = (100_013, 100_014, 100_019, 100_033)
"""Seeds that use majority mode."""
BLACKOUTS = Disks(outages={"blackout": 6_000})


@cache
def lived(seed: int) -> Lived:
    return live(seed, "all")


@pytest.mark.parametrize("seed", [*SEEDS, *FIXED, *MAJORITY])
def test_seed_with_disks_violates_no_invariant(seed: int) -> None:
    assert lived(seed).story == ""


def test_seeds_cover_the_disk_situations() -> None:
    summary = Summary()
    for seed in (*SEEDS, *FIXED):
        summary.add(lived(seed))
    rare = {"node never restarted", "node stayed down", "only node left and restarted"}
    assert [what for what in OF_DISKS if not summary.seen[what] and what not in rare] == []


def test_majority_mode_can_be_combined_with_disks() -> None:
    worlds = [World(seed, disks="all") for seed in MAJORITY]
    assert all(world.options.limits.majority and world.disks is not None for world in worlds)


def broken(seeds: range) -> str:
    """Run seeds with blackouts and return the first violation, or an empty string."""
    for seed in seeds:
        world = World(seed, scene=Scene(nodes=3, hosts=3, profile="fast"), disks=BLACKOUTS)
        try:
            world.run()
        except BrokenPromise as error:
            return error.what
    return ""


def test_blackouts_alone_violate_no_invariant() -> None:
    assert broken(range(2)) == ""


def test_journal_that_drops_entries_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    flush = JournalWriter.flush

    def forget(self: JournalWriter, *given: object) -> None:
        for log in self._shards:
            log.unjournaled_entries = log.unjournaled_entries[:0]
        flush(self, *given)  # type: ignore[arg-type]

    monkeypatch.setattr(JournalWriter, "flush", forget)
    assert broken(range(2)) != ""


def test_failing_disk_loses_no_data_while_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(0, loaded=False, disks=Disks(outages={"failing sync": 1}))
    place, lose = world.places[0], Disk.lose
    assert place.disk is not None
    was_used: list[bool] = []

    def note(disk: Disk, count: int) -> int | None:
        was_used.append(place.living is not None)
        return lose(disk, count)

    monkeypatch.setattr(Disk, "lose", note)
    world.start()
    world.outages.start()
    world.run_until(1_000_000, lambda: place.disk is not None and place.disk.fails)
    world.node.end(killed=True)  # before it notices the disk failure
    world.start_at(place)
    world.run_until(30_000_000, lambda: bool(was_used))
    assert was_used == [False]
