"""Builders of journal contents, for tests that begin with a restart."""

from __future__ import annotations

from tests.sim.environment.disk import SimDisk
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.journal.writer import JournalWriter
from zhero._core.membership.member_list import MemberList
from zhero._core.replication.backup import Replicas
from zhero._core.replication.log import LocalShards, ShardLog
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo, ShardId
from zhero._model.schema.messages import SnapshotChunk, StartReplica
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.values import Header

HEADER = Header("t", result_ttl_ms=3_600_000)
A, B = Incarnation(NodeId(b"a" * 16), 5, 0), Incarnation(NodeId(b"b" * 16), 5, 0)


def shard_with_jobs(primary: Incarnation, first: int, count: int) -> Shard:
    """Return a shard with `count` jobs, each added by its own entry."""
    shard = Shard("own", primary, 1, Limits())
    for number in range(first, first + count):
        shard.apply(Put(HEADER, [(JobId(number), NO_PARAMS)], 1_000 + number))
    return shard


def journal_of(primary: Incarnation, own: Shard, replica: Shard) -> SimDisk:
    """Return the disk of a node that is the primary of `own` and a backup of `replica`."""
    disk = SimDisk(primary.node)
    disk.write(writes_of(primary, own, replica))
    disk.boot = primary.boot
    return disk


def writes_of(primary: Incarnation, own: Shard, replica: Shard) -> list[Persist]:
    """Return the journal writes of a node that is the primary of `own` and a backup of `replica`."""
    buffer = EffectBuffer()
    shards = LocalShards(ShardLog(Shard("own", primary, 1, Limits())))
    replicas = Replicas(shards, Limits(), buffer)
    journal = JournalWriter(
        MemberList(MemberInfo(primary, "", "", 1, "0")),
        shards,
        replicas,
        buffer,
        lambda shard_id: (),
        bool,
        is_enabled=True,
    )
    for job, packed in own.jobs.ready.items():
        shards.own.append(Put(own.jobs.headers.header_of(packed), [(job, NO_PARAMS)], 1_000 + job))
    shard_id = ShardId("own", replica.primary, 1)
    replicas.handle_start_replica(replica.primary, StartReplica(shard_id, replica.last_index, 1_000), 1_000)
    replicas.handle_snapshot_chunk(replica.primary, SnapshotChunk(shard_id, next(export_all(replica)), True), 1_000)
    journal.flush(None, 1_000)
    return [effect for effect in buffer.drain() if isinstance(effect, Persist)]
