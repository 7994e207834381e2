"""Checks whether a node is still the primary of its shards after the node has rejoined, restarted or stalled.

This check is called *verification*. The node *freezes* each shard (stops changing it), and asks all members about the
shard (see `recovery_query.py`). The result decides what follows:

- No other member has taken the shard over. The node resumes it under its current incarnation.
- Another member has taken it over. The node hands its copy off to that member (see `handoff.py`). If two nodes have
  taken over each other's shards, the one with the lower node id hands off.
- A backup has more entries than the node's journal. The backup sends its replica back (see `returns.py`), and the node
  restores the shard from it and queries again.

During the check, a restarted primary still answers queries from other nodes about its own shards.

The elected leader runs the same check for the delayed queue after its event loop was blocked, even though it was never
declared dead. If no backup has taken over, the shard keeps its id and its replicas.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ..dispatch.assignments import Assignments
from ..jobs.shard import Shard
from ..limits import Limits
from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..schema.effects import Outbox
from ..schema.entries import Imported, PrimaryRejoined
from ..schema.ids import JobId, NodeId
from ..schema.members import Incarnation, ShardId
from ..schema.messages import QueryAssignments, ShardMoved
from ..schema.records import Chunk
from .handoff import Handoffs
from .recovery_query import RecoveryQueries, RecoveryQuery
from .returns import ReturnedShard, ReturnedShards
from .takeover import Takeover

QUERY_RETRY_MS = 250
ANNOUNCE_SUCCESSOR_AFTER_MS = 5_000
"""How long this node waits before it announces, on behalf of another node, that the node took over its shard.

