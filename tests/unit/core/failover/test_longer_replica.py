"""A primary restarts while a backup has a longer replica of its shard, or is about to take it over."""

from __future__ import annotations

from random import Random

import pytest

from tests.sim.environment.disk import SimDisk
from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster
from tests.support.journal_contents import A, B, journal_of, shard_with_jobs
from tests.support.restarts import crash
from zhero._core.replication.roles import Role
from zhero._model.schema.events import TakeoverCompleted
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Accepted

SLOW_MS = 60_000
SMALL_DAMAGE_SEED = 1
"""A seed with which only a small part of a disk is damaged."""


def start(cluster: Cluster, name: str, *seeds: str, disk: SimDisk | None = None, works_ms: int = 20) -> Peer:
    peer = cluster.start(name, *seeds, disk=disk) if disk is not None else cluster.restart(name, *seeds)
    peer.run_duration_ms = works_ms
    peer.define(T, ONCE, ALL)
    return peer


def restart_with_truncated_journal() -> tuple[Cluster, Peer, Peer, list[JobId]]:
    """Restart two nodes together, after the journal of `a` has lost 20 jobs that the replica on `b` still has."""
    cluster = form_cluster("a", "b", run_duration_ms=None, disks=True)
    a = cluster.peers["a"]
    assert a.disk is not None
    a.disk.sync()
    jobs = a.put("t", 20)
    cluster.until(lambda: isinstance(a.answer, Accepted))
    cluster.run(100)
    crash(cluster, "a", "b")
    a.disk.lose_unsynced(0)
    a, b = start(cluster, "a", "b", works_ms=SLOW_MS), start(cluster, "b", "a", works_ms=SLOW_MS)
    return cluster, a, b, jobs


def primaries(cluster: Cluster, jobs: list[JobId]) -> set[str]:
    """Return the names of the nodes that serve any of the jobs as primary."""
    return {
        peer.name
        for peer in cluster.peers.values()
        if peer.running
        and any(
            shard_log.role is Role.SERVING and job in shard_log.shard
            for shard_log in peer.engine.status.shards
            for job in jobs
        )
    }


def test_two_primaries_do_not_deadlock_when_each_must_recover_jobs_from_the_other() -> None:
    cluster = Cluster()
    a = start(cluster, "a", "b", disk=journal_of(A, shard_with_jobs(A, 1, 1), shard_with_jobs(B, 11, 3)))
    b = start(cluster, "b", "a", disk=journal_of(B, shard_with_jobs(B, 11, 1), shard_with_jobs(A, 1, 3)))
    jobs = [JobId(number) for number in (1, 2, 3, 11, 12, 13)]
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 6, 10_000)
    assert a.outcomes(jobs) == b.outcomes(jobs) == {"succeeded": 6}
    assert cluster.repeated_jobs(jobs) == set()


def test_lost_journal_entries_are_recovered_from_the_backup() -> None:
    cluster, a, b, jobs = restart_with_truncated_journal()
    cluster.until(lambda: bool(primaries(cluster, jobs)), 5_000)
    cluster.run(1_000)
    assert a.engine.status.shards.jobs_count + b.engine.status.shards.jobs_count == 20
    crash(cluster, "a", "b")
    cluster.started_runs.clear()
    for name in "ab":
        start(cluster, name, *"ab".replace(name, ""))
    assert cluster.peers["b"].outcomes(jobs, 60_000) == {"succeeded": 20}
    assert cluster.repeated_jobs(jobs) == set()


def test_jobs_survive_a_restarted_primary_that_cannot_write_and_then_dies() -> None:
    cluster, a, b, jobs = restart_with_truncated_journal()
    a.can_write = False
    cluster.until(lambda: bool(primaries(cluster, jobs)), 5_000)
    cluster.run(1_000)
    cluster.kill("a")
    b.run_duration_ms = 20
    assert b.outcomes(jobs, 60_000) == {"succeeded": 20}


@pytest.mark.release
def test_backup_takes_over_if_the_restarted_primary_dies_before_it_resumes() -> None:
    cluster, a, b, jobs = restart_with_truncated_journal()
    for _ in range(5_000):
        if a.engine.status.shards.own.role is Role.RECOVERED:
            cluster.run(1)
    assert a.engine.status.shards.own.role is Role.VERIFYING
    cluster.kill("a")
    b.run_duration_ms = 20
    assert b.outcomes(jobs, 60_000) == {"succeeded": 20}
    assert a.runs == []


@pytest.mark.release
def test_backup_does_not_take_over_while_a_restarted_primary_waits_for_peers() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=None, limits=Limits(backups=2), disks=True)
    jobs = cluster.peers["a"].put("t", 20)
    cluster.run(200)
    crash(cluster, "a", "b", "c")
    b = start(cluster, "b", "a", works_ms=1_000)
    cluster.run(8_000)
    a = start(cluster, "a", "b", works_ms=1_000)
    cluster.until(lambda: primaries(cluster, jobs) == {"a"}, 4_000)  # `a` stops waiting for `c` when `b` does
    assert a.outcomes(jobs, 60_000) == {"succeeded": 20}
    assert [event for event in b.events_of(TakeoverCompleted) if event.jobs] == []
    assert cluster.repeated_jobs(jobs) == set()


def test_each_job_gets_one_primary_when_damaged_journals_contain_the_same_jobs() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, disks=True)
    a, b = cluster.peers.values()
    jobs: list[JobId] = []
    for _ in range(30):
        jobs += a.put("t")
        cluster.run(5)
    cluster.run(200)
    cluster.kill("a")
    cluster.until(lambda: primaries(cluster, jobs) == {"b"}, 20_000)
    cluster.run(200)
    crash(cluster, "b")
    for number, peer in enumerate((a, b)):
        assert peer.disk is not None
        peer.disk.corrupt(Random(SMALL_DAMAGE_SEED), NodeId(bytes([100 + number]) * 16))
    a, b = start(cluster, "a", "b", works_ms=SLOW_MS), start(cluster, "b", "a", works_ms=SLOW_MS)
    cluster.run(20_000)
    assert len(primaries(cluster, jobs)) == 1
    assert a.engine.status.shards.jobs_count + b.engine.status.shards.jobs_count >= 25
