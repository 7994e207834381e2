"""Replies to the recovery queries of other nodes (see `recovery_query.py`)."""

from collections.abc import Container
from dataclasses import dataclass

from zhero._model.schema.copies import CopyInfo
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import ActiveAssignments, QueryAssignments

from ..replication.roles import BackupRole, Role
from ..shard.lineage import log_id_of
from .context import FailoverContext
from .copies import Copy, overlapping_copies
from .gate import Gate
from .recovery_query import ANNOUNCEMENT_REF
from .rejoin import Rejoin
from .replica_import import ReplicaImports
from .stall import Stall
from .takeover import Takeover
from .transferred import compare_transfers


@dataclass(eq=False, repr=False)
class QueryResponder:
    """The component that reports which jobs of a shard this node holds, and what it knows about the shard's primary.

    Attributes:
        former_peers: The members that the journal listed when this process started.
        is_awaited: Whether a member is continuing a shard that this node has loaded from its journal.
        deferred: The queries that cannot be answered yet, by sender and shard.
    """

    _context: FailoverContext
    _takeover: Takeover
    _imports: ReplicaImports
    _rejoin: Rejoin
    _gate: Gate
    _stall: Stall

    def __post_init__(self) -> None:
        self._members = self._context.members
        self.is_awaited = False
        self.former_peers: Container[NodeId] = ()
        self.deferred: dict[tuple[Incarnation, ShardId], QueryAssignments] = {}

    def process_pending(self, now_ms: int) -> None:
        """Try again to answer the deferred queries."""
        deferred, self.deferred = self.deferred, {}
        for (sender, _), query in deferred.items():
            if sender in self._members:
                self.handle_query(sender, query, now_ms)

    def handle_query(self, sender: Incarnation, query: QueryAssignments, now_ms: int) -> None:
        """Answer a query, or defer it."""
        if query.copy is not None:
            self._gate.handle_copy(query.copy, query.logs)
            self._takeover.handle_copy(sender, query.copy)
            if query.ref == ANNOUNCEMENT_REF:
                return
            self._end_recovery_wait(query.copy, query.logs, now_ms)
        shard_id, context = query.shard_id, self._context
        self._imports.finish(now_ms, shard_id)
        primary, log = self._members.get(shard_id.primary), context.shards.get(shard_id)
        if log is not None and primary is self._members.local:
            # The reply allows the sender to take over, so this primary must not continue before it has asked again.
            if log.role in (Role.SERVING, Role.VERIFYING):
                self._reply(sender, query)
                self._rejoin.verify(log, now_ms)
                return
        elif sender == shard_id.primary:
            self._takeover.cancel(shard_id)
        elif sender.node == shard_id.primary.node:
            self._takeover.freeze(shard_id, now_ms)
        elif context.majority.is_enabled and primary is not None and not primary.is_lagging:
            self.deferred[sender, shard_id] = query  # Reply when the primary no longer counts as alive here.
            return
        elif self._takeover.contest(sender, query, now_ms):
            self.deferred[sender, shard_id] = query  # Reply when this node has taken the shard over, or has lost.
            return
        self._reply(sender, query)

    def announce_final_report(self, member: Incarnation) -> None:
        """Send the final report from the journal to a new member. This node may leave before the member asks."""
        if (final := self._context.departures.own_report) is not None:
            message = ActiveAssignments(ANNOUNCEMENT_REF, [], None, False, final_report=final)
            self._context.effects.send_reliable(member, message, 100 + final.size)

    def _end_recovery_wait(self, other: CopyInfo, logs: list[int], now_ms: int) -> None:
        """Stop waiting for former peers where a member, which has the copy `other`, now waits for this node."""
        for log in self._context.shards:
            self.is_awaited |= log.role is Role.RECOVERED and Copy.of_shard(log).shares_log(logs)
        for shard_id, replica in list(self._context.replicas) if other.is_served else ():
            if replica.role is not BackupRole.RECOVERED:
                continue
            copy = Copy.of_replica(shard_id, replica)
            # The jobs of a damaged replica will be held, so there is no need to wait for former peers.
            if copy.shares_log(logs) or (replica.is_damaged and copy.overlaps(other, logs)):
                self._takeover.freeze(shard_id, now_ms)

    def _reply(self, to: Incarnation, query: QueryAssignments) -> None:
        shard_id, shards = query.shard_id if query.copy is None else query.copy.shard_id, self._context.shards
        primary, lineages = shard_id.primary, [log.shard.lineage for log in shards]
        has_forgotten = shards.handed_off.is_full or any(lineage.is_full for lineage in lineages)
        # A former peer counts only on a node that has forgotten logs. Two outdated journals also list each other.
        knows_primary = has_forgotten and primary.node in self.former_peers
        # A primary that surveys its shard has already taken a new incarnation.
        knows_primary |= any(
            item == primary or (to == primary and item.node == to.node) for item in self._members.departed
        )
        knows_primary |= any(log_id_of(shard_id) in lineage.known for lineage in lineages)
        reply = ActiveAssignments(
            query.ref, [], self._find_successor(query), False, False, has_forgotten, knows_primary
        )
        reply.copies = [] if query.copy is None else overlapping_copies(self._context, query.copy, query.logs)
        reply.known_logs = self._context.known_to(query, to.node)
        reply.forgotten_logs = self._context.forgotten_among(query.logs) if has_forgotten else []
        reply.has_handed_off = shards.handed_off.has_newer_than(query.logs)
        reply.was_stalled = self._stall.waits_until_ms is not None
        reply.transferred = compare_transfers(self._context, query)
        reply.final_report = self._context.departures.own_report  # The sender may have waited long for other members.
        self._context.primary_changes.answer_recovery_query(to, query.shard_id, reply)

    def _find_successor(self, query: QueryAssignments) -> ShardId | None:
        """Return the shard into which the queried shard has been merged completely, or None."""
        shard_id, log = query.shard_id, self._context.shards.of_kind(query.shard_id.name)
        # The table of moves has only what was announced to this process. A shard records everything that it has merged.
        is_other = log is not None and log.role is Role.SERVING and log.id != shard_id
        if log is not None and is_other and log.shard.lineage.known.get(log_id_of(shard_id)):
            return log.id
        return self._context.moves.successor_of(shard_id)
