"""A backup that returns after its shard was continued elsewhere keeps the jobs that only its replica has."""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from random import Random

import pytest

from tests.support.engine_cluster import ONCE, TICK, Cluster, T, form_cluster
from tests.support.restarts import restart
from tests.support.seeds import variants
from zhero._core.engine.recovery import rebuild_shard
from zhero._model.schema.entries import Put
from zhero._model.schema.events import JobFinished
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import Frame, ShardMoved
from zhero._model.schema.requests import ActionResult, Leave, RetryFailedJob, StopTask
from zhero._model.schema.values import Status


@pytest.mark.parametrize("delay_ms", variants([0, 2_000], in_ci=[2_000]), ids=["local queue", "delayed queue"])
def test_jobs_that_only_a_returning_backup_has_run_once(delay_ms: int) -> None:
    cluster = form_cluster("a", "b", disks=True, slots=0)
    primary = cluster.peers["a"]
    journaled = primary.put("t", 3, delay_ms)
    cluster.run(100)
    incomplete_disk = deepcopy(primary.disk)
    only_replicated = primary.put("t", 3, delay_ms)
    cluster.run(100)
    primary.running = cluster.peers["b"].running = False
    primary.disk = incomplete_disk  # A power failure has destroyed the end of the journal.
    for name, seeds in (("a", ()), ("b", ("a",))):
        peer = cluster.restart(name, *seeds)
        peer.run_duration_ms = 5
        peer.define(T)
        cluster.run(70_000)
    jobs = journaled + only_replicated
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
    assert peer.engine.status.is_stable


def test_returning_backup_does_not_report_a_finished_broadcast_as_lost() -> None:
    """The cluster has forgotten the shard's move, and includes fewer entries of its log than the backup has."""
    cluster = form_cluster("a", "b", disks=True, slots=1, run_duration_ms=100_000)
    primary = cluster.peers["a"]
    primary.put("all")
    cluster.run(100)
    incomplete_disk = deepcopy(primary.disk)
    only_replicated = primary.put("t", 3)
    cluster.run(100)
    primary.running = cluster.peers["b"].running = False
    primary.disk = incomplete_disk
    restart(cluster, "a")
    for old, new in (("a", "c"), ("c", "d")):  # A journal lists only the shards that were imported directly.
        cluster.start(new, old, has_disk=True)
        cluster.run(20_000)
        cluster.peers[old].ask_and_wait(Leave(1_000))
        cluster.kill(old)
    cluster.run(1_000)
    restart(cluster, "d")
    cluster.run(70_000)
    backup = restart(cluster, "b", "d")
    cluster.run(70_000)
    assert sorted(item.run.job for item in cluster.runs_of(only_replicated)) == only_replicated
    assert {event.job for event in backup.events_of(JobFinished)} <= set(only_replicated)


