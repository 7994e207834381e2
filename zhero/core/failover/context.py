"""The state that all failover protocols share: the member list, this node's copies of shards, and the known moves."""

from __future__ import annotations

from ..dispatch.assignments import Assignments
from ..dispatch.dispatcher import Dispatcher
from ..dispatch.dispositions import Dispositions
from ..dispatch.shard_moves import ShardMoves
from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.departures import Departures
from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..replication.backup import Replicas
from ..replication.log import LocalShards
from ..replication.primary import Replicator
from ..replication.roles import BackupRole
from ..schema.effects import Outbox
from ..schema.ids import JobId, NodeId
from ..schema.members import ShardId
from ..schema.messages import Message, QueryAssignments


@dataclass(frozen=True, slots=True)
class FailoverContext:
    """The components of the lower layers that the failover protocols use."""

    members: MemberList
    majority: Majority
    departures: Departures
    shards: LocalShards
    replicas: Replicas
    replication: Replicator
    assignments: Assignments
    moves: ShardMoves
    dispatcher: Dispatcher
    dispositions: Dispositions
    limits: Limits
    outbox: Outbox

    def broadcast(self, message: Message) -> None:
        """Send a message reliably to all other members."""
        for member in self.members.others:
            self.outbox.send_reliable(member.incarnation, message)

    def known_to(
        self, query: QueryAssignments, asker: NodeId | None = None
    ) -> tuple[list[tuple[int, int]], list[JobId]]:
        """Return how much of the logs in `query` this node's shards and replicas include, and which of its jobs.

        The replicas of the shards of `asker` are left out.
        """
        shards = [log.shard for log in self.shards]
        shards += [
            replica.shard
            for shard_id, replica in self.replicas
            if replica.role is not BackupRole.FROZEN and shard_id.primary.node != asker
        ]
        logs = [(log, shard.lineage.known[log]) for shard in shards for log in query.logs if log in shard.lineage.known]
        return logs, [job for job in query.jobs if any(job in shard or shard.is_gone(job) for shard in shards)]

    def find_successor(self, shard_id: ShardId, *, infer: bool = True) -> tuple[ShardId | None, bool]:
        """Find the shard that now contains the jobs of `shard_id`.

        Args:
            infer: Whether to assume that a newer shard of the same node contains the jobs, if no move was announced.

        Returns:
            The id of that shard or None, and whether its primary is gone and this node has a replica of it.
        """
        into = shard_id if shard_id in self.moves.partial else self.moves.resolve(shard_id)
        announced = None if into == shard_id else into
        if not infer or shard_id in self.moves.partial or (announced is not None and into.primary in self.members):
            return announced, False
        # A node resumes or hands off its old shard before it starts a shard under a later incarnation. So a complete
        # replica of the later shard replaces the earlier shard, unless the replica comes from a damaged journal.
        for other_id, replica in self.replicas:
            is_later = other_id == announced or _is_later(other_id, into)
            if is_later and replica.is_candidate and replica.last_index and other_id.primary not in self.members:
                return other_id, True
        for other_id in self.moves.destinations:
            if _is_later(other_id, into) and other_id not in self.moves.damaged:
                latest = self.moves.resolve(other_id)
                if latest.primary == self.members.local.incarnation:
                    return latest, False
        return announced, False


def _is_later(shard_id: ShardId, other: ShardId) -> bool:
    """Return whether both shards have the same kind and node, and `shard_id` has a later incarnation or term."""
    is_same_origin = (shard_id.name, shard_id.primary.node) == (other.name, other.primary.node)
    return is_same_origin and (shard_id.primary, shard_id.term) > (other.primary, other.term)
