"""Coordination of the failover protocols, which together give each shard exactly one primary.

- `recovery_query.py` asks all members which jobs of a shard they hold.
- `takeover.py` takes over the shard of a dead primary from a replica.
- `handoff.py` moves a shard from a live primary to a successor.
- `rejoin.py` checks whether a node that was away is still the primary of its shards.
- `owner.py` elects the leader (the *owner*) that manages the delayed queue.

This module sets the order in which the protocols run. It also handles the events that concern several of them: a member
departs, this node rejoins, or a shard moves.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..dispatch.assignments import Assignments
from ..dispatch.dispatcher import Dispatcher
from ..dispatch.dispositions import Dispositions
from ..jobs.lineage import log_id_of
from ..limits import Limits
from ..membership.majority import Majority
from ..membership.member_list import DepartedMember, Member, MemberList
from ..replication.backup import Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..replication.roles import Role
from ..schema.effects import Outbox
from ..schema.ids import NodeId
from ..schema.members import Incarnation, ShardId
from ..schema.messages import (
    ActiveAssignments,
    HandoffAccepted,
    HandoffChunk,
    HandoffRefused,
    OwnerAnnouncement,
    QueryAssignments,
    ReplicaPosition,
    ShardMoved,
)
from ..schema.timestamps import earliest
from .handoff import Handoffs
from .in_doubt import InDoubtJobs
from .owner import VERIFY_AFTER_PAUSE_MS, Ownership
from .reconcile import reassign_after_rejoin, requeue_jobs_of
from .recovery_query import RecoveryQueries
from .rejoin import Rejoin
from .takeover import Takeover


class Placement:
    """Runs the failover protocols of one node.

    Args:
        on_owner_changed: Called when this node or another member has become the leader that manages the delayed queue.
        on_handed_off: Called with each local shard that a successor has accepted.
        on_resumed: Called with a local shard when this node starts serving the shard again after an interruption.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        majority: Majority,
        replicas: Replicas,
        assignments: Assignments,
        replication: Replicator,
        dispatcher: Dispatcher,
        dispositions: Dispositions,
        limits: Limits,
        outbox: Outbox,
        on_owner_changed: Callable[[int], None],
        on_handed_off: Callable[[ShardLog, int], None],
        on_resumed: Callable[[ShardLog, int], None],
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._replicas = replicas
        self._assignments = assignments
        self._dispatcher = dispatcher
        self.ownership = Ownership(
            member_list, shards, majority, limits, outbox, assignments.moves.destinations, on_owner_changed
        )
        self._queries = RecoveryQueries(member_list, assignments, outbox)
        self.takeover = Takeover(
            *(member_list, shards, majority, replicas, assignments, self._queries, outbox),
            self.ownership.become_owner,
            dispositions.handle_reports,
        )
        self.handoffs = Handoffs(
            *(member_list, shards, assignments, replication, replicas, self.takeover, outbox),
            self._choose_target,
            self.ownership.prepare_shard,
            dispatcher.return_unsent,
            on_handed_off,
        )
        self.rejoin = Rejoin(
            *(
                member_list,
                shards,
                assignments,
                self._queries,
                replication,
                self.takeover,
                self.handoffs,
                majority,
                limits,
            ),
            outbox,
            dispatcher.return_unsent,
            on_resumed,
        )
        self._in_doubt = InDoubtJobs(member_list, shards)
        self.handlers: dict[type[Any], Callable[[Incarnation, Any, int], None]] = {
            ReplicaPosition: self.takeover.handle_replica_position,
            QueryAssignments: self._handle_recovery_query,
            ActiveAssignments: self._queries.handle_reply,
            ShardMoved: self._handle_shard_moved,
            OwnerAnnouncement: self.ownership.handle_announcement,
            HandoffChunk: self._handle_chunk,
            HandoffAccepted: self.handoffs.handle_accepted,
            HandoffRefused: self.handoffs.handle_refused,
        }

    # --- membership changes -------------------------------------------------------------------------------------------

    def handle_joined(self, now_ms: int) -> None:
        """Start the leader election after this node has joined the cluster."""
        self.ownership.process_pending(self.takeover, self.handoffs, self._replicas, now_ms)

    def handle_member_added(self, member: Member) -> None:
        """Inform a new member about the elected leader, and about the shards that have moved between nodes."""
        self.ownership.handle_member_added(member)
        self.handoffs.announce_imports(member.incarnation)

    def handle_member_removed(self, departed: DepartedMember, now_ms: int) -> None:
        """Requeue the jobs of a member that has died or left, and start to take over the member's shards.

        If the same process has already rejoined under a new incarnation, it keeps the jobs that it is running.
        """
        incarnation = departed.info.incarnation
        self.ownership.handle_member_removed(incarnation, now_ms)
        self.handoffs.handle_member_removed(incarnation, now_ms)
        current = self._member_list.current_incarnation(incarnation)
        self._assignments.forget_primary(incarnation, current)
        self._dispatcher.forget_member(incarnation)
        for log in self._shards:
            if log.role is not Role.SERVING:
                continue
            if current is None:
                requeue_jobs_of(log, incarnation, now_ms, final_state=self._member_list.final_state(incarnation))
            else:
                reassign_after_rejoin(log, incarnation, current)
        self.takeover.handle_member_removed(departed, now_ms)

    def reset_after_rejoin(self, previous: Incarnation, now_ms: int) -> None:
        """Reset the failover protocols after this node has rejoined under a new incarnation.

        The caller must then call `Rejoin.start_after_rejoin`.
        """
        self.takeover.finish_imports(now_ms)
        self._assignments.reset_after_rejoin(previous)
        self._dispatcher.reset_after_rejoin(previous)
        self.handoffs.reset_after_rejoin()
        self._queries.reset_after_rejoin()
        self.takeover.reset_after_rejoin()

    def handle_pause(self, paused_ms: int, now_ms: int) -> bool:
        """Adjust the failover protocols after this process was suspended or stalled for `paused_ms`.

        Returns:
            True if this node was the leader, and has started to check whether a backup has taken over the delayed
            queue.
        """
        self._queries.extend_after_pause(paused_ms, now_ms)
        log = self._shards.delayed
        if paused_ms < VERIFY_AFTER_PAUSE_MS or log is None or log.role is not Role.SERVING:
            return False
        self.rejoin.verify(log, now_ms)
        return True

    # --- shards -------------------------------------------------------------------------------------------------------

    def _handle_shard_moved(self, sender: Incarnation, message: ShardMoved, now_ms: int) -> None:
        if message.into == message.shard_id:
            self._assignments.unfence(message.shard_id, sender)
            return
        # Keep the replicas of this node's own earlier shards: its recovery queries will decide what happens to them.
        if message.shard_id.primary.node != self._member_list.local.incarnation.node and not message.more:
            self.takeover.drop(message.shard_id, now_ms)
        if self.handoffs.detect_duplicate(sender, message):
            return
        local_log = self._shards.get(message.shard_id)
        self._assignments.handle_shard_moved(message)
        if not message.more:
            self.ownership.handle_shard_moved(
                message.shard_id, self._assignments.moves.resolve(message.shard_id), now_ms
            )
        if local_log is not None and local_log.role is Role.SERVING:
            # Another node has taken over a shard that this node still serves. Either this node's event loop was
            # blocked, or the other node restarted and did not find this one. Hand off the local state, which may be
            # newer.
            self.handoffs.hand_off(local_log, message.into.primary, now_ms)

    def _handle_recovery_query(self, sender: Incarnation, message: QueryAssignments, now_ms: int) -> None:
        self._recall_move(sender, message)
        if self.rejoin.claim_shard(sender, message):
            self._assignments.answer_recovery_query(
                sender, message.ref, message.shard_id, message.shard_id, has_replica=True
            )
        else:
            self.takeover.handle_recovery_query(sender, message, now_ms)

    def _recall_move(self, sender: Incarnation, query: QueryAssignments) -> None:
        """If the shard in `query` was merged into a local shard, add that move to the table of shard moves."""
        # The table has only the moves that were announced while this node was running. But each shard records which
        # shards were merged into it, and that record is handed off with the shard. It still shows the move after every
        # node that saw the takeover has been replaced.
        shard_id, moves = query.shard_id, self._assignments.moves
        log = self._shards.own if shard_id.name == "own" else self._shards.delayed
        if log is None or log.id == shard_id or shard_id in moves.destinations:
            return
        index = log.shard.lineage.known.get(log_id_of(shard_id))
        # A backup drops its replica if the shard has moved, so it must take over if it has later entries.
        if index is None or (sender.node != shard_id.primary.node and query.next_index > index + 1):
            return
        is_recovered = log.primary.boot != self._member_list.local.incarnation.boot
        moves.record(shard_id, self.rejoin.next_shard_id(log.id) if is_recovered else log.id, is_partial=False)

    def _handle_chunk(self, sender: Incarnation, message: HandoffChunk, now_ms: int) -> None:
        if message.last_index:
            self.rejoin.returned_shards.handle_chunk(sender, message)
        else:
            self.handoffs.handle_chunk(sender, message, now_ms)

    def _choose_target(self, shard_id: ShardId, prepared: ShardLog | None) -> ShardLog | None:
        """Return the local shard that must receive the jobs of an incoming shard, or None to refuse the handoff.

        Args:
            prepared: A partly built shard for the delayed queue. It is used if this node is not the leader yet.
        """
        if shard_id.name == "own":
            return self._shards.own
        if self._shards.delayed is None and self.ownership.delayed_shard_id not in (None, shard_id):
            return None
        return self.ownership.become_owner(shard_id.term + 1, prepared)

    # --- time -----------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> None:
        """Advance all failover protocols. The caller must then call `Ownership.announce_if_new`."""
        self.ownership.process_pending(self.takeover, self.handoffs, self._replicas, now_ms)
        self.takeover.process_pending(now_ms)
        self.rejoin.process_pending(now_ms)
        self._queries.process_pending(now_ms)
        self.handoffs.process_pending(now_ms)
        self._in_doubt.process_pending(now_ms)

    def wait_edges(self) -> list[tuple[NodeId, NodeId]]:
        """Return a `(waiting node, awaited node)` pair for each shard whose failover waits for another node.

        A cycle in these pairs would be a deadlock.
        """
        local_node = self._member_list.local.incarnation.node
        outgoing = [(local_node, other) for other in self.rejoin.awaited_nodes()]
        return outgoing + [(other, local_node) for other in self.takeover.blocked_nodes()]

    @property
    def is_idle(self) -> bool:
        """Whether every shard has its primary, so that `process_pending` has nothing to do."""
        return (
            self.ownership.is_idle
            and self.takeover.is_idle
            and self.handoffs.is_idle
            and self._queries.is_idle
            and self._in_doubt.is_idle
            and not self._shards.has_role(Role.VERIFYING)
        )

    def deadline_ms(self) -> int | None:
        return earliest(
            self._queries.deadline_ms(),
            self.takeover.deadline_ms(),
            self.ownership.deadline_ms(),
            self.handoffs.deadline_ms(),
            self.rejoin.deadline_ms(),
            self._in_doubt.deadline_ms(),
        )
