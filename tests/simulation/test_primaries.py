"""`PrimaryChecker` detects jobs with two primaries."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.environment.disk import SimDisk
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.support.journal_contents import A, B, journal_of, shard_with_jobs
from tests.support.scripts import Script
from zhero._core.calls.transfers import Transfers
from zhero._core.replication.log import ShardLog
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.values import TaskSpec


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


def begin_transfer() -> tuple[Script, JobId]:
    """Let the owner "a" import a job of "b". It needs both "b" and "c" as backups to commit that."""
    quick = SimTask(TaskSpec("quick"), run_ms=(10, 10))
    script = Script(*"abc", tasks=[quick], workers=0, limits=Limits(backups=2))
    script.form_cluster(*"abc")
    job = script.enqueue("b", quick)
    script.wait(seconds=1)
    script.deploy("b", [replace(quick.spec, limits=(LimitSpec("quick()", 1),))])
    script.wait_until(lambda: job in script.delayed_queue("a").shard)
    return script, job


def transfer_while_the_backup_is_blocked() -> Script:
    script, job = begin_transfer()
    script.block_loop("c", seconds=6)
    script.wait(seconds=5)
    owns_job = job in script.node("b").engine.status.shards.own.shard
    script.require(owns_job and job in script.delayed_queue("a").shard, "both shards have the job")
    return script


def test_transfer_that_waits_for_a_blocked_backup_is_no_second_primary() -> None:
    transfer_while_the_backup_is_blocked().wait(seconds=10)


def test_committed_transfer_that_is_never_confirmed_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Transfers, "_confirm", lambda *_: None)
    script = transfer_while_the_backup_is_blocked()
    with pytest.raises(InvariantViolation, match="P2: a job has two primaries"):
        script.wait(seconds=10)


def test_transfer_that_is_never_committed_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    script, _ = begin_transfer()
    owner_log, commit_index = script.delayed_queue("a"), ShardLog.commit_index
    monkeypatch.setattr(
        ShardLog, "commit_index", lambda log, count: 0 if log is owner_log else commit_index(log, count)
    )
    with pytest.raises(InvariantViolation, match="P2: a job has two primaries"):
        script.wait(seconds=5)


def test_job_with_two_primaries_is_detected() -> None:
    simulation = start_from_journals(
        journal_of(A, shard_with_jobs(A, 1, 3), shard_with_jobs(B, 11, 1)),
        journal_of(B, shard_with_jobs(B, 3, 3), shard_with_jobs(A, 21, 1)),
    )
    with pytest.raises(InvariantViolation, match="P2: a job has two primaries: web-1 web-2"):
        simulation.run_until(30_000_000)
