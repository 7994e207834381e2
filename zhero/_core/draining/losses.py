"""The jobs of which no copy would remain if this node left the cluster now."""

from zhero._model.schema.members import Incarnation, ShardId

from ..dispatch.shard_moves import ShardMoves
from ..membership.member_list import MemberList
from ..replication.backup import Replica, Replicas
from ..replication.log import BackupState, LocalShards
from ..replication.roles import BackupRole


class LossCounter:
    """Counts the jobs that a stopping node must report as lost or left behind."""

    def __init__(self, member_list: MemberList, shards: LocalShards, replicas: Replicas, moves: ShardMoves) -> None:
        self._replicas = replicas
        self._moves = moves
        self._member_list = member_list
        self._shards = shards

    def count(self, *, has_journal: bool) -> int:
        """Count the unfinished jobs of which no copy would remain on another node if this node left the cluster now.

        A broadcast job, which runs on every node, counts as one job.
        """
        unreplicated = [
            log.shard
            for log in self._shards
            if not any(self._is_safe_backup(*item, has_journal=has_journal) for item in log.backups.items())
        ]
        unreplicated += [replica.shard for shard_id, replica in self._replicas if self._is_last(shard_id, replica)]
        return sum(
            len(shard)
            - sum(len(broadcast.pending) for broadcast in shard.broadcasts.values())
            - shard.finished_step_count()
            - sum(map(shard.jobs.is_live, shard.jobs.mail.parcels))
            - len(shard.dynamic_schedules.inactive_rows())
            for shard in unreplicated
        )

    def _is_last(self, shard_id: ShardId, replica: Replica) -> bool:
        """Return whether a replica is the last copy of a shard whose takeover has not finished."""
        members, local = self._member_list, self._member_list.local
        primary = members.departed.get(shard_id.primary)
        if primary is None or primary.info.durable_disk or replica.role is BackupRole.FROZEN or not replica.is_complete:
            return False
        others = filter(None, map(members.get, replica.backups))
        # If several backups stop together, only the oldest one reports the jobs.
        has_other = any(not other.is_leaving or other.is_older_than(local) for other in others if other is not local)
        return not has_other and self._moves.successor_of(shard_id) is None

    def _is_safe_backup(self, incarnation: Incarnation, backup: BackupState, *, has_journal: bool) -> bool:
        """Return whether a backup has an in-sync replica that will outlast this node."""
        member, local = self._member_list.get(incarnation), self._member_list.local
        if member is None or backup.acked_index < 0:
            return False
        # If all nodes stop without journals, the oldest one takes over the jobs of the others and reports them.
        return not member.is_leaving or member.info.durable_disk or (member.is_older_than(local) and not has_journal)