This applies only if the other node has restarted since the takeover. Its journal might have lost the record of the
takeover, and the other node could then never announce the takeover itself.
"""


class Rejoin:
    """The component that checks whether this node is still the primary of its shards after an absence.

    Depending on the result, the node resumes serving each shard or hands the shard off to its new primary.

    Args:
        before_freeze: Called with a shard just before the node stops changing it for the check. It is not called for
            shards that were loaded from the journal.
        on_resumed: Called with each shard that this node serves again, under its new id.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        assignments: Assignments,
        queries: RecoveryQueries,
        replication: Replicator,
        takeover: Takeover,
        handoffs: Handoffs,
        majority: Majority,
        limits: Limits,
        outbox: Outbox,
        before_freeze: Callable[[ShardLog, int], None],
        on_resumed: Callable[[ShardLog, int], None],
    ) -> None:
        self._member_list = member_list
        self._majority = majority
        self._shards = shards
        self._assignments = assignments
        self._queries = queries
        self._replication = replication
        self._takeover = takeover
        self._handoffs = handoffs
        self._outbox = outbox
        self._before_freeze = before_freeze
        self._on_resumed = on_resumed
        self._verifying: dict[ShardId, ShardLog] = {}  # frozen shards, by their old id
        self._retry_at_ms: dict[ShardId, int] = {}  # when to repeat a query whose result was not final
        # Shard -> its successor, and when the wait for it began.
        self._successors: dict[ShardId, tuple[ShardId, int]] = {}
        self.last_indexes: dict[ShardId, int] = {}  # index of each shard's last entry before it was frozen
        self._restored_indexes: dict[ShardId, int] = {}  # a restored shard is durable once the journal has this entry
        self.returned_shards = ReturnedShards(member_list, limits)
        self.is_takeover_imminent = False  # another node is trying to take over a shard from the journal

    def is_verifying(self, shard_id: ShardId) -> bool:
        """Return whether this node is checking that it is still the shard's primary.

        The shard is not changed during that check.
        """
        return shard_id in self._verifying

    def start_after_rejoin(self, now_ms: int) -> None:
        """After this node has rejoined the cluster, check whether it is still the primary of its shards.

        The shards are not changed until the other members have replied.
        """
        self._verify_all(now_ms, restarted=False)

    def start_after_restart(self, now_ms: int) -> None:
        """Check whether this node is still the primary of the shards that it has loaded from its journal.

        The shards are not changed until the other members have replied. Jobs that the previous process was running
        count as interrupted.
        """
        self._verify_all(now_ms, restarted=True)

    def _verify_all(self, now_ms: int, *, restarted: bool) -> None:
        self.returned_shards.clear()
        for log in self._shards:
            if restarted and log.primary == self._member_list.local.incarnation:
                continue  # created by this process, so there is nothing to verify
            self.last_indexes.setdefault(log.id, log.last_index)
            if not restarted:
                self._before_freeze(log, now_ms)
            log.append(PrimaryRejoined(self._member_list.local.incarnation, restarted))
            self._replication.restart(log)
            self._freeze_and_verify(log, now_ms)

    def verify_ownership(self, now_ms: int) -> None:
        """After a stall of the event loop, check whether this node is still the leader that manages the delayed queue.

        A backup may have taken over meanwhile, so the queue is not changed until the other members have replied.
        """
        log = self._shards.delayed
        if log is not None:
            self.last_indexes[log.id] = log.last_index
            self._before_freeze(log, now_ms)
            self._freeze_and_verify(log, now_ms)

    def _freeze_and_verify(self, log: ShardLog, now_ms: int) -> None:
        log.is_frozen = True
        self._verifying[log.id] = log
        self.process_pending(now_ms)

    def process_pending(self, now_ms: int) -> None:
        """Send the queries that are due. They ask whether another member has taken over a shard of this node.

        With `partition="majority"`, the queries wait until this node can reach a majority.
        """
        if not self._verifying:
            self.returned_shards.clear()
        if self._majority.has_lease:
            for shard_id in self._verifying:
                if not self._queries.is_in_progress(shard_id) and now_ms >= self._retry_at_ms.get(shard_id, 0):
                    self._retry_at_ms.pop(shard_id, None)
                    next_index = self._durable_index(shard_id) + 1
                    self._queries.start(
                        shard_id, self._handle_query_result, self._takeover.handle_late_reply, now_ms, next_index
                    )

    def close(self) -> None:
        """Stop checking this node's shards, because the node has left the cluster.

        The backups will take the shards over.
        """
        self._verifying.clear()
        self._retry_at_ms.clear()
        self.returned_shards.clear()

    @property
    def is_in_progress(self) -> bool:
        return bool(self._verifying)

    def _handle_query_result(self, query: RecoveryQuery, now_ms: int) -> None:
        if self._majority.is_enabled and (
            query.is_successor_rejoining or not self._majority.is_quorum(query.assignments)
        ):
            return  # the result is not conclusive, so the query is repeated
        log = self._verifying.get(query.shard_id)
        if log is None:
            return
        # The shard may have moved again since the reply.
        destination = self._assignments.moves.resolve(query.moved_into or query.shard_id)
        successor = self._rejoining_successor(query.moved_into)
        if self._has_longer_replica(query, destination) or (
            successor is not None and self._should_wait_for(successor, destination)
        ):
            returned = self.returned_shards.pop(query.moved_into)
            if returned is not None and query.moved_into is not None:
                self._restore(log, query.moved_into, returned, now_ms)
                return
            self._retry_at_ms[query.shard_id] = now_ms + QUERY_RETRY_MS
            if successor is not None:
                _, since_ms = self._successors.get(query.shard_id, (successor, now_ms))
                self._successors[query.shard_id] = successor, since_ms
                if now_ms - since_ms >= ANNOUNCE_SUCCESSOR_AFTER_MS:
                    # The successor's journal may have lost the record of the takeover, and other members know the shard
                    # only by its later id.
                    self._takeover.broadcast(ShardMoved(query.shard_id, successor))
            return
        del self._verifying[query.shard_id]
        self._successors.pop(query.shard_id, None)
        local = self._member_list.local.incarnation
        is_restarted = log.primary.boot != local.boot
        is_taken_over = (
            destination != query.shard_id and destination.primary in self._member_list and destination.primary != local
        )
        if is_taken_over and (
            is_restarted or log.primary == local or not self._wins_mutual_takeover(destination.primary)
        ):
            if is_restarted:
                # Requeue the runs of the old process now. Otherwise the successor would count its crash a second time.
                self._takeover.requeue_orphans(log, now_ms, only_node=local.node)
            self._handoffs.hand_off(log, destination.primary, partial(self._handle_handoff_result, log), now_ms)
            return
        self._resume(log, query, now_ms)
        if successor is not None:  # import at once, because the replica is newer than the resumed shard
            self._takeover.start_waiting_import(successor, now_ms)

    def _durable_index(self, shard_id: ShardId) -> int:
        """Return the index of the last log entry of a local shard that is safely stored, or 0 if there is none."""
        written = self._verifying[shard_id].journaled_index if shard_id in self._verifying else None
        # If the shard was restored from a backup's replica, return 0 until the whole shard is in the journal. The value
        # 0 makes the backups keep their replicas.
        is_written = written is None or written >= self._restored_indexes.get(shard_id, 0)
        return self.last_indexes[shard_id] if is_written else 0

    def claim_shard(self, sender: Incarnation, message: QueryAssignments) -> bool:
        """Return whether this restarted node keeps a shard, instead of letting `sender` take the shard over.

        This node keeps the shard if it has every log entry that the sender has.
        """
        # Answer even while this node is still waiting for its former peers to return, because the sender does not wait
        # for those peers. Without the answer, the sender could take over with a replica that lacks entries (simulation
        # seed 7100012).
        local, shard_id = self._member_list.local.incarnation, self._assignments.moves.resolve(message.shard_id)
        if shard_id not in self.last_indexes or shard_id.primary.boot == local.boot or sender.node == local.node:
            return False
        has_all = shard_id != message.shard_id or 0 < message.next_index <= self._durable_index(shard_id) + 1
        self.is_takeover_imminent = self.is_takeover_imminent or (has_all and self._majority.has_lease)
        return has_all and self._majority.has_lease

    def _restore(self, old_log: ShardLog, restored_id: ShardId, returned: ReturnedShard, now_ms: int) -> None:
        """Replace a local shard with a more complete replica that a backup has sent back.

        Then ask the members again whether this node is still the shard's primary.
        """
        self._forget_indexes(old_log.id)
        del self._verifying[old_log.id]
        self._successors.pop(old_log.id, None)
        log = ShardLog(
            Shard(restored_id.name, restored_id.primary, old_log.shard.epoch, old_log.shard.limits), restored_id.term
        )
        log.buffered_reports = old_log.buffered_reports
        self._shards.activate(log)
        # The journal records which shards were imported into a shard, and a shard cannot be its own source.
        source = old_log.id if old_log.id != restored_id else ShardId(restored_id.name, restored_id.primary, 0)
        for chunk in returned.chunks:
            log.append(Imported(source, chunk))
        old_next_id, new_next_id = self.next_shard_id(old_log.id), self.next_shard_id(restored_id)
        for part in self._assignments.moves.sources_of(old_next_id):
            log.append(Imported(part, Chunk()))  # record the earlier imports in the journal
        log.append(PrimaryRejoined(self._member_list.local.incarnation, restarted=True))
        if restored_id != old_log.id:
            self._assignments.handle_shard_moved(ShardMoved(old_log.id, restored_id))
        if old_next_id != new_next_id:
            self._assignments.handle_shard_moved(ShardMoved(old_next_id, new_next_id))
        old_log.release_all()
        self.last_indexes[restored_id], self._restored_indexes[restored_id] = returned.last_index, log.last_index
        self._retry_at_ms[restored_id] = now_ms + QUERY_RETRY_MS
        self._freeze_and_verify(log, now_ms)

    def next_shard_id(self, shard_id: ShardId) -> ShardId:
        """Return the new id that a shard gets when this node resumes serving it after a restart or a rejoin."""
        return ShardId(shard_id.name, self._member_list.local.incarnation, shard_id.term + (shard_id.name == "delayed"))

    def _forget_indexes(self, shard_id: ShardId) -> None:
        """Discard the saved log indexes of a shard. They are needed only while this node checks the shard's primary."""
        self._restored_indexes.pop(shard_id, None)
        del self.last_indexes[shard_id]

    def _has_longer_replica(self, query: RecoveryQuery, destination: ShardId) -> bool:
        """Return whether the replies to `query` show that another node has a more recent copy of this node's shard.

        That copy either has more log entries, or belongs to a later incarnation of this node.
        """
        is_later = (
            destination.primary.node == query.shard_id.primary.node and destination.primary not in self._member_list
        )
        return destination == query.moved_into and (destination == query.shard_id or is_later)

    def awaited_nodes(self) -> list[NodeId]:
        """Return the restarted nodes that had taken over one of this node's shards before their restart.

        This node cannot hand such a shard off until the other node has recovered its own shard.
        """
        return [
            successor.primary.node
            for shard_id, (successor, _) in self._successors.items()
            if shard_id in self._verifying
        ]

    def _rejoining_successor(self, successor: ShardId | None) -> ShardId | None:
        """Return the shard id `successor` if that shard's primary has restarted or rejoined, or else None.

        `successor` is the shard into which another node has merged one of this node's shards.
        """
        if (
            successor is None
            or successor.primary in self._member_list
            or self._member_list.get_by_node(successor.primary.node) is None
        ):
            return None
        return successor

    def _should_wait_for(self, successor: ShardId, destination: ShardId) -> bool:
        """Return whether to postpone the decision to resume or hand off a shard, because another node is not ready.

        The other node merged this node's shard into its own shard `successor`, and then restarted. This node normally
        waits until the other node serves `successor` again or has handed it off.
        """
        local = self._member_list.local.incarnation.node
        is_mutual = destination.primary.node == local
        # To avoid a deadlock, do not wait if the other node is waiting for this node. That happens in two cases:
        # - This node is about to take over `successor`, because this node has a better replica.
        # - The two nodes took over each other's shards, and this node has the higher node id.
        return not (self._takeover.has_query_result(successor) or (is_mutual and local > successor.primary.node))

    def _wins_mutual_takeover(self, other: Incarnation) -> bool:
        """Return whether this node keeps its shard although `other` has taken the shard over.

        This is the case if the two nodes took over each other's shards, and this node has the higher node id.
        """
        local = self._member_list.local.incarnation
        moved = self._assignments.moves.destinations.items()
        took_over = any(
            source.primary.node == other.node and destination.primary.node == local.node
            for source, destination in moved
        )
        return took_over and local.node > other.node

    def _resume(self, log: ShardLog, query: RecoveryQuery, now_ms: int) -> None:
        """Serve a shard again, after the members' replies have shown that no other node has taken it over."""
        assigned_by_worker: dict[Incarnation, list[JobId]] = {}
        for record in log.shard.records.values():
            if record.worker is not None and record.worker != log.shard.primary:
                assigned_by_worker.setdefault(record.worker, []).append(record.job)
        self._forget_indexes(log.id)
        log.is_frozen = False
        if log.primary != self._member_list.local.incarnation:
            log.primary = self._member_list.local.incarnation
            log.term += log.name == "delayed"
        # This node was never declared dead. Keep the shard's id and replicas, unless a node that is now gone had taken
        # the shard over.
        else:
            self._handoffs.rename_if_moved(log)
        self._takeover.adopt_assignments(log, query, assigned_by_worker, now_ms)
        self._on_resumed(log, now_ms)

    def _handle_handoff_result(self, log: ShardLog, destination: ShardId | None, now_ms: int) -> None:
        if destination is None:  # the successor has departed or passed the shard on, so query again
            self._freeze_and_verify(log, now_ms)
        else:
            self._forget_indexes(log.id)

    def deadline_ms(self) -> int | None:
        """Return the next time at which this node repeats a query about one of its shards, or None."""
        return min(self._retry_at_ms.values(), default=None) if self._majority.has_lease else None
