"""Verification: a node that may have lost a shard asks all members whether it is still the primary.

A shard gets the role VERIFYING when its node rejoins, restarts or stalls, and when a handoff fails. The replies to the
recovery query (see `recovery_query.py`) decide what follows:

- No other member has taken the shard over. The node resumes it under its current incarnation.
- Another member has taken it over. The node hands its copy off to that member (see `handoff.py`). If two nodes have
  taken over each other's shards, the one with the lower node id hands off.
- A backup has more entries than the node's journal. The backup sends its replica back (see `returns.py`), and the node
  restores the shard from it and queries again.
"""

from __future__ import annotations

from collections.abc import Callable

from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..replication.log import ShardLog
from ..replication.roles import Role
from ..schema.entries import Imported, PrimaryRejoined
from ..schema.events import AtMostOnceJobsHeld, JobsHeld
from ..schema.ids import NodeId
from ..schema.members import Incarnation, ShardId
from ..schema.messages import QueryAssignments, ShardMoved
from ..schema.records import Chunk
from .context import FailoverContext
from .handoff import Handoffs
from .hold import hold_at_most_once_jobs, hold_jobs
from .isolation import Isolation
from .owner import Ownership
from .recovery_query import RecoveryQueries, RecoveryQuery
from .replica_import import ReplicaImports
from .returns import ReturnedShard, ReturnedShards
from .takeover import Takeover
from .workers import adopt_query_result, requeue_orphans

QUERY_RETRY_MS = 250
FAILOVER_WAIT_MS = 5_000
"""The longest wait for the failover of a shard that had taken over a local shard. The limit breaks cycles of waits."""
ANNOUNCE_SUCCESSOR_AFTER_MS = 5_000
"""How long this node waits before it announces, on behalf of a restarted node, that the node took over its shard.

The other node's journal might have lost the record of the takeover, and that node could then never announce it.
"""


@dataclass(slots=True)
class _Verification:
    """The progress of verifying one shard. It is kept until the shard is served again or has moved.

    Attributes:
        last_index: The index of the last entry that a backup can have.
        restored_index: For a shard that a backup has sent back, the entry that completes it in the journal.
        retry_at_ms: When to repeat a query whose result was not final.
        successor: The shard of a restarted node that has taken this shard over, and that is not served yet.
        failover_until_ms: The end of the wait for the failover of a successor that has died.
    """

    last_index: int
    restored_index: int = 0
    retry_at_ms: int | None = None
    successor: ShardId | None = None
    waiting_since_ms: int = 0
    failover_until_ms: int | None = None


