"""The components of an engine, and the changes that concern several of them, such as the departure of a member."""

from __future__ import annotations

from collections.abc import Callable

from .api.admission import Admission
from .api.calls import Calls
from .api.context import ClusterListener, Context
from .api.exports import Exports
from .api.inspection import Inspection, NamedQueues
from .api.tasks import TaskTables
from .draining import Draining
from .jobs.lineage import log_id_of
from .jobs.shard import Shard
from .membership.member_list import DepartedMember, Member
from .recovery import Recovery
from .replication.log import ShardLog
from .replication.roles import Role
from .schema.events import Rejoined
from .schema.members import Incarnation


class Components:
    """All components of one engine: the lower layers in `context`, and the components that build on them."""

    def __init__(self, create_context: Callable[[ClusterListener], Context], now_ms: int) -> None:
        context = self.context = create_context(self)
        self.admission = Admission(context)
        self.named_queues = NamedQueues(context, self.admission)
        self.inspection = Inspection(context, self.named_queues, now_ms)
        self.task_tables = TaskTables(context, self.admission, self.inspection)
        exports = Exports(context, lambda: not self.recovery.is_idle)
        self.calls = Calls(context, self.admission, self.inspection, self.task_tables, exports)
        self.recovery = Recovery(context, self.calls.routing.absence, self.calls.intake)
        self.draining = Draining(context, self.calls, self.inspection)

    def set_capacity(self, count: int, ahead: int, waiting: int, pool: str) -> None:
        """Apply `Engine.set_capacity`."""
        self.draining.has_waiting_jobs = waiting > 0
        local = self.context.members.local
        had_workers, slot_pool = local.has_workers, local.pools[pool]
        local.slots += count - ahead - slot_pool.slots
        slot_pool.slots = count - ahead
        # No prefetching in majority mode: a prefetched job could start after the quorum lease has expired.
        slot_pool.capacity = slot_pool.slots if self.context.majority.is_enabled else count
        self.named_queues.handle_local_slots()
        if local.has_workers != had_workers:
            self.context.members.clear_matches()
            self.context.effects.pending_work.cluster = True

    def handle_clock_change(self, offset_ms: int, now_ms: int) -> None:
        self.context.members.pauses.wall_clock_offset_ms = offset_ms
        self.context.scheduler.handle_clock_change(offset_ms, now_ms)

    # --- membership changes -------------------------------------------------------------------------------------------

    def handle_joined(self, now_ms: int) -> None:
        """Resume the postponed work, now that this node has joined a cluster or has started a new cluster."""
        self.context.placement.elect_owner(now_ms)
        self.calls.resume_deferred(now_ms)

    def handle_rejoined(self, old_incarnation: Incarnation, now_ms: int) -> None:
        """Reset the components after this node was declared dead and has rejoined under a new incarnation.

        Then ask the other members whether they have taken over this node's shards.
        """
        self.context.worker.primary_changes.reset_after_rejoin(old_incarnation)
        self.calls.reset_after_rejoin(now_ms)
        for member in self.context.members.others:
            self.context.dispatcher.forget_member(member.incarnation)
            self.context.membership.send_task_table(member.incarnation)
        self.context.placement.handle_rejoined(now_ms)
        self.context.effects.emit(Rejoined(self.context.members.local.incarnation))

    def handle_tasks_changed(self, now_ms: int) -> None:
        self.task_tables.refresh(now_ms)

    def apply_member_changes(self, now_ms: int) -> None:
        """Notify the components of the members that have joined or left since the last call."""
        member_list = self.context.members
        while member_list.new_arrivals or member_list.new_departures:
            arrived, member_list.new_arrivals = member_list.new_arrivals, []
            departed, member_list.new_departures = member_list.new_departures, []
            for member in arrived:
                self._handle_member_added(member, now_ms)
                self.calls.routing.absence.handle_member_added(now_ms)
            for departure in departed:
                self._handle_member_removed(departure, now_ms)

    def _handle_member_added(self, member: Member, now_ms: int) -> None:
        if member.incarnation in self.context.members:
            if not self.context.members.is_large:
                self.context.membership.send_task_table(member.incarnation)
            self.context.placement.handle_member_added(member, now_ms)
            if self.draining.is_active or self.context.members.local.info.is_recovery_node:
                self.draining.announce_leaving(member)

    def _handle_member_removed(self, departure: DepartedMember, now_ms: int) -> None:
        incarnation = departure.info.incarnation
        self.context.placement.handle_member_removed(departure, now_ms)
        self.calls.handle_member_removed(incarnation, now_ms)
        self.task_tables.refresh(now_ms)

    # --- changes of primary -------------------------------------------------------------------------------------------

    def handle_owner_changed(self, now_ms: int) -> None:
        if self.context.ownership.is_local and self.context.ownership.owner == self.context.members.local.incarnation:
            self.context.scheduler.handle_tasks_changed({}, now_ms)
        self.calls.routing.resend_to_new_owner(now_ms)

    def handle_shard_moved(self, log: ShardLog, now_ms: int) -> None:
        """Clean up after a local shard has moved to another primary.

        Calls that were waiting for the shard's jobs are forwarded to the new primary.
        """
        waiters = self.context.waiters.take_waiters(log)
        absorbed = [log_id for log_id in log.shard.lineage.known if log_id != log_id_of(log.id)]
        destination = log_id_of(self.context.moves.resolve(log.id))
        self.context.shards.handed_off.record(absorbed, destination, log.shard.lineage.forgotten)
        if log.name == "own":
            self.admission.handle_shard_moved(log.shard, now_ms)
            local = self.context.members.local.incarnation
            term = log.term + 1 if log.primary == local else 1
            self.context.shards.activate(ShardLog(Shard("own", local, log.shard.epoch, self.context.limits), term))
        else:
            self.context.shards.drop_delayed()
            self.context.ownership.relinquish(now_ms)
        log.release_all()
        for caller, job, cancel in waiters:
            self.calls.reroute(caller, job, cancel, now_ms)
        if self.context.shards.own.role is Role.SERVING:
            self.calls.resume_deferred(now_ms)

    def handle_shard_resumed(self, log: ShardLog, now_ms: int) -> None:
        self.context.fanout.handle_shard_resumed(log, now_ms)
        if log.name == "delayed":
            self.context.ownership.resume(now_ms)
        else:
            self.calls.resume_deferred(now_ms)
