"""Simulations with disks violate no invariant and cover the disk faults, and the disk checkers can fail."""

from __future__ import annotations

from functools import cache

import pytest

from zhero.core.journal.writer import JournalWriter
from zhero.sim.failed import FAILED_SEEDS
from zhero.sim.scene import DiskScenario, Scenario
from zhero.sim.seeds import SeedResult, SeedSummary, run_seed
from zhero.sim.sometimes import DISK_SITUATIONS
from zhero.sim.story import InvariantViolation
from zhero.sim.surroundings.disk import SimDisk
from zhero.sim.world import Simulation

SEEDS = range(12)
FIXED = FAILED_SEEDS["all"][:9]
"""Some of the seeds that failed in the past. `make sim` runs all of them."""
MAJORITY = (100_013, 100_014, 100_019, 100_033)
"""Seeds that use majority mode."""
BLACKOUTS = DiskScenario(outages={"blackout": 6_000})


@cache
def lived(seed: int) -> SeedResult:
    return run_seed(seed, "all")


@pytest.mark.parametrize("seed", [*SEEDS, *FIXED, *MAJORITY])
def test_seed_with_disks_violates_no_invariant(seed: int) -> None:
    assert lived(seed).violation == ""


def test_seeds_cover_the_disk_situations() -> None:
    summary = SeedSummary()
    for seed in (*SEEDS, *FIXED):
        summary.add(lived(seed))
    rare = {"node never restarted", "node stayed down", "only node left and restarted"}
    assert [what for what in DISK_SITUATIONS if not summary.coverage[what] and what not in rare] == []


def test_majority_mode_can_be_combined_with_disks() -> None:
    worlds = [Simulation(seed, disks="all") for seed in MAJORITY]
    assert all(world.options.limits.majority and world.disks is not None for world in worlds)


def broken(seeds: range) -> str:
    """Run seeds with blackouts and return the first violation, or an empty string."""
    for seed in seeds:
        world = Simulation(seed, scenario=Scenario(nodes=3, hosts=3, profile="fast"), disks=BLACKOUTS)
        try:
            world.run()
        except InvariantViolation as error:
            return error.message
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
    world = Simulation(0, generates_load=False, disks=DiskScenario(outages={"failing sync": 1}))
    place, lose = world.addresses[0], SimDisk.lose_unsynced
    assert place.disk is not None
    was_used: list[bool] = []

    def note(disk: SimDisk, count: int) -> int | None:
        was_used.append(place.live_node is not None)
        return lose(disk, count)

    monkeypatch.setattr(SimDisk, "lose_unsynced", note)
    world.start()
    world.outages.start()
    world.run_until(1_000_000, lambda: place.disk is not None and place.disk.fails)
    world.node.exit(killed=True)  # before it notices the disk failure
    world.start_at(place)
    world.run_until(30_000_000, lambda: bool(was_used))
    assert was_used == [False]