class Rejoin:
    """The component that resumes or hands off each shard whose role is VERIFYING.

    Args:
        on_resumed: Called with each shard that this node serves again, under its new id.
    """

    def __init__(
        self,
        context: FailoverContext,
        queries: RecoveryQueries,
        takeover: Takeover,
        imports: ReplicaImports,
        handoffs: Handoffs,
        ownership: Ownership,
        isolation: Isolation,
        on_resumed: Callable[[ShardLog, int], None],
    ) -> None:
        self._context = context
        self._member_list = context.members
        self._majority = context.majority
        self._shards = context.shards
        self._moves = context.moves
        self._queries = queries
        self._takeover = takeover
        self._imports = imports
        self._handoffs = handoffs
        self._ownership = ownership
        self._isolation = isolation
        self._on_resumed = on_resumed
        self._verifications: dict[ShardLog, _Verification] = {}
        self.returned_shards = ReturnedShards(context.members, context.limits)
        self._may_have_missed_starts = False
        self.is_takeover_imminent = False  # another node is trying to take over a shard from the journal

    def expect(self, log: ShardLog, last_index: int) -> None:
        """Register a shard that was loaded from the journal, with the index of its last replicated entry."""
        self._verifications[log] = _Verification(last_index)

    def start_after_restart(self, now_ms: int, *, may_have_missed_starts: bool) -> None:
        """Verify the shards that were loaded from the journal. The runs of the old process count as interrupted.

        Args:
            may_have_missed_starts: Whether a former peer that has not returned may have run the shards' jobs.
        """
        self._may_have_missed_starts = may_have_missed_starts
        for log in self._shards:
            if log.role is Role.RECOVERED:
                self._verify_under_new_incarnation(log, now_ms, restarted=True)

    def start_after_rejoin(self, previous: Incarnation, now_ms: int) -> None:
        """Verify this node's shards after it was declared dead, and has replaced the incarnation `previous`."""
        self.returned_shards.clear()
        for log in self._shards:
            if log.primary.boot != previous.boot:  # The shards that were merged into it will have another new id.
                next_id = self.next_shard_id(log.id)
                self._moves.record(next_id._replace(primary=previous), next_id, is_partial=False)
            if log.role not in (Role.RECOVERED, Role.RETIRED):
                self._verify_under_new_incarnation(log, now_ms, restarted=False)

    def _verify_under_new_incarnation(self, log: ShardLog, now_ms: int, *, restarted: bool) -> None:
        self._step_down(log, now_ms)
        log.append(PrimaryRejoined(self._member_list.local.incarnation, restarted))
        self._context.replication.restart(log)
        self.process_pending(now_ms)

    def verify(self, log: ShardLog, now_ms: int) -> None:
        """Stop serving a shard that another member may be taking over, and ask all members about it."""
        self._step_down(log, now_ms)
        self.process_pending(now_ms)

    def _step_down(self, log: ShardLog, now_ms: int) -> None:
        self._verifications.setdefault(log, _Verification(log.last_index))
        if log.role is Role.SERVING:
            self._imports.finish(now_ms)
            self._context.dispatcher.return_unsent(log, now_ms)
        log.become(Role.VERIFYING)
        self._queries.cancel(log.id)

    def process_pending(self, now_ms: int) -> None:
        """Send the queries that are due. With `partition="majority"`, they wait until a majority is reachable."""
        if not self._shards.has_role(Role.VERIFYING):
            self.returned_shards.clear()
        self._verifications = {log: item for log, item in self._verifications.items() if log.role is not Role.RETIRED}
        for log in self._shards:
            if log.role is not Role.VERIFYING or not self._majority.has_lease or self._queries.is_in_progress(log.id):
                continue
            verification = self._verifications.setdefault(log, _Verification(log.last_index))
            if verification.retry_at_ms is None or now_ms >= verification.retry_at_ms:
                verification.retry_at_ms = None
                # Only a backup can replace a live owner. It may have done so just before its own loop was blocked.
                required = log.backups if log.name == "delayed" else ()
                self._queries.start(
                    log.id, self._handle_result, now_ms, self._durable_index(log) + 1, required=required
                )

    def deadline_ms(self) -> int | None:
        """Return the next time at which this node repeats a query about one of its shards, or None."""
        times_ms = [
            item.retry_at_ms
            for log, item in self._verifications.items()
            if item.retry_at_ms is not None and log.role is Role.VERIFYING
        ]
        return min(times_ms, default=None) if self._majority.has_lease else None

    def _handle_result(self, query: RecoveryQuery, now_ms: int) -> None:
        log = self._shards.get(query.shard_id)
        is_inconclusive = self._majority.is_enabled and (
            query.is_successor_rejoining or not self._majority.is_quorum(query.assignments)
        )
        if log is None or log.role is not Role.VERIFYING or is_inconclusive:
            return
        # The shard may have moved again since the reply.
        destination = self._moves.resolve(query.moved_into or log.id)
        successor = self._rejoining_successor(query.moved_into)
        if self._has_longer_replica(query, destination) or (
            successor is not None and self._should_wait_for(successor, destination)
        ):
            returned = self.returned_shards.pop(query.moved_into)
            if returned is not None and query.moved_into is not None:
                self._restore(log, query.moved_into, returned, now_ms)
            else:
                self._query_again(log, successor, now_ms)
            return
        if self._awaits_failover_of(log, destination, now_ms):
            self._query_again(log, None, now_ms)
            return
        self._verifications[log].successor = self._verifications[log].failover_until_ms = None
        log.become(Role.PREPARING)
        local = self._member_list.local.incarnation
        is_restarted = log.primary.boot != local.boot
        if is_restarted and query.is_forgotten and (held_count := hold_jobs(log)):
            self._context.outbox.emit(JobsHeld(self._member_list.local.info.name, held_count))
        is_taken_over = destination.primary in self._member_list and destination.primary != local
        may_have_started = is_restarted and self._may_have_missed_starts and not is_taken_over
        if may_have_started and (held_count := hold_at_most_once_jobs(log, min(local.boot, now_ms))):
            self._context.outbox.emit(AtMostOnceJobsHeld(held_count))
        next_primary = None
        if is_taken_over and (
            is_restarted or log.primary == local or not self._wins_mutual_takeover(destination.primary)
        ):
            next_primary = destination.primary
        elif is_restarted and log.name == "delayed":
            # The cluster can have an owner that never had this shard, and whose schedules are newer.
            next_primary = self._other_owner()
        if next_primary is not None:
            if is_restarted:
                # Requeue the runs of the old process now. Otherwise the successor would count its crash a second time.
                requeue_orphans(self._context, log, now_ms, only_node=local.node)
            self._handoffs.hand_off(log, next_primary, now_ms)
            return
        if is_taken_over:  # The other member hands its shard off to this node, and may have finished these jobs.
            self._isolation.wait_for_merge(now_ms)
        self._resume(log, query, now_ms)
        # Import at once, because the replica is newer than the resumed shard.
        newer = successor or (destination if self._is_dead_successor(query.shard_id, destination) else None)
        if newer is not None and self._takeover.is_waiting(newer):
            self._takeover.start_import(newer, now_ms)

    def _is_dead_successor(self, shard_id: ShardId, destination: ShardId) -> bool:
        """Return whether a shard has moved to a node that has died since, and this node has its replica."""
        return destination != shard_id and not self._majority.is_enabled and self._takeover.awaits_takeover(destination)

    def _awaits_failover_of(self, log: ShardLog, destination: ShardId, now_ms: int) -> bool:
        """Return whether to wait for the failover of a dead successor, which may have finished jobs of `log`."""
        if not self._is_dead_successor(log.id, destination) or self._takeover.is_waiting(destination):
            return False
        verification = self._verifications[log]
        verification.failover_until_ms = verification.failover_until_ms or now_ms + FAILOVER_WAIT_MS
        return now_ms < verification.failover_until_ms

    def _other_owner(self) -> Incarnation | None:
        """Return the member that serves the delayed shard, unless it is this node or has refused a handoff."""
        owner = self._ownership.owner
        is_usable = owner is not None and owner in self._member_list and owner not in self._handoffs.refused_by
        return owner if is_usable and owner != self._member_list.local.incarnation else None

    def _query_again(self, log: ShardLog, successor: ShardId | None, now_ms: int) -> None:
        verification = self._verifications[log]
        verification.retry_at_ms = now_ms + QUERY_RETRY_MS
        if successor is None:
            return
        if verification.successor is None:
            verification.waiting_since_ms = now_ms
        verification.successor = successor
        if now_ms - verification.waiting_since_ms >= ANNOUNCE_SUCCESSOR_AFTER_MS:
            self._context.broadcast(ShardMoved(log.id, successor))

    def _durable_index(self, log: ShardLog) -> int:
        """Return the index of the last entry of a local shard that is safely stored, or 0 if there is none."""
        verification = self._verifications[log]
        # The value 0 makes the backups keep their replicas until a restored shard is in the journal.
        is_written = log.journaled_index is None or log.journaled_index >= verification.restored_index
        return verification.last_index if is_written else 0

    def claim_shard(self, sender: Incarnation, message: QueryAssignments) -> bool:
        """Return whether this restarted node keeps a shard, instead of letting `sender` take the shard over.

        This node keeps the shard if it has every log entry that the sender has.
        """
        # Answer even while this node is still waiting for its former peers to return, because the sender does not wait
        # for those peers. Without the answer, the sender could take over with a replica that lacks entries.
        local, log = self._member_list.local.incarnation, self._shards.get(self._moves.resolve(message.shard_id))
        if log is None or log not in self._verifications or log.primary.boot == local.boot or sender.node == local.node:
            return False
        has_all = log.id != message.shard_id or 0 < message.next_index <= self._durable_index(log) + 1
        self.is_takeover_imminent = self.is_takeover_imminent or (has_all and self._majority.has_lease)
        return has_all and self._majority.has_lease

    def _restore(self, old_log: ShardLog, restored_id: ShardId, returned: ReturnedShard, now_ms: int) -> None:
        """Replace a local shard with a more complete replica that a backup has sent back, and verify it again."""
        old_log.become(Role.RETIRED)
        shard = Shard(restored_id.name, restored_id.primary, old_log.shard.epoch, old_log.shard.limits)
        log = self._shards.activate(ShardLog(shard, restored_id.term, Role.PREPARING))
        log.buffered_reports = old_log.buffered_reports
        # The journal records which shards were imported into a shard, and a shard cannot be its own source.
        source = old_log.id if old_log.id != restored_id else ShardId(restored_id.name, restored_id.primary, 0)
        for chunk in returned.chunks:
            log.append(Imported(source, chunk))
        old_next_id, new_next_id = self.next_shard_id(old_log.id), self.next_shard_id(restored_id)
        for part in self._moves.sources_of(old_next_id):
            log.append(Imported(part, Chunk()))  # record the earlier imports in the journal
        log.append(PrimaryRejoined(self._member_list.local.incarnation, restarted=True))
        if restored_id != old_log.id:
            self._context.assignments.handle_shard_moved(ShardMoved(old_log.id, restored_id))
        if old_next_id != new_next_id:
            self._context.assignments.handle_shard_moved(ShardMoved(old_next_id, new_next_id))
        old_log.release_all()
        self._verifications[log] = _Verification(returned.last_index, log.last_index, now_ms + QUERY_RETRY_MS)
        log.become(Role.VERIFYING)

    def next_shard_id(self, shard_id: ShardId) -> ShardId:
        """Return the new id that a shard gets when this node resumes serving it after a restart or a rejoin."""
        return ShardId(shard_id.name, self._member_list.local.incarnation, shard_id.term + (shard_id.name == "delayed"))

    def _has_longer_replica(self, query: RecoveryQuery, destination: ShardId) -> bool:
        """Return whether another node has a copy with more entries, or one from a later incarnation of this node."""
        is_later = (
            destination.primary.node == query.shard_id.primary.node and destination.primary not in self._member_list
        )
        return destination == query.moved_into and (destination == query.shard_id or is_later)

    def awaited_nodes(self) -> list[NodeId]:
        """Return the restarted nodes that must recover their shard before this node can hand one off to them."""
        return [item.successor.primary.node for item in self._verifications.values() if item.successor is not None]

    def _rejoining_successor(self, successor: ShardId | None) -> ShardId | None:
        """Return the shard id `successor` if that shard's primary has restarted or rejoined, or else None."""
        if successor is None or successor.primary in self._member_list:
            return None
        return None if self._member_list.get_by_node(successor.primary.node) is None else successor

    def _should_wait_for(self, successor: ShardId, destination: ShardId) -> bool:
        """Return whether to wait for a node that merged this node's shard into `successor`, and then restarted."""
        local = self._member_list.local.incarnation.node
        is_mutual = destination.primary.node == local
        # To avoid a deadlock, do not wait if the other node is waiting for this node. That happens in two cases:
        # - This node is about to take over `successor`, because this node has a better replica.
        # - The two nodes took over each other's shards, and this node has the higher node id.
        return not (self._takeover.is_waiting(successor) or (is_mutual and local > successor.primary.node))

    def _wins_mutual_takeover(self, other: Incarnation) -> bool:
        """Return whether this node and `other` took over each other's shards, and this node has the higher id."""
        local = self._member_list.local.incarnation
        return local.node > other.node and any(
            source.primary.node == other.node and destination.primary.node == local.node
            for source, destination in self._moves.destinations.items()
        )

    def _resume(self, log: ShardLog, query: RecoveryQuery, now_ms: int) -> None:
        """Serve a shard again, after the members' replies have shown that no live node has taken it over."""
        query.expect_assignments_of(log.shard)
        query.expected.pop(log.shard.primary, None)
        del self._verifications[log]
        log.become(Role.SERVING)
        taken_by = self._moves.resolve(log.id)
        if log.primary != self._member_list.local.incarnation:
            log.primary = self._member_list.local.incarnation
            log.term += log.name == "delayed"
        elif taken_by != log.id:
            # A node that is now gone had taken the shard over, so the members reject the old id.
            self._context.replication.restart(log)
            log.term = (max(log.term, taken_by.term) if log.name == "delayed" else log.term) + 1
        adopt_query_result(self._context, log, query, now_ms)
        self._on_resumed(log, now_ms)