@pytest.mark.release
def test_at_most_once_jobs_that_only_a_returning_backup_has_run_only_when_retried() -> None:
    cluster = form_cluster("a", "b", disks=True, slots=0, specs=(ONCE,))
    owner = cluster.peers["a"]
    owner.put("once", 1, 600_000)
    cluster.run(100)
    incomplete_disk = deepcopy(owner.disk)
    jobs = owner.put("once", 3, 1_000)
    cluster.run(100)
    owner.running = cluster.peers["b"].running = False
    owner.disk = incomplete_disk
    for name, seeds in (("a", ()), ("b", ("a",))):
        peer = cluster.restart(name, *seeds)
        peer.run_duration_ms = 5
        peer.define(ONCE)
        cluster.run(10_000)
    cluster.run(100_000)
    endings = [event for member in cluster.peers.values() for event in member.events_of(JobFinished)]
    assert sorted((event.job, event.status) for event in endings) == [(job, Status.LOST) for job in jobs]
    assert not cluster.runs_of(jobs)
    for job in jobs:
        assert peer.ask_and_wait(RetryFailedJob(job)) == ActionResult(True)
    cluster.run(5_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def release_held(cluster: Cluster, jobs: list[JobId]) -> None:
    for job in jobs:
        cluster.peers["a"].ask(RetryFailedJob(job))
    cluster.run(5_000)


def test_jobs_in_a_damaged_replica_are_held_if_the_restarted_primary_lacks_them() -> None:
    cluster = form_cluster("a", "b", disks=True, slots=0)
    primary, backup = cluster.peers.values()
    incomplete_disk, jobs = deepcopy(primary.disk), []
    for _ in range(30):
        jobs += primary.put("t")
        cluster.run(5)
    primary.running = backup.running = False
    primary.disk = incomplete_disk
    backup.disk.corrupt(Random(1), NodeId(bytes([100]) * 16))  # This seed damages only a small part.
    peers = [cluster.restart("b", "a"), cluster.restart("a", "b")]
    for peer in peers:
        peer.run_duration_ms = 5
        peer.define(T)
    cluster.run(70_000)
    assert not cluster.runs_of(jobs)
    release_held(cluster, jobs)
    assert len(cluster.runs_of(jobs)) >= 25
    assert cluster.repeated_jobs(jobs) == set()


def test_stop_of_a_periodic_task_that_only_a_returning_backup_has_is_kept() -> None:
    cluster = form_cluster("a", "b", disks=True, slots=0)
    owner = cluster.peers["a"]
    for peer in cluster.peers.values():
        peer.define(T, TICK)
    cluster.run(100)
    incomplete_disk = deepcopy(owner.disk)
    assert owner.ask_and_wait(StopTask("tick")) == ActionResult(True)
    cluster.run(100)
    owner.running = cluster.peers["b"].running = False
    owner.disk = incomplete_disk
    for name, seeds in (("a", ()), ("b", ("a",))):
        peer = cluster.restart(name, *seeds)
        peer.define(T, TICK)
        cluster.run(70_000)
    assert peer.ask_and_wait(StopTask("tick")) == ActionResult(False)  # The task is stopped already.
    assert peer.engine.status.is_stable


@pytest.mark.parametrize("is_primary_dead", variants([True, False], in_ci=[True]))
def test_takeover_from_a_stale_replica_loses_no_job_of_the_current_backup(is_primary_dead: bool) -> None:
    cluster = form_cluster("a", "b", "c", slots=0)
    primary = cluster.peers["a"]
    jobs = primary.put("t", 3)
    cluster.run(100)
    own = primary.engine.status.shards.own
    (backup,) = [peer for peer in cluster.peers.values() if peer.incarnation in own.backups]
    (stale,) = [peer for peer in cluster.peers.values() if peer not in (primary, backup)]
    primary.stopped = is_primary_dead  # The backup does not notice this for several seconds.
    # A former backup that was cut off announces that it has taken the shard over, without any of these jobs.
    moved = ShardMoved(own.id, stale.engine.status.shards.own.id)
    cluster.deliver(stale, backup.endpoint, Frame(stale.incarnation, backup.incarnation, [moved]))
    cluster.run(30_000)
    live = [peer for peer in cluster.peers.values() if not peer.stopped]
    assert [sum(peer.engine.status.shards.find_job(job) is not None for peer in live) for job in jobs] == [1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", variants([0, 600_000], in_ci=[0]), ids=["local queue", "delayed queue"])
@pytest.mark.parametrize("is_primary_dead", variants([True, False], in_ci=[True]))
def test_backup_that_rejoins_keeps_the_only_copy(is_primary_dead: bool, delay_ms: int) -> None:
    cluster = form_cluster("a", "b", slots=0)
    primary, backup = cluster.peers.values()
    jobs = primary.put("t", 3, delay_ms)
    cluster.run(100)
    for name in "cde":
        cluster.start(name, "a", slots=0).define(T)
    cluster.run(5_000)
    for inside in "ab":
        for outside in "cde":
            cluster.cut(inside, outside)
    cluster.run(60_000)
    incarnation = backup.incarnation
    cluster.heal()
    for outside in "cde":
        cluster.cut("a", outside)
    cluster.until(lambda: backup.incarnation != incarnation, 60_000)
    primary.stopped = is_primary_dead
    cluster.heal()
    cluster.run(60_000)
    live = [peer for peer in cluster.peers.values() if not peer.stopped]
    assert [sum(peer.engine.status.shards.find_job(job) is not None for peer in live) for job in jobs] == [1, 1, 1]
    assert all(peer.engine.status.is_stable for peer in live)


@pytest.mark.release
@pytest.mark.parametrize("seed", variants(range(6), in_ci=[0]))
def test_gaps_in_a_damaged_replica_do_not_make_later_jobs_look_finished(seed: int) -> None:
    cluster = form_cluster("a", "b", disks=True, slots=0)
    primary, backup = cluster.peers.values()
    jobs = []
    for number in range(30):
        if number == 20:
            incomplete_disk = deepcopy(primary.disk)
        jobs += primary.put("t")
        cluster.run(5)
    primary.running = backup.running = False
    primary.disk = incomplete_disk
    backup.disk.corrupt(Random(seed), NodeId(bytes([100]) * 16))
    entries = [entry for segment in deepcopy(backup.disk).recover().segments for entry in segment.entries]
    readable = {job for entry in entries if isinstance(entry, Put) for job, _ in entry.jobs}
    for peer in (cluster.restart("b", "a"), cluster.restart("a", "b")):
        peer.run_duration_ms = 5
        peer.define(T)
    cluster.run(70_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs[:20]
    release_held(cluster, jobs)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == sorted({*jobs[:20], *readable})


def test_backup_drops_the_replica_of_a_shard_that_its_primary_continues_under_a_new_term() -> None:
    cluster = form_cluster("a", "b", "c")
    leader = cluster.peers["a"]
    log = leader.engine.status.shards.delayed
    jobs = leader.put("t", 3, 20_000)
    cluster.run(100)
    (backup,) = [peer for peer in cluster.peers.values() if peer.incarnation in log.backups]
    (third,) = [peer for peer in cluster.peers.values() if peer not in (leader, backup)]
    # Only the leader learns that the third node has taken the shard over, and that node dies during the handoff.
    old_id, third.running = log.id, False
    moved = ShardMoved(old_id, old_id._replace(primary=third.incarnation, term=old_id.term + 1))
    leader.do(partial(leader.engine.receive, Frame(third.incarnation, leader.incarnation, [moved])))
    cluster.kill(third.name)
    cluster.run(30_000)
    assert log.id.term > old_id.term
    assert {shard_id for shard_id, _ in backup.engine.status.replicas} == {log.id, leader.engine.status.shards.own.id}
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_merged_jobs_are_remembered_in_case_another_copy_returns_later() -> None:
    cluster = form_cluster("a", "b", disks=True, slots=0)
    primary, backup = cluster.peers.values()
    primary.put("t", 3)
    cluster.run(100)
    incomplete_disk = deepcopy(primary.disk)
    jobs = primary.put("t", 3)
    cluster.run(100)
    complete_shard = deepcopy(primary.disk).recover().segments
    primary.running = backup.running = False
    primary.disk = incomplete_disk
    for name, seeds in (("a", ()), ("b", ("a",))):
        peer = cluster.restart(name, *seeds)
        peer.run_duration_ms = 5
        peer.define(T)
        cluster.run(70_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
    (segment,) = [item for item in complete_shard if item.shard_id.name == "own" and not item.is_replica]
    origins = rebuild_shard(segment, Limits()).lineage.export(jobs)
    lineages = [log.shard.lineage for name in "ab" for log in cluster.peers[name].engine.status.shards]
    assert any(lineage.finished_among(origins) == jobs for lineage in lineages)
    # A later job with the same id, such as a retried failed job, is a different job.
    later = [(job, log_id, index + 1) for job, log_id, index in origins]
    assert not any(lineage.finished_among(later) for lineage in lineages)
