"""Replies to the recovery queries of other nodes (see `recovery_query.py`)."""

from __future__ import annotations

from collections.abc import Container

from ..jobs.lineage import log_id_of
from ..replication.roles import Role
from ..schema.ids import NodeId
from ..schema.members import Incarnation, ShardId
from ..schema.messages import ActiveAssignments, QueryAssignments
from .context import FailoverContext
from .rejoin import Rejoin
from .replica_import import ReplicaImports
from .takeover import Takeover


class QueryResponder:
    """The component that reports which jobs of a shard this node holds, and what it knows about the shard's primary.

    Attributes:
        former_peers: The members that the journal listed when this process started.
        deferred: The queries that cannot be answered yet; at most one per member and shard.
    """

    def __init__(self, context: FailoverContext, takeover: Takeover, imports: ReplicaImports, rejoin: Rejoin) -> None:
        self._context = context
        self._members = context.members
        self._moves = context.moves
        self._takeover = takeover
        self._imports = imports
        self._rejoin = rejoin
        self.former_peers: Container[NodeId] = ()
        self.deferred: list[tuple[Incarnation, QueryAssignments]] = []

    def process_pending(self, now_ms: int) -> None:
        """Try again to answer the deferred queries."""
        deferred, self.deferred = self.deferred, []
        for sender, query in deferred:
            if sender in self._members:
                self.handle_query(sender, query, now_ms)

    def handle_query(self, sender: Incarnation, query: QueryAssignments, now_ms: int) -> None:
        """Answer a query, or defer it. The sender wants to take the shard over, or is verifying its own shard."""
        shard_id, context = query.shard_id, self._context
        self._recall_move(sender, query)
        if self._rejoin.claim_shard(sender, query):
            self._reply(sender, query, shard_id, has_replica=True)
            return
        self._imports.finish(now_ms, shard_id)
        primary, is_from_primary = self._members.get(shard_id.primary), sender.node == shard_id.primary.node
        log = context.shards.get(shard_id)
        if log is not None and log.id.primary == self._members.local.incarnation:
            # The reply allows the sender to take over, so this primary must not continue before it has asked again.
            if log.role in (Role.SERVING, Role.VERIFYING):
                self._reply(sender, query, None, has_replica=False)
                self._rejoin.verify(log, now_ms)
                return
        elif sender == shard_id.primary:
            self._takeover.cancel(shard_id)
        elif is_from_primary:
            longer_replica = self._find_longer_replica(sender, query)
            if longer_replica is not None:
                self._takeover.return_replica(longer_replica, sender, now_ms)
                self._reply(sender, query, longer_replica, has_replica=True)
                return
            if not self._takeover.keep_until_resumed(shard_id, sender, now_ms):
                self._takeover.drop(shard_id, now_ms, is_contained=query.next_index > 0)
                if self._takeover.awaits_takeover(self._moves.resolve(shard_id)):
                    self.deferred.append((sender, query))  # Reply when the successor shard has a new primary.
                    return
        elif context.majority.is_enabled and primary is not None and not primary.is_lagging:
            self.deferred.append((sender, query))  # Reply when the primary no longer counts as alive here.
            return
        elif self._takeover.contest(sender, query, now_ms):
            self.deferred.append((sender, query))  # Reply when this node has taken the shard over, or has lost.
            return
        successor, has_replica = context.find_successor(shard_id, infer=not is_from_primary)
        is_local = successor is not None and successor.primary == self._members.local.incarnation
        if successor is not None and is_local and context.shards.get(successor) is None:
            # This node has returned too, and has not verified the successor shard yet.
            unverified = context.shards.of_kind(successor.name)
            successor, has_replica = (successor, False) if unverified is None else (unverified.id, True)
        self._reply(sender, query, successor, has_replica=has_replica)

    def _reply(self, to: Incarnation, query: QueryAssignments, into: ShardId | None, *, has_replica: bool) -> None:
        primary = query.shard_id.primary
        lineages = [log.shard.lineage for log in self._context.shards]
        has_forgotten, log_id = any(lineage.is_full for lineage in lineages), log_id_of(query.shard_id)
        # A former peer counts only on a node that has forgotten logs. Two outdated journals also list each other.
        knows_primary = primary in self._members.departed or (has_forgotten and primary.node in self.former_peers)
        knows_primary = knows_primary or any(log_id in lineage.known for lineage in lineages)
        reply = ActiveAssignments(query.ref, [], into, False, has_replica, has_forgotten, knows_primary)
        reply.known_logs, reply.known_jobs = self._context.known_to(query, to.node)
        self._context.assignments.answer_recovery_query(to, query.shard_id, reply)

    def _recall_move(self, sender: Incarnation, query: QueryAssignments) -> None:
        """If the queried shard was merged into a local shard, add that move to the table of shard moves."""
        # The table has only the moves that were announced while this node was running. But each shard records which
        # shards were merged into it, and that record is handed off with the shard.
        shard_id = query.shard_id
        log = self._context.shards.of_kind(shard_id.name)
        if log is None or log.id == shard_id or shard_id in self._moves.destinations:
            return
        index = log.shard.lineage.known.get(log_id_of(shard_id))
        # A backup with later entries imports only the jobs that no member has had (see `salvage.py`). It must take the
        # whole replica over if the local shard claims no entry of that log.
        if index is None or (not index and sender.node != shard_id.primary.node and query.next_index > 1):
            return
        is_recovered = log.primary.boot != self._members.local.incarnation.boot
        self._moves.record(shard_id, self._rejoin.next_shard_id(log.id) if is_recovered else log.id, is_partial=False)

    def _find_longer_replica(self, sender: Incarnation, query: QueryAssignments) -> ShardId | None:
        """Return the id of a local replica that is newer than the journal of the restarted `sender`, or None."""
        # The replica can belong to a later incarnation of `sender` that is missing from the sender's journal.
        shard_id = query.shard_id if query.shard_id in self._moves.partial else self._moves.resolve(query.shard_id)
        replica = self._context.replicas.get(shard_id)
        if replica is None or not replica.is_candidate or not replica.last_index or not query.next_index:
            return None
        if shard_id == query.shard_id:
            return shard_id if query.next_index <= replica.last_index else None
        return shard_id if shard_id.primary.node == sender.node and shard_id.primary not in self._members else None
