"""A large replica is moved into a local shard in parts, which are bounded and leave its journal intact."""

from __future__ import annotations

from functools import partial

import pytest
from msgpack import packb

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from zhero._core.failover.replica_import import COMMIT_WAIT_MS, JOB_CHUNK_FACTOR, UNCOMMITTED_MAX_COUNT
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import DiskFault, DiskUsage
from zhero._model.schema.limits import MIB, Limits

COUNT = 400
PARAMS = packb({"text": "x" * 1_000})
LIMITS = Limits(at_once_count=10, chunk_bytes=10_000 // JOB_CHUNK_FACTOR, keeps_ready_jobs=False)
CHUNK_COUNT = 10


def held(peer: Peer) -> int:
    return len(peer.engine.status.shards.own.shard)


def kill_primary(*, is_disk_full: bool = False) -> tuple[Cluster, Peer, list[JobId]]:
    """Return a cluster whose other node has just died with waiting jobs, the backup, and the jobs."""
    cluster = form_cluster("a", "b", limits=LIMITS, slots=0, disks=True)
    if is_disk_full:
        cluster.peers["a"].do(partial(cluster.peers["a"].engine.disk.handle_persist_failed, DiskFault.FULL, "full"))
    jobs = [job for _ in range(4) for job in cluster.peers["b"].put("t", COUNT // 4, params=PARAMS)]
    cluster.run(50)
    cluster.kill("b")
    return cluster, cluster.peers["a"], jobs


def merge_until(cluster: Cluster, backup: Peer, count: int) -> None:
    for _ in range(5_000):
        if held(backup) >= count:
            return
        cluster.run(1)
    pytest.fail("the merge does not advance")


def jobs_after_crash(cluster: Cluster) -> list[JobId]:
    cluster.run(2)
    assert held(cluster.peers["a"]) < COUNT
    cluster.kill("a")
    restarted = cluster.restart("a")
    restarted.define(T)
    cluster.run(30_000)
    return sorted(restarted.engine.status.shards.own.shard.live())


def test_compaction_between_two_parts_loses_no_job_in_a_crash() -> None:
    cluster, backup, jobs = kill_primary()
    merge_until(cluster, backup, COUNT * 3 // 4)
    backup.do(partial(backup.engine.disk.handle_disk_usage, DiskUsage(2 * MIB)))
    assert jobs_after_crash(cluster) == jobs


def test_journal_that_catches_up_between_two_parts_keeps_the_merged_jobs() -> None:
    cluster, backup, _ = kill_primary(is_disk_full=True)
    merge_until(cluster, backup, COUNT // 2)
    merged = set(backup.engine.status.shards.own.shard.live())
    backup.do(backup.engine.disk.handle_disk_space)
    assert merged <= set(jobs_after_crash(cluster))


def test_merge_waits_for_the_commit_of_earlier_parts() -> None:
    cluster, backup, _ = kill_primary()
    merge_until(cluster, backup, 1)
    backup.can_write, before = False, held(backup)
    cluster.run(COMMIT_WAIT_MS - 1)
    assert 0 < held(backup) - before <= UNCOMMITTED_MAX_COUNT * CHUNK_COUNT
    cluster.until(lambda: held(backup) == COUNT)


def test_no_job_is_in_both_the_replica_and_the_shard() -> None:
    cluster, backup, _ = kill_primary()
    replica = max((replica.shard for _, replica in backup.engine.status.replicas), key=len)
    while held(backup) < COUNT:
        before = held(backup)
        cluster.run(1)
        assert held(backup) - before <= CHUNK_COUNT
        assert len(replica) == len(replica.lineage.origins) == COUNT - held(backup)
        assert replica.jobs.bytes == len(replica) * len(PARAMS)
