"""Coordination of the failover protocols, which together give each shard exactly one primary.

This module sets the order in which the protocols run. It also handles the events that concern several of them: a member
joins or departs, this node rejoins or stalls, or a shard moves.
"""

from collections.abc import Callable
from typing import Any

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, MemberState, ShardId
from zhero._model.schema.messages import (
    ActiveAssignments,
    HandoffAccepted,
    HandoffChunk,
    HandoffRefused,
    KnownLogs,
    OwnerAnnouncement,
    QueryAssignments,
    ReplicaPosition,
    RequestHandoff,
    ShardMoved,
)
from zhero._model.schema.timestamps import earliest

from ..membership.member_list import DepartedMember, Member
from ..membership.shutdown import Stage
from ..replication.log import ShardLog
from ..replication.roles import BackupRole, Role
from .context import FailoverContext
from .duplicates import Duplicates
from .durable_owner import DurableOwner
from .fencing import Fencing
from .gate import Gate
from .handoff import Handoffs
from .hold_rules import record_own_answer
from .join import FrozenReplicas
from .loss_detection import LossDetection
from .offers import Offers
from .owner import SUPERSEDE_AFTER_MS, VERIFY_AFTER_PAUSE_MS, Ownership
from .query_replies import QueryResponder
from .recovery_query import RecoveryQueries
from .rejoin import Rejoin
from .replica_import import ReplicaImports
from .stall import Stall
from .takeover import Takeover
from .workers import adopt_late_reply, release_worker

ANNOUNCED_MAX_COUNT = 100
"""The maximum number of recent moves of each kind of shard that this node announces to a new member."""


