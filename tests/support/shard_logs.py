"""Logs of a shard, and the result of merging them."""

from __future__ import annotations

from zhero._core.failover.shard_merge import ShardMerge
from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all, export_lineage, export_schedules
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import Header

HEADER = Header("t", "any", 0, result_ttl_ms=0)

DUE_MS = 10**9


def new_log(name: str, limits: Limits | None = None) -> ShardLog:
    primary = Incarnation(NodeId(name.encode().ljust(16)), 1, 0)
    return ShardLog(Shard("delayed", primary, 1, limits or Limits(backups=0)))


def merged(name: str, *sources: ShardLog) -> ShardLog:
    """Return a new shard into which the sources were merged one after the other."""
    target = new_log(name)
    for source in sources:
        merge_into(target, source)
    return target


def merge_into(target: ShardLog, source: ShardLog) -> None:
    merge = ShardMerge(target, source.id, export_lineage(source.shard, source.id, 0))
    for chunk in (*export_all(source.shard), export_schedules(source.shard)):
        merge.add(chunk, 1_000)
    merge.finish(1_000)
    target.shard.check()
