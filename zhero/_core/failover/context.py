"""The state that all failover protocols share: the member list, this node's copies of shards, and the known moves."""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce

from zhero._model.rules.codec import IdReader
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import MemberState, ShardId
from zhero._model.schema.messages import Message, QueryAssignments
from zhero._system.lazy_dataclass import dataclass

from ..dispatch.primary.assignments import AssignmentSender
from ..dispatch.primary.dispositions import Dispositions
from ..dispatch.primary.reruns import Reruns
from ..dispatch.primary.workers import Workers
from ..dispatch.shard_moves import ShardMoves
from ..dispatch.worker.assignments import Assignments
from ..dispatch.worker.primary_changes import PrimaryChanges
from ..dispatch.worker.refusals import Fences
from ..effects.buffer import EffectBuffer
from ..membership.departures import Departures
from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..membership.swim import Swim
from ..replication.backup import Replica, Replicas
from ..replication.log import LocalShards
from ..replication.primary import Replicator
from ..replication.readiness import Readiness
from ..replication.roles import BackupRole
from ..shard import forgotten


@dataclass(frozen=True, slots=True)
class FailoverContext:
    """The components of the lower layers that the failover protocols use."""

    members: MemberList
    swim: Swim
    majority: Majority
    readiness: Readiness
    departures: Departures
    shards: LocalShards
    replicas: Replicas
    replication: Replicator
    assignments: Assignments
    fences: Fences
    primary_changes: PrimaryChanges
    moves: ShardMoves
    workers: Workers
    sender: AssignmentSender
    reruns: Reruns
    dispositions: Dispositions
    id_reader: IdReader | None
    limits: Limits
    effects: EffectBuffer

    def broadcast(self, message: Message) -> None:
        """Send a message reliably to all other members."""
        for member in self.members.others:
            self.effects.send_reliable(member.incarnation, message)

    def is_outdated(self, shard_id: ShardId, replica: Replica) -> bool:
        """Return whether a replica is marked as outdated, or its shard has moved on into a stopped node's journal."""
        successor = self.moves.successor_of(shard_id)
        holder = None if successor is None else self.members.departed.get(successor.primary)
        has_stopped = holder is not None and holder.state is MemberState.LEFT and holder.info.durable_disk
        return replica.is_outdated or has_stopped

    def known_to(self, query: QueryAssignments, sender: NodeId | None = None) -> list[tuple[int, int]]:
        """Return how much of the logs in `query` this node's shards and replicas include.

        The replicas of the shards of `sender` are left out.
        """
        shards = [log.shard for log in self.shards]
        shards += [
            replica.shard
            for shard_id, replica in self.replicas
            if replica.role is not BackupRole.FROZEN and shard_id.primary.node != sender
        ]
        logs = [*query.logs, *query.marks]
        return [(log, shard.lineage.known[log]) for shard in shards for log in logs if log in shard.lineage.known]

    def forgotten_among(self, logs: Iterable[int]) -> list[int]:
        """Return the logs that this node may have merged or handed off, and has forgotten since."""
        summaries = [log.shard.lineage.forgotten for log in self.shards]
        return forgotten.among(reduce(forgotten.union, summaries, self.shards.handed_off.forgotten), logs)