class Placement:
    """The component that runs the failover protocols of one node.

    Args:
        on_owner_changed: Called when this node or another member has become the owner.
        on_handed_off: Called with each local shard that a successor has accepted.
        on_resumed: Called with a local shard when this node starts serving the shard again after an interruption.
        send_losses: Sends the list of recent losses to a member.

    Attributes:
        skips_graceful_leavers: Whether this node is leaving, and its journal keeps the replicas of members that left.
    """

    def __init__(
        self,
        context: FailoverContext,
        on_owner_changed: Callable[[int], None],
        on_handed_off: Callable[[ShardLog, int], None],
        on_resumed: Callable[[ShardLog, int], None],
        send_losses: Callable[[Incarnation], None],
    ) -> None:
        self._context = context
        self._members = context.members
        self._shards = context.shards
        self._moves = context.moves
        self.skips_graceful_leavers = False
        self.fencing = Fencing(context)
        self.ownership = Ownership(context, on_owner_changed)
        queries = self._queries = RecoveryQueries(context)
        imports = self.imports = ReplicaImports(context, self.ownership)
        self.takeover = Takeover(context, queries, imports)
        self.handoffs = Handoffs(context, imports, on_handed_off)
        self.offers = Offers(context, queries, self.takeover, imports, self.handoffs, self.ownership)
        self._duplicates = Duplicates(context, self.handoffs)
        self.gate = Gate(context, queries, self._duplicates)
        self.stall = Stall(context, queries)
        self.rejoin = Rejoin(context, queries, imports, self.handoffs, self.ownership, self.gate, on_resumed)
        self.responder = QueryResponder(context, self.takeover, imports, self.rejoin, self.gate, self.stall)
        self._frozen = FrozenReplicas(context, queries, self.takeover, imports)
        self._durable_owner = DurableOwner(context, self.handoffs, self.ownership)
        self.loss_detection = LossDetection(context, queries, self.takeover, send_losses)
        self.handlers: dict[type[Any], Callable[[Incarnation, Any, int], None]] = {
            ReplicaPosition: self.takeover.handle_replica_position,
            QueryAssignments: self._handle_query,
            ActiveAssignments: self._handle_query_reply,
            ShardMoved: self._handle_shard_moved,
            KnownLogs: self._duplicates.handle_known_logs,
            OwnerAnnouncement: self.ownership.handle_announcement,
            HandoffChunk: self.offers.handle_chunk,
            HandoffAccepted: self.handoffs.handle_accepted,
            HandoffRefused: self.handoffs.handle_refused,
            RequestHandoff: self._handle_handoff_request,
        }

    def is_moving(self, job: JobId) -> bool:
        """Return whether the job is in a shard that is between two primaries. A request for it must then be retried."""
        return (
            any(job in log.shard for log in self._shards if log.role is not Role.SERVING)
            or any(offer.contains_job(job) for offer in self.offers.pending.values())
            or self.takeover.contains_job(job)
            or any(job in shard for shard in self.imports.shards())
        )

    # --- membership changes -------------------------------------------------------------------------------------------

    def handle_member_added(self, member: Member, now_ms: int) -> None:
        """Inform a new member about the owner, and about the recent moves of shards to and from this node."""
        self.ownership.announce(member)
        self.gate.handle_member_added(member.incarnation)
        self.responder.announce_final_report(member.incarnation)
        # After a restart or a network partition, the member might still regard a former primary as current.
        local, moves = self._members.local.incarnation, self._moves
        for name in ("own", "delayed"):
            log = self._shards.of_kind(name)
            served_id = log.id if log is not None and log.role is Role.SERVING else None
            sources = [
                source
                for source in moves.destinations
                if source.name == name
                and source not in moves.partial
                and (moves.resolve(source) == served_id or (name == "own" and source.primary.node == local.node))
            ]
            for source in sources[-ANNOUNCED_MAX_COUNT:]:
                self._context.effects.send_reliable(member.incarnation, ShardMoved(source, moves.resolve(source)))

    def handle_member_removed(self, departed: DepartedMember, now_ms: int) -> None:
        """Requeue the jobs of a member that has died or left, and start to take over the member's shards."""
        context, incarnation = self._context, departed.info.incarnation
        self.loss_detection.handle_member_removed(departed, self.ownership.delayed_shard_id, now_ms)
        self.ownership.handle_member_removed(incarnation, now_ms)
        self.handoffs.handle_member_removed(incarnation, now_ms)
        self.offers.handle_member_removed(incarnation)
        self.imports.handle_member_removed(incarnation, now_ms)
        record_own_answer(context, departed)
        self.gate.handle_change()
        self.gate.absent |= {incarnation.node} & self.stall.former_peers
        context.primary_changes.forget_primary(incarnation, self._members.current_incarnation(incarnation))
        context.workers.forget_member(incarnation)
        for log in self._shards:
            if log.role is Role.SERVING:
                release_worker(context, log, incarnation, now_ms)
        for shard_id in context.replicas.shards_of(incarnation):
            if not self._stays_in_journal(shard_id):  # Even a leaving node takes over: it may have the only replica.
                self.takeover.start(shard_id, now_ms)
        # Only one of the two journals may continue alone, or both would run the same jobs. This includes the takeovers
        # in progress, because the primary may have known before this node that their last worker was gone.
        are_all_leaving = all(member.is_leaving for member in self._members.peers)
        for shard_id, replica in context.replicas:
            if (shard_id.primary == incarnation or are_all_leaving) and self._stays_in_journal(shard_id):
                replica.is_outdated |= self._members.departed[shard_id.primary].info.durable_disk

    def _stays_in_journal(self, shard_id: ShardId) -> bool:
        """Return whether this node is leaving, and a primary has left with all the results of its shard."""
        replica, departed = self._context.replicas.get(shard_id), self._members.departed.get(shard_id.primary)
        workers = () if replica is None else replica.shard.jobs.assigned_counts
        has_left = departed is not None and departed.state is MemberState.LEFT
        return self.skips_graceful_leavers and has_left and not any(worker in self._members for worker in workers)

    def handle_rejoined(self, now_ms: int) -> None:
        """Start all failovers again after this node has rejoined, because the messages in transit are lost."""
        self.imports.finish(now_ms)
        self._queries.cancel_all()
        self.gate.restart_rounds()
        self.stall.restart_survey()
        self.offers.pending.clear()
        self.responder.deferred.clear()
        self.takeover.restart_all(now_ms)
        self.rejoin.start_after_rejoin(now_ms)

    def handle_leaving(self, now_ms: int) -> None:
        """Complete the moves that are in progress, and mark the copies whose shards continue without this node."""
        self.imports.finish(now_ms)
        self.handoffs.flush()
        for log in self._shards:
            log.is_outdated |= self.would_continue_elsewhere(log)
        for shard_id, replica in self._context.replicas:
            # The last node that has a shard never marks it, so some journal can always end the hold.
            holders = {shard_id.primary, (self._moves.successor_of(shard_id) or shard_id).primary}
            if replica.is_orphaned:  # The other backups can complete the takeover, and the workers have newer results.
                holders |= {*replica.backups, *replica.shard.jobs.assigned_counts} - {self._members.local.incarnation}
                holders |= self._queries.unanswered(shard_id)  # The primary may have offered them the shard.
            is_continued = any(holder in self._members for holder in holders)
            replica.is_outdated = is_continued or self._context.is_outdated(shard_id, replica)

    def would_continue_elsewhere(self, log: ShardLog) -> bool:
        """Return whether a member would continue a local shard if this node left now."""
        if log.shard.is_blank:
            return False
        if log.role is Role.HANDING_OFF or self.offers.owes_confirmation(log):
            return True  # Until a handoff is confirmed, both sides may keep the shard, even if both are leaving.
        if log.is_gated and self._members.peers:
            return True  # A member may have another copy, and continue that.
        local = self._members.local.incarnation
        if any(worker != local and worker in self._members for worker in log.shard.jobs.assigned_counts):
            return True  # The results go to a backup that takes over, or else into the worker's journal.
        return any(item is not None and not item.is_leaving for item in map(self._members.get, log.backups))

    def handle_pause(self, paused_ms: int, now_ms: int) -> bool:
        """Adjust the protocols after this process was stalled. Return whether it must verify that it is the owner."""
        self._queries.extend_after_pause(paused_ms, now_ms)
        self.offers.handle_pause()
        if paused_ms >= VERIFY_AFTER_PAUSE_MS:
            self.gate.handle_change()
            self.stall.await_peers(now_ms)
        log = self._shards.delayed
        if paused_ms < VERIFY_AFTER_PAUSE_MS or log is None or log.role not in (Role.SERVING, Role.VERIFYING):
            return False
        self.rejoin.verify(log, now_ms)  # The replies to an earlier query are outdated too.
        return True

    # --- messages -----------------------------------------------------------------------------------------------------

    def _handle_shard_moved(self, sender: Incarnation, message: ShardMoved, now_ms: int) -> None:
        shard_id, moves = message.shard_id, self._moves
        if message.into == shard_id:
            self._context.primary_changes.unfence(shard_id, sender)
            self.responder.deferred.pop((sender, shard_id), None)  # The sender has cancelled its takeover.
            return
        self.gate.handle_change()
        if not message.more:
            self.takeover.handle_shard_moved(shard_id, message.into, now_ms)
        current, own = moves.resolve(shard_id), self._shards.own
        if current != shard_id and current == own.id != moves.resolve(message.into):
            return  # Both nodes have merged the shard. `duplicates.py` resolves that.
        served = self._shards.get_active(shard_id)
        self._context.primary_changes.handle_shard_moved(message)
        if not message.more:
            self.ownership.handle_shard_moved(shard_id, moves.resolve(shard_id), now_ms)
        if served is not None:  # Step down. The local copy may be newer, so the new primary merges it.
            served.close_gate()
            self.handoffs.hand_off(served, message.into.primary, now_ms)

    def _handle_query(self, sender: Incarnation, message: QueryAssignments, now_ms: int) -> None:
        # The sender concludes from the reply that it has received everything that this node has sent about the shard.
        self.handoffs.flush(message.shard_id)
        self.responder.handle_query(sender, message, now_ms)

    def _handle_query_reply(self, sender: Incarnation, message: ActiveAssignments, now_ms: int) -> None:
        if message.final_report is not None:
            self._context.departures.handle_restored(sender, message.final_report, now_ms)
        timed_out = self._queries.handle_reply(sender, message)
        if timed_out is not None:
            self.imports.finish(now_ms, timed_out.shard_id)
            adopt_late_reply(self._context, timed_out, sender, now_ms)

    def _handle_handoff_request(self, sender: Incarnation, message: RequestHandoff, now_ms: int) -> None:
        self._durable_owner.handle_request(sender, message, now_ms, is_settled=self._is_settled)

    # --- pending work -------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> None:
        """Advance all failover protocols. The caller must then call `Ownership.announce_if_new`."""
        if self._members.shutdown.stage is not Stage.LEFT:
            self.elect_owner(now_ms)
            self.imports.process_pending(now_ms)
            self.handoffs.process_pending(now_ms)
            self.responder.process_pending(now_ms)
            self.takeover.process_pending(now_ms)
            self.rejoin.process_pending(now_ms)
            self.loss_detection.process_pending(now_ms)
            self._queries.process_pending(now_ms)
            self._yield_to_owner(now_ms)  # A takeover may have given this node a second delayed shard.
        self.offers.process_pending(now_ms)
        self._duplicates.process_pending(now_ms)
        if self._members.shutdown.stage is not Stage.LEFT:
            # These ask about the results of the steps above. A node that is alone has its answers at once.
            self._frozen.process_pending(now_ms)
            self.gate.process_pending(now_ms)
            self.stall.process_pending(now_ms)
            self._queries.process_pending(now_ms)
        self._durable_owner.process_pending(now_ms, is_settled=self._is_settled)

    def elect_owner(self, now_ms: int) -> None:
        """Hand the delayed shard off to a better owner, or take it over from a blocked one, or create it."""
        if not self._members.local.join_number:
            return
        is_frozen = any(shard_id.name == "delayed" for shard_id, _ in self._context.replicas.frozen())
        self.ownership.process_pending(now_ms, has_replica=is_frozen or self.takeover.is_pending("delayed"))
        self._yield_to_owner(now_ms)
        current = self.ownership.delayed_shard_id
        owner = None if current is None else self._members.get(current.primary)
        if current is None or owner is None or self._shards.delayed is not None:
            return
        if owner.is_lagging and owner.loop_lag_ms >= SUPERSEDE_AFTER_MS and not self.takeover.is_pending("delayed"):
            replica = self._context.replicas.get(current)
            backups = [] if replica is None or replica.role is BackupRole.OFFERED else replica.backups
            responsive = [item for item in map(self._members.get, backups) if item is not None and not item.is_lagging]
            if responsive and responsive[0] is self._members.local:
                self.takeover.start(current, now_ms)

    def _yield_to_owner(self, now_ms: int) -> None:
        log, owner = self._shards.delayed, self.ownership.rival
        if log is not None and log.role is Role.SERVING and owner is not None:
            self.handoffs.hand_off(log, owner, now_ms)

    @property
    def is_idle(self) -> bool:
        """Whether every shard has its primary, so that `process_pending` has nothing to do."""
        return (
            self._is_settled
            and not self._context.replicas.frozen()
            and self.loss_detection.is_idle
            and self._durable_owner.is_idle
        )

    @property
    def _is_settled(self) -> bool:
        """Whether no shard is between two primaries."""
        return (
            self.ownership.is_idle
            and self._shards.own.role is Role.SERVING
            and self.takeover.is_idle
            and self.gate.is_idle
            and self.stall.is_idle
            and self._queries.is_idle
            and not (self.offers.pending or self.responder.deferred)
        )

    def deadline_ms(self) -> int | None:
        if self._members.shutdown.stage is Stage.LEFT:
            return None
        return earliest(
            self._queries.deadline_ms(),
            self.takeover.deadline_ms(),
            self.imports.deadline_ms(),
            self.handoffs.deadline_ms(),
            self.ownership.deadline_ms(),
            self.offers.check_at_ms,
            self.gate.deadline_ms(),
            self.stall.waits_until_ms,
            self._frozen.deadline_ms(),
            self.loss_detection.deadline_ms(),
            self._durable_owner.deadline_ms(),
        )
