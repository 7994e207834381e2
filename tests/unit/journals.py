"""Builders of journal contents, for tests that begin with a restart."""

from __future__ import annotations

from zhero.core.jobs.shard import Shard
from zhero.core.jobs.snapshot import export_all
from zhero.core.journal.writer import JournalWriter
from zhero.core.limits import Limits
from zhero.core.membership.roster import MemberList
from zhero.core.replication.backup import Replicas
from zhero.core.replication.log import LocalShards, ShardLog
from zhero.core.schema.effects import Outbox, Persist
from zhero.core.schema.entries import Put
from zhero.core.schema.messages import SnapshotChunk, StartReplica
from zhero.core.schema.values import NO_PARAMS, Header, Incarnation, JobId, MemberInfo, NodeId, ShardId
from zhero.sim.surroundings.disk import SimDisk

HEADER = Header("t", result_ttl_ms=3_600_000)
A, B = Incarnation(NodeId(b"a" * 16), 5, 0), Incarnation(NodeId(b"b" * 16), 5, 0)


def slice_of(home: Incarnation, first: int, count: int) -> Shard:
    """Return a shard with `count` jobs, each added by its own entry."""
    shard = Shard("own", home, 1, Limits())
    for number in range(first, first + count):
        shard.apply(Put(HEADER, [(JobId(number), NO_PARAMS)], 1_000 + number))
    return shard


def journal_of(home: Incarnation, own: Shard, copied: Shard) -> SimDisk:
    """Return the disk of a node that is the primary of `own` and a backup of `replica`."""
    disk = SimDisk(home.node)
    disk.write(writes_of(home, own, copied))
    disk.boot = home.boot
    return disk


def writes_of(home: Incarnation, own: Shard, copied: Shard) -> list[Persist]:
    """Return the journal writes of a node that is the primary of `own` and a backup of `replica`."""
    outbox = Outbox()
    shards = LocalShards(ShardLog(Shard("own", home, 1, Limits())))
    replicas = Replicas(shards, Limits(), outbox)
    journal = JournalWriter(
        MemberList(MemberInfo(home, "", "", 1, "0")), shards, replicas, outbox, lambda shard_id: (), is_enabled=True
    )
    for job, held in own.ready.items():
        shards.own.append(Put(own.headers.header_of(held), [(job, NO_PARAMS)], 1_000 + job))
    shard_id = ShardId("own", copied.primary, 1)
    replicas.handle_start_replica(copied.primary, StartReplica(shard_id, copied.last_index, 1_000), 1_000)
    replicas.handle_snapshot_chunk(copied.primary, SnapshotChunk(shard_id, next(export_all(copied)), True), 1_000)
    journal.flush(None, 1_000)
    return [effect for effect in outbox.drain() if isinstance(effect, Persist)]
