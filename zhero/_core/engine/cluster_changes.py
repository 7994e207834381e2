"""The changes that concern several components of an engine, such as the departure of a member."""

from collections.abc import Callable

from zhero._model.schema.events import Rejoined
from zhero._model.schema.members import Incarnation

from ..membership.member_list import DepartedMember, Member
from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.lineage import log_id_of
from ..shard.shard import Shard
from .components import ClusterListener, Components


class ClusterChanges:
    """Passes each change of the members, the owner or a shard's primary to the components that it concerns.

    The components report these changes to this object, and it calls them in turn. One of the two must therefore create
    the other.

    Args:
        create_components: Creates the components, which report their changes to the given listener.
    """

    def __init__(self, create_components: Callable[[ClusterListener], Components]) -> None:
        self.parts = create_components(self)

    # --- membership changes -------------------------------------------------------------------------------------------

    def handle_joined(self, now_ms: int) -> None:
        """Resume the postponed work, now that this node has joined a cluster or has started a new cluster."""
        self.parts.placement.elect_owner(now_ms)
        self.parts.calls.resume_deferred(now_ms)

    def handle_rejoined(self, old_incarnation: Incarnation, now_ms: int) -> None:
        """Reset the components after this node was declared dead and has rejoined under a new incarnation.

        Then ask the other members whether they have taken over this node's shards.
        """
        self.parts.worker.primary_changes.reset_after_rejoin(old_incarnation)
        self.parts.calls.reset_after_rejoin(now_ms)
        for member in self.parts.members.others:
            self.parts.workers.forget_member(member.incarnation)
            self.parts.membership.send_task_table(member.incarnation)
        self.parts.placement.handle_rejoined(now_ms)
        self.parts.effects.emit(Rejoined(self.parts.members.local.incarnation))

    def handle_tasks_changed(self, now_ms: int) -> None:
        self.parts.task_tables.refresh(now_ms)

    def apply_member_changes(self, now_ms: int) -> None:
        """Notify the components of the members that have joined or left since the last call."""
        member_list = self.parts.members
        while member_list.new_arrivals or member_list.new_departures:
            arrived, member_list.new_arrivals = member_list.new_arrivals, []
            departed, member_list.new_departures = member_list.new_departures, []
            for member in arrived:
                self._handle_member_added(member, now_ms)
                self.parts.absence.handle_member_added(now_ms)
            for departure in departed:
                self._handle_member_removed(departure, now_ms)

    def _handle_member_added(self, member: Member, now_ms: int) -> None:
        if member.incarnation in self.parts.members:
            self.parts.membership.silent_seeds.review()
            if not self.parts.members.is_large:
                self.parts.membership.override_sync.introduce(member)
                self.parts.membership.send_task_table(member.incarnation)
            self.parts.overrides.supply_members([member])
            self.parts.placement.handle_member_added(member, now_ms)
            if self.parts.draining.is_active or self.parts.members.local.info.is_recovery_node:
                self.parts.draining.announce_leaving(member)

    def _handle_member_removed(self, departure: DepartedMember, now_ms: int) -> None:
        incarnation = departure.info.incarnation
        self.parts.placement.handle_member_removed(departure, now_ms)
        self.parts.calls.handle_member_removed(incarnation, now_ms)
        self.parts.membership.override_sync.forget_member(incarnation)
        self.parts.task_tables.refresh(now_ms)

    # --- changes of primary -------------------------------------------------------------------------------------------

    def handle_owner_changed(self, now_ms: int) -> None:
        if self.parts.ownership.is_local and self.parts.ownership.owner == self.parts.members.local.incarnation:
            self.parts.scheduler.handle_tasks_changed({}, now_ms)
        self.parts.routing.resend_to_new_owner(now_ms)

    def handle_shard_moved(self, log: ShardLog, now_ms: int) -> None:
        """Clean up after a local shard has moved to another primary.

        Calls that were waiting for the shard's jobs are forwarded to the new primary.
        """
        waiters = self.parts.waiters.take_waiters(log)
        absorbed = [log_id for log_id in log.shard.lineage.known if log_id != log_id_of(log.id)]
        destination = log_id_of(self.parts.moves.resolve(log.id))
        self.parts.shards.handed_off.record(absorbed, destination, log.shard.lineage.forgotten)
        if log.name == "own":
            self.parts.admission.handle_shard_moved(log.shard, now_ms)
            local = self.parts.members.local.incarnation
            term = log.term + 1 if log.primary == local else 1
            shard = Shard("own", local, log.shard.epoch, self.parts.limits, self.parts.codec.external_ids)
            self.parts.shards.activate(ShardLog(shard, term))
        else:
            self.parts.shards.drop_delayed()
            self.parts.ownership.relinquish(now_ms)
        log.release_all()
        self.parts.watches.handle_shard_moved()
        for caller, job, cancel in waiters:
            self.parts.calls.reroute(caller, job, cancel, now_ms)
        if self.parts.shards.own.role is Role.SERVING:
            self.parts.calls.resume_deferred(now_ms)

    def handle_shard_resumed(self, log: ShardLog, now_ms: int) -> None:
        self.parts.fanout.handle_shard_resumed(log, now_ms)
        if log.name == "delayed":
            self.parts.ownership.resume(now_ms)
        else:
            self.parts.calls.resume_deferred(now_ms)
