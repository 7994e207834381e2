"""Simulations with disks violate no invariant and cover the disk faults, and the disk checkers can fail."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from random import Random

import pytest

from tests.sim.coverage import DISK_SITUATIONS
from tests.sim.environment.disk import SimDisk, SimJournalThread
from tests.sim.failed import FAILED_SEEDS
from tests.sim.runner import SeedResult, SeedSummary, run_seed
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.sim.trace import InvariantViolation
from tests.support.seeds import seeds_by_tier
from zhero._core.journal.writer import JournalWriter
from zhero._model.schema.effects import Persist
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import ClusterMetadata, DiskFault

SEEDS = range(13)
REGRESSION_SEEDS = FAILED_SEEDS["all"][:9]
"""Some of the seeds that failed in the past. `make failed` runs all of them."""
MAJORITY = (100_013, 100_014, 100_019, 100_033)
"""Seeds that use majority mode."""
BLACKOUTS = DiskScenario(outages={"blackout": 6_000})


@cache
def seed_result(seed: int) -> SeedResult:
    return run_seed(seed, "all", features=None if seed in SEEDS else ())


@pytest.mark.parametrize("seed", seeds_by_tier([*SEEDS, *REGRESSION_SEEDS, *MAJORITY], slow=1))
def test_simulation_with_disks_violates_no_invariant(seed: int) -> None:
    assert seed_result(seed).violation == ""


@pytest.mark.release
def test_simulations_together_cover_all_common_disk_scenarios() -> None:
    summary = SeedSummary()
    for seed in (*SEEDS, *REGRESSION_SEEDS):
        summary.add(seed_result(seed))
    rare = {"node never restarted", "node stayed down", "only node left and restarted"}
    assert [name for name in DISK_SITUATIONS if not summary.coverage[name] and name not in rare] == []


def test_majority_mode_can_be_combined_with_disks() -> None:
    simulations = [Simulation(seed, disks="all") for seed in MAJORITY]
    assert all(simulation.options.limits.majority and simulation.disks is not None for simulation in simulations)


def first_violation(seeds: range) -> str:
    """Run seeds with blackouts and return the first violation, or an empty string."""
    for seed in seeds:
        simulation = Simulation(seed, scenario=Scenario(nodes=3, hosts=3, profile="fast"), disks=BLACKOUTS)
        try:
            simulation.run()
        except InvariantViolation as error:
            return error.message
    return ""


@pytest.mark.release
def test_killing_all_nodes_at_once_violates_no_invariant() -> None:
    assert first_violation(range(2)) == ""


@pytest.mark.release
def test_journal_that_drops_entries_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    flush = JournalWriter.flush

    def forget(self: JournalWriter, *given: object) -> None:
        for log in self._shards:
            log.unjournaled_entries = log.unjournaled_entries[:0]
        flush(self, *given)  # type: ignore[arg-type]

    monkeypatch.setattr(JournalWriter, "flush", forget)
    assert first_violation(range(2)) != ""


def test_batch_is_written_once_if_the_process_ends_while_it_handles_a_full_disk() -> None:
    disk, events = SimDisk(NodeId(bytes(16))), list[Callable[[], None]]()
    disk.is_full = True

    def end_process(fault: DiskFault, reason: str) -> None:
        journal.close(killed=False)

    written: list[list[Persist]] = []
    journal = SimJournalThread(
        disk, Random(0), lambda _, action: events.append(action), int, written.append, int, end_process, int, int
    )
    journal.append(Persist(1, [ClusterMetadata([], None)]))
    events.pop()()
    assert (written, disk.unsynced_count) == ([], 0)


def test_simulated_disk_loses_data_only_when_no_node_is_using_it(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = Simulation(0, generates_load=False, disks=DiskScenario(outages={"failing sync": 1}))
    address, lose = simulation.addresses[0], SimDisk.lose_unsynced
    assert address.disk is not None
    was_used: list[bool] = []

    def record_loss(disk: SimDisk, count: int) -> int | None:
        was_used.append(address.live_node is not None)
        return lose(disk, count)

    monkeypatch.setattr(SimDisk, "lose_unsynced", record_loss)
    simulation.start()
    simulation.outages.start()
    simulation.run_until(1_000_000, lambda: address.disk is not None and address.disk.fails)
    simulation.run_until(20_000_000)
    assert not was_used
    simulation.node.exit(killed=True)
    simulation.run_until(30_000_000, lambda: bool(was_used))
    assert set(was_used) == {False}
