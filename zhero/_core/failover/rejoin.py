"""Verification: a node that may have lost a shard asks all members whether it is still the primary.

A shard gets the role VERIFYING when its node rejoins, restarts or stalls, and when a handoff fails. If a member serves
an overlapping shard, the node hands its copy off to that member. Otherwise it resumes the shard.

The node never waits for another node's decision, so no cycle of waits exists. Resuming is always safe, because the gate
stops the shard until every newer copy has been merged.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import Chunk
from zhero._model.schema.timestamps import epoch_after_stop

from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.lineage import log_id_of
from .context import FailoverContext
from .copies import Copy
from .gate import Gate
from .handoff import Handoffs
from .hold_rules import hold_after_restart
from .owner import Ownership
from .recovery_query import RecoveryQueries, RecoveryQuery
from .replica_import import ReplicaImports
from .workers import adopt_query_result, apply_final_report, requeue_orphans, requeue_unreceived


@dataclass(eq=False, repr=False)
class Rejoin:
    """The component that resumes or hands off each shard whose role is VERIFYING.

    Args:
        on_resumed: Called with each shard that this node serves again, under its new id.
    """

    _context: FailoverContext
    _queries: RecoveryQueries
    _imports: ReplicaImports
    _handoffs: Handoffs
    _ownership: Ownership
    _gate: Gate
    _on_resumed: Callable[[ShardLog, int], None]

    def __post_init__(self) -> None:
        self._members = self._context.members
        self._majority = self._context.majority
        self._shards = self._context.shards
        self._former_peers: Mapping[NodeId, int] = {}
        self._was_final = False

    def start_after_restart(self, former_peers: Mapping[NodeId, int], now_ms: int, *, was_final: bool) -> None:
        """Verify the shards that were loaded from the journal. The runs of the old process count as interrupted.

        Args:
            former_peers: The nodes that may have continued the shards, unless they answer that they have not. The
                values are those of `ClusterMetadata.boots`.
            was_final: See `ClusterMetadata.is_final`.
        """
        self._former_peers, self._was_final = former_peers, was_final
        for log in self._shards:
            if log.role is Role.RECOVERED:
                self._verify_under_new_incarnation(log, now_ms, restarted=True)

    def start_after_rejoin(self, now_ms: int) -> None:
        """Verify this node's shards after it was declared dead, and has taken a new incarnation."""
        for log in self._shards:
            if log.role not in (Role.RECOVERED, Role.RETIRED):
                self._verify_under_new_incarnation(log, now_ms, restarted=False)

    def _verify_under_new_incarnation(self, log: ShardLog, now_ms: int, *, restarted: bool) -> None:
        self._step_down(log, now_ms)
        log.change_incarnation(self._members.local.incarnation, restarted=restarted)
        self._context.replication.restart(log)
        self.process_pending(now_ms)

    def verify(self, log: ShardLog, now_ms: int) -> None:
        """Stop serving a shard that another member may be taking over, and ask all members about it."""
        self._step_down(log, now_ms)
        self.process_pending(now_ms)

    def _step_down(self, log: ShardLog, now_ms: int) -> None:
        if log.role is Role.SERVING:
            self._imports.finish(now_ms)
            self._context.sender.return_unsent(log, now_ms)
        log.become(Role.VERIFYING)
        self._queries.cancel(log.id)

    def process_pending(self, now_ms: int) -> None:
        """Send the queries that are due. With `partition="majority"`, they wait until a majority is reachable."""
        for log in self._shards:
            if log.role is Role.VERIFYING and self._majority.has_lease and not self._queries.is_in_progress(log.id):
                # Only a backup can replace a live owner. It may have done so just before its own loop was blocked.
                required = log.backups if log.name == "delayed" else ()
                self._queries.start(Copy.of_shard(log), self._handle_result, now_ms, required=required)

    def _handle_result(self, query: RecoveryQuery, now_ms: int) -> None:
        log, local = self._shards.get(query.shard_id), self._members.local.incarnation
        lacks_quorum = not self._majority.is_quorum(query.assignments)
        if log is None or log.role is not Role.VERIFYING or lacks_quorum:
            return
        log.become(Role.PREPARING)
        successor = self._find_successor(log, query)
        is_restarted = log.primary.boot != local.boot
        # This node stopped gracefully, and no other node was left that could continue the shard.
        is_final = is_restarted and self._was_final and not log.is_outdated
        if is_restarted:
            for final in self._context.departures.restored:
                apply_final_report(self._context, log, final, now_ms)
            hold_after_restart(self._context, log, query, {} if is_final else self._former_peers, now_ms)
        if successor is None:
            self._resume(log, query, now_ms, is_final=is_final)
            return
        if is_restarted:
            # Requeue the runs of the old process now. Otherwise the successor would count its crash a second time.
            requeue_orphans(self._context, log, now_ms, only_node=local.node)
            requeue_unreceived(log, query)
        self._handoffs.hand_off(log, successor, now_ms)

    def _find_successor(self, log: ShardLog, query: RecoveryQuery) -> Incarnation | None:
        """Return a member that serves an overlapping shard, or None."""
        serving = [member for member, copy in query.copies if copy.is_served]
        # The announcements stand in for the members that have not described their copies.
        announced = [self._context.moves.resolve(query.moved_into or log.id).primary]
        announced += [self._ownership.owner] if log.name == "delayed" and self._ownership.owner else []
        # A restarted node does not offer its own shard to a blocked member, because it could accept no jobs meanwhile.
        is_restarted_own = log.name == "own" and log.primary.boot != self._members.local.incarnation.boot
        unknown = set(() if is_restarted_own else query.awaiting) - self._handoffs.refused_by
        serving += [member for member in announced if member in unknown]
        return next((member for member in serving if member in self._members), None)

    def _resume(self, log: ShardLog, query: RecoveryQuery, now_ms: int, *, is_final: bool) -> None:
        local = self._members.local.incarnation
        query.expect_assignments_of(log.shard)
        query.expected.pop(log.shard.primary, None)
        log.become(Role.SERVING)
        log.is_outdated = False  # The held jobs record that from now on.
        may_have_rival = self._handoffs.forget_offer(log) or (log.primary.boot != local.boot and not is_final)
        taken_by = self._context.moves.resolve(log.id)
        is_superseded = log.primary == local and taken_by != log.id  # The members reject the old id.
        if is_superseded:
            log.record_end(log.last_index)
            self._context.replication.restart(log)
        if log.name == "delayed" and (is_superseded or log.primary != local):
            log.term = self._ownership.next_term(max(log.term, taken_by.term))
        elif is_superseded:
            log.term += 1
        log.primary = local
        if may_have_rival:
            log.branch_from(log.shard, is_takeover=False)
        elif is_final and len(log.shard):
            log.amend(Chunk(epoch=epoch_after_stop(log.shard.epoch, log_id_of(log.id))))
        # Any member that has not replied may have taken the shard over while this node was away.
        was_away = query.shard_id.primary != local and len(log.shard) > 0
        self._gate.close(log, [*query.awaiting] if was_away else [], now_ms)
        adopt_query_result(self._context, log, query, now_ms)
        self._on_resumed(log, now_ms)
