"""Builders of journal contents, for tests that begin with a restart."""

from __future__ import annotations

from zhero.core.effect_buffer import EffectBuffer
from zhero.core.jobs.shard import Shard
from zhero.core.jobs.snapshot import export_all
from zhero.core.journal.writer import JournalWriter
from zhero.core.limits import Limits
from zhero.core.membership.member_list import MemberList
from zhero.core.replication.backup import Replicas
from zhero.core.replication.log import LocalShards, ShardLog
from zhero.core.schema.effects import Persist
from zhero.core.schema.entries import Put
from zhero.core.schema.ids import JobId, NodeId
from zhero.core.schema.members import Incarnation, MemberInfo, ShardId
from zhero.core.schema.messages import SnapshotChunk, StartReplica
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.values import Header
from zhero.sim.environment.disk import SimDisk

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
