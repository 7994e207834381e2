"""`PrimaryChecker` detects jobs with two primaries."""

from __future__ import annotations

import pytest

from tests.sim.environment.disk import SimDisk
from tests.sim.runner import run_seed
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.sim.trace import InvariantViolation
from tests.support.journal_contents import A, B, journal_of, shard_with_jobs
from zhero._core.calls.transfers import Transfers


def start_from_journals(*disks: SimDisk) -> Simulation:
    """Start a simulation whose nodes recover from these journals. No node has the tasks of the recovered jobs."""
    simulation = Simulation(
        0, generates_load=False, scenario=Scenario(nodes=len(disks), hosts=len(disks)), disks=DiskScenario()
    )
    for address, disk in zip(simulation.addresses, disks, strict=False):
        address.disk = disk
    simulation.start()
    return simulation


def start_with_newer_replicas() -> Simulation:
    """Start two nodes, each of whose replicas is ahead of the other node's own shard."""
    return start_from_journals(
        journal_of(A, shard_with_jobs(A, 1, 1), shard_with_jobs(B, 11, 3)),
        journal_of(B, shard_with_jobs(B, 11, 1), shard_with_jobs(A, 1, 3)),
    )


def test_two_nodes_recover_all_jobs_when_their_replicas_are_newer_than_their_primaries() -> None:
    simulation = start_with_newer_replicas()
    simulation.run_until(30_000_000)
    jobs = [job for node in simulation.live_nodes for job in node.engine.status.shards.own.shard.jobs.live()]
    assert sorted(jobs) == [1, 2, 3, 11, 12, 13]


@pytest.mark.release
def test_transfer_that_waits_for_a_blocked_backup_is_no_second_primary() -> None:
    assert not run_seed(910019, profile="small").violation


@pytest.mark.release
def test_committed_transfer_that_is_never_confirmed_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Transfers, "_confirm", lambda *_: None)
    assert "P2: a job has two primaries" in run_seed(910019, profile="small").violation


def test_job_with_two_primaries_is_detected() -> None:
    simulation = start_from_journals(
        journal_of(A, shard_with_jobs(A, 1, 3), shard_with_jobs(B, 11, 1)),
        journal_of(B, shard_with_jobs(B, 3, 3), shard_with_jobs(A, 21, 1)),
    )
    with pytest.raises(InvariantViolation, match="P2: a job has two primaries: web-1 web-2"):
        simulation.run_until(30_000_000)
