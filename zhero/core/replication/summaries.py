"""What a node publishes about its shards in each heartbeat, so that its peers know what its death would cost."""

from __future__ import annotations

from ..limits import SUMMARY_BACKUPS_MAX_COUNT
from ..schema.members import ShardSummary
from .log import LocalShards, ShardLog


def summarize(shards: LocalShards) -> tuple[ShardSummary, ...]:
    """Return a summary of each shard whose primary is this node."""
    return tuple(map(_summarize, shards.logs))


def _summarize(log: ShardLog) -> ShardSummary:
    jobs = len(log.shard) + len(log.shard.dead) - log.shard.runtime_schedules.inactive_count
    backups = [incarnation.node for incarnation, backup in log.backups.items() if backup.acked_index >= 0]
    return ShardSummary(log.id, jobs, tuple(backups[:SUMMARY_BACKUPS_MAX_COUNT]))
