"""This node's copies of shards, and how two copies are compared.

The *position* of a copy is the last index that it has of each log (see `shard/lineage.py`). A copy *includes* another
if it has the last entry of the other's log, and the records that the other has absorbed as a witness. Two copies
*overlap* if they share a log, or if both are delayed shards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from zhero._model.schema.copies import CopyInfo, CopyState
from zhero._model.schema.members import ShardId
from zhero._system.lazy_dataclass import dataclass

from ..replication.backup import Replica
from ..replication.log import ShardLog
from ..replication.roles import BackupRole, Role
from ..shard.lineage import intake_log_id, log_id_of
from .context import FailoverContext


@dataclass(frozen=True, slots=True)
class Copy:
    """A local shard or replica at one moment."""

    info: CopyInfo
    position: dict[int, int]

    @classmethod
    def of_shard(cls, log: ShardLog) -> Copy:
        is_durable = log.durable_index(log.shard.limits.backups) >= log.merged_index
        state = CopyState.SETTLED if is_durable and not (log.is_gated or log.arriving) else CopyState.SERVED
        info = CopyInfo(log.id, state if log.role is Role.SERVING else CopyState.UNSERVED, log.final_index)
        return cls(info, {**log.shard.lineage.known, **log.arriving, log_id_of(log.id): log.final_index})

    @classmethod
    def of_replica(cls, shard_id: ShardId, replica: Replica) -> Copy:
        state = CopyState.FROZEN if replica.role is BackupRole.FROZEN else CopyState.FOLLOWING
        info = CopyInfo(shard_id, CopyState.ORPHANED if replica.is_orphaned else state, replica.last_index)
        info.is_damaged, info.has_origins = replica.is_damaged, bool(replica.shard.lineage.known)
        info.intake_position = replica.intake_position(shard_id)
        return cls(info, {**replica.shard.lineage.known, log_id_of(shard_id): replica.last_index})

    def includes(self, other: CopyInfo) -> bool:
        index = self.position.get(log_id_of(other.shard_id), None if other.last_index else 0)
        return replace(self.describe_for(other), included_index=index).includes(other)

    def describe_for(self, other: CopyInfo) -> CopyInfo:
        """Describe this copy, and how much it has of the log and of the intake of `other`."""
        index, position = self.position.get(log_id_of(other.shard_id)), self.position.get(intake_log_id(other.shard_id))
        return replace(self.info, included_index=index, included_position=position or 0)

    def shares_log(self, logs: Collection[int]) -> bool:
        return not self.position.keys().isdisjoint(logs)

    def overlaps(self, other: CopyInfo, logs: Collection[int]) -> bool:
        """Return whether this copy overlaps with `other`, which has the logs `logs`."""
        name = self.info.shard_id.name
        return name == other.shard_id.name and (name == "delayed" or self.shares_log(logs))


def local_copies(context: FailoverContext) -> Iterator[Copy]:
    """Yield this node's shards and complete replicas."""
    yield from map(Copy.of_shard, context.shards)
    yield from (Copy.of_replica(*item) for item in context.replicas if item[1].is_complete)


def overlapping_copies(context: FailoverContext, queried: CopyInfo, logs: Collection[int]) -> list[CopyInfo]:
    """Describe the local copies that overlap with the queried copy, which has the logs `logs`."""
    return [copy.describe_for(queried) for copy in local_copies(context) if copy.overlaps(queried, logs)]
