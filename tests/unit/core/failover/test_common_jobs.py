"""The journal of a dead primary is merged without examining the jobs that the successor already includes."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.failover.shard_merge import ShardMerge
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk
from zhero._model.schema.requests import Accepted, ActionResult, CancelJob, Enqueue

COUNT = 100
DAY_MS = 86_400_000
LIMITS = Limits(at_once_count=10, chunk_bytes=100)


def jobs_of(cluster: Cluster) -> list[JobId]:
    logs = [log for peer in cluster.peers.values() if peer.running for log in peer.engine.status.shards]
    return sorted(job for log in logs for job in log.shard.live())


def enqueue(peer: Peer, kind: str, count: int) -> list[JobId]:
    if kind != "records":
        return peer.put("t", count, DAY_MS if kind == "delayed" else 0)
    keys = [str(peer.cluster.new_id()) for _ in range(count)]
    for key in keys:
        peer.ask(Enqueue("t", [(keyed_id("t", key), NO_PARAMS)], delay_ms=DAY_MS, keyed=True, key=key))
    return [keyed_id("t", key) for key in keys]


@pytest.mark.parametrize("kind", variants(["ready", "delayed", "records"], in_ci=["ready"]))
def test_merge_examines_only_the_differences(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = form_cluster("a", "b", limits=LIMITS, slots=0, disks=True)
    primary, backup = sorted(cluster.peers.values(), key=lambda peer: not peer.is_owner)
    cancelled_here, cancelled_there, *kept = enqueue(primary, kind, COUNT)
    cluster.run(500)
    cluster.cut(primary.name, backup.name)
    unreplicated = enqueue(primary, kind, 3)
    primary.ask(CancelJob(cancelled_there))
    cluster.run(20)
    cluster.kill(primary.name)
    cluster.heal()
    cluster.run(15_000)
    assert backup.ask_and_wait(CancelJob(cancelled_here)) == ActionResult(True)

    examined: list[JobId] = []
    add = ShardMerge.add

    def record(merge: ShardMerge, chunk: Chunk, now_ms: int) -> int:
        examined.extend(chunk.jobs)
        return add(merge, chunk, now_ms)

    monkeypatch.setattr(ShardMerge, "add", record)
    cluster.restart(primary.name, backup.name).define(T)
    cluster.peers[primary.name].do(lambda now_ms: cluster.peers[primary.name].engine.executor.set_capacity(0, now_ms))
    cluster.run(10_000)
    assert sorted(examined) == sorted(unreplicated)
    assert jobs_of(cluster) == sorted([*kept, *unreplicated])


def test_recovery_node_in_the_same_process_is_no_backup() -> None:
    cluster = Cluster()
    node = cluster.start("a", host="box", pid=77, slots=0, has_disk=True)
    node.define(T)
    cluster.run(8_000)
    for name, pid, backup_count in (("b", 77, 0), ("c", 78, 1)):
        cluster.start(name, "a", host="box", pid=pid, slots=0, has_disk=True, is_recovery_node=True)
        cluster.run(1_000)
        assert isinstance(node.ask_and_wait(Enqueue("t", [(cluster.new_id(), NO_PARAMS)])), Accepted)
        assert name in node.member_names
        assert len(node.engine.status.shards.own.backups) == backup_count
