"""What a node publishes about its shards in each heartbeat, so that its peers know what its death would cost."""

from __future__ import annotations

from ..membership.member_list import MemberList
from ..schema.members import ShardSummary
from .log import LocalShards, ShardLog


def summarize(shards: LocalShards, members: MemberList) -> tuple[ShardSummary, ...]:
    """Return a summary of each shard whose primary is this node."""
    return tuple(_summarize(log, members) for log in shards.logs)


def _summarize(log: ShardLog, members: MemberList) -> ShardSummary:
    in_sync = [members.get(incarnation) for incarnation, backup in log.backups.items() if backup.acked_index >= 0]
    hosts = {member.info.host for member in in_sync if member is not None}
    jobs = len(log.shard) + len(log.shard.dead) - log.shard.runtime_schedules.inactive_count
    return ShardSummary(log.id, jobs, bool(hosts), bool(hosts - {members.local.info.host}))
