"""The components of an engine, and the connections between them.

`Components` creates each component in dependency order. A component that needs a component which is created later gets
a callback instead. Changes that concern several components, such as the departure of a member, are distributed from
here.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from .api.admission import Admission
from .api.calls import Calls
from .api.exports import Exports
from .api.inspection import Inspection
from .api.queues import NamedQueues
from .api.tasks import TaskTables
from .api.transfers import Transfers
from .dispatch.assignments import Assignments
from .dispatch.calendar import NextCronTime
from .dispatch.dispatcher import Dispatcher
from .dispatch.dispositions import Dispositions
from .dispatch.eviction import Eviction
from .dispatch.expiry import Expiry
from .dispatch.fanout import FanOut
from .dispatch.flows import WorkflowRunner
from .dispatch.limit_pauses import LimitPauses
from .dispatch.results import ReportRouter
from .dispatch.scheduler import Scheduler
from .dispatch.start_gate import StartGate
from .dispatch.step_inputs import ValueCodec
from .dispatch.unique import KeyFunctions, UniqueUpkeep
from .dispatch.waiters import Waiters
from .draining import Draining
from .failover.awaited_journals import AwaitedJournals
from .failover.context import FailoverContext
from .failover.placement import Placement
from .jobs.permits import ReadParam
from .jobs.shard import Shard
from .journal.writer import JournalWriter
from .limits import Limits, Profile
from .membership.member_list import DepartedMember, Member, MemberList
from .membership.membership import Membership
from .membership.pauses import ParamsMatcher
from .recovery import Recovery
from .replication.backup import Replicas
from .replication.log import LocalShards, ShardLog
from .replication.primary import Replicator
from .replication.roles import Role
from .schema.effects import Outbox
from .schema.events import Rejoined
from .schema.exports import DecodePart
from .schema.members import Incarnation, MemberInfo
from .schema.schedule_records import ScheduleCodec


class Components:
    """All components of one engine. `Engine` describes the arguments."""

    def __init__(
        self,
        me: MemberInfo,
        limits: Limits,
        now_ms: int,
        rng: Random,
        *,
        profile: Profile,
        journal: bool,
        calendar: NextCronTime,
        matches: ParamsMatcher,
        read_param: ReadParam,
        keys: KeyFunctions,
        values: ValueCodec,
        schedules: ScheduleCodec,
        decode_part: DecodePart,
        pools: Sequence[str],
    ) -> None:
        self._limits = limits
        outbox = self.outbox = Outbox(limits.warm_up_count)
        member_list = self.member_list = MemberList(me, matches, pools)
        self.membership = Membership(
            member_list,
            profile,
            outbox,
            rng,
            now_ms,
            self._handle_joined,
            self._reset_after_rejoin,
            lambda now_ms: self.task_tables.refresh(now_ms),
            lambda: self.assignments.in_flight_count,
            limits,
        )
        majority = self.majority = self.membership.majority
        shards = self.shards = LocalShards(ShardLog(Shard("own", me.incarnation, 1, limits)))
        self.replication = Replicator(
            *(member_list, shards, majority, limits, outbox, self.membership.link.has_capacity),
            lambda: sum(map(len, placement.takeover.shards_without_primary())),
        )
        self.replicas = Replicas(shards, limits, outbox)
        self.unique = UniqueUpkeep(keys)
        self.admission = Admission(
            *(member_list, shards, member_list.specs, majority, limits, outbox),
            lambda: self.replicas.disk_is_full,
            self.replication.full_backup_name,
            lambda: placement.imports.shards(),
            self.unique,
            member_list.signatures,
        )
        self.starts = StartGate(outbox, self.replicas.is_acked)
        self.assignments = Assignments(member_list, majority, outbox, shards, self.replicas, self.starts)
        self.scheduler = Scheduler(
            shards,
            member_list.specs,
            outbox,
            self.assignments.last_occurrences,
            calendar,
            member_list.pauses.tasks,
            schedules,
        )
        self.dispatcher = Dispatcher(
            member_list, shards, majority, self.assignments, outbox, self.replication.flush, read_param
        )
        self.fanout = FanOut(member_list, shards)
        waiters = self.waiters = Waiters(member_list, shards, limits, outbox)
        self.inspection = Inspection(
            member_list,
            self.membership.reachability,
            shards,
            waiters.by_task,
            now_ms,
            lambda: placement.takeover.shards_without_primary(),
            values.search,
        )
        self.inspection.is_disk_full = lambda: self.replicas.disk_is_full
        self.inspection.waits = self.dispatcher.wait_times.by_task
        self.named_queues = NamedQueues(member_list, shards, self.assignments, self.admission, outbox)
        limit_pauses = LimitPauses(shards, member_list.pauses, outbox, read_param)
        self.dispositions = Dispositions(member_list, waiters, limit_pauses, outbox)
        placement = self.placement = Placement(
            FailoverContext(
                *(member_list, majority, self.membership.departures, shards, self.replicas, self.replication),
                *(self.assignments, self.assignments.moves, self.dispatcher, self.dispositions, limits, outbox),
            ),
            self._handle_owner_changed,
            self._handle_shard_moved,
            self._handle_shard_resumed,
            self.membership.send_task_table,
        )
        self.ownership = placement.ownership
        self.task_tables = TaskTables(
            member_list, shards, self.ownership, self.admission, self.scheduler, self.inspection, outbox
        )
        self.calls = Calls(
            member_list,
            shards,
            self.membership,
            self.ownership,
            self.replication,
            self.scheduler,
            self.admission,
            waiters,
            self.inspection,
            self.named_queues,
            limit_pauses,
            profile,
            limits,
            outbox,
            self.assignments.shard_of,
            lambda job: placement.is_moving(job) or self.transfers.has_just_moved(job),
            self._may_be_outdated,
            self.task_tables.refresh,
            self.starts.stop,
            Exports(member_list, shards, self._has_settled),
            decode_part,
            lambda: placement.imports.is_idle,
        )
        self.awaited_journals = AwaitedJournals(member_list)
        self.transfers: Transfers = Transfers(
            member_list, shards, self.ownership, self.awaited_journals, waiters, outbox, self.calls.reroute
        )
        self.flows = WorkflowRunner(
            *(member_list, shards, waiters, limits, values),
            self._has_complete_workflows,
            self.calls.jobs.cancel_now,
        )
        self.expiry = Expiry(shards)
        self.eviction = Eviction(shards, limits, outbox)
        self.reports = ReportRouter(
            member_list,
            shards,
            self.dispositions,
            self.dispatcher,
            waiters,
            self.fanout,
            self.scheduler,
            outbox,
            limits.backups,
        )
        self.journal = JournalWriter(
            member_list,
            shards,
            self.replicas,
            outbox,
            self.assignments.moves.sources_of,
            limits.journal_wait_ms,
            is_enabled=journal,
        )
        self.recovery = Recovery(
            member_list,
            shards,
            self.membership,
            self.replicas,
            self.assignments,
            placement,
            self.journal,
            self.calls.routing,
            limits,
            outbox,
        )
        self.draining = Draining(
            member_list,
            shards,
            self.membership,
            self.calls,
            self.assignments,
            self.dispatcher,
            self.replication,
            self.replicas,
            placement,
            self.journal,
            self.inspection,
            outbox,
        )

    def _has_settled(self) -> bool:
        """Return whether this node is a member on which no takeover, handoff or recovery is in progress."""
        is_member = self.membership.is_member and self.majority.has_lease and not self._may_be_outdated()
        placement = self.placement
        return is_member and self.recovery.is_idle and placement.takeover.is_idle and not placement.offers.pending

    def _has_complete_workflows(self) -> bool:
        """Return whether no takeover and no restore is adding jobs, so that no workflow lacks some of its steps."""
        delayed = self.shards.delayed
        is_restoring = (
            delayed is not None and delayed.shard.restores.indexed and delayed.shard.restores.committed_rows()
        )
        return self.placement.imports.is_idle and not is_restoring

    # --- membership changes -------------------------------------------------------------------------------------------

    def _may_be_outdated(self) -> bool:
        """Return whether this node is waiting to learn what its peers have done while it was stalled or alone."""
        isolation = self.placement.isolation
        return isolation.must_wait or (not isolation.is_idle and self.membership.is_unconfirmed)

    def _handle_joined(self, now_ms: int) -> None:
        """Resume the postponed work, now that this node has joined a cluster or has started a new cluster."""
        self.placement.elect_owner(now_ms)
        self.calls.resume_deferred(now_ms)

    def _reset_after_rejoin(self, old_incarnation: Incarnation, now_ms: int) -> None:
        """Reset the components after this node was declared dead and has rejoined under a new incarnation.

        Then ask the other members whether they have taken over this node's shards.
        """
        self.assignments.reset_after_rejoin(old_incarnation)
        self.calls.reset_after_rejoin(now_ms)
        for member in self.member_list.others:
            self.dispatcher.forget_member(member.incarnation)
            self.membership.send_task_table(member.incarnation)
        self.placement.handle_rejoined(old_incarnation, now_ms)
        self.outbox.emit(Rejoined(self.member_list.local.info.incarnation))

    def apply_member_changes(self, now_ms: int) -> None:
        """Notify the components of the members that have joined or left since the last call."""
        member_list = self.member_list
        while member_list.new_arrivals or member_list.new_departures:
            arrived, member_list.new_arrivals = member_list.new_arrivals, []
            departed, member_list.new_departures = member_list.new_departures, []
            for member in arrived:
                self._handle_member_added(member, now_ms)
                self.calls.routing.handle_member_added(now_ms)
            for departure in departed:
                self._handle_member_removed(departure, now_ms)

    def _handle_member_added(self, member: Member, now_ms: int) -> None:
        if member.incarnation in self.member_list:
            if not self.member_list.is_large:
                self.membership.send_task_table(member.incarnation)
            self.placement.handle_member_added(member, now_ms)
            if self.draining.is_active or self.draining.is_recovery_node:
                self.draining.announce_leaving(member)

    def _handle_member_removed(self, departure: DepartedMember, now_ms: int) -> None:
        incarnation = departure.info.incarnation
        self.placement.handle_member_removed(departure, now_ms)
        self.calls.handle_member_removed(incarnation, now_ms)
        self.task_tables.refresh(now_ms)

    # --- changes of primary -------------------------------------------------------------------------------------------

    def _handle_owner_changed(self, now_ms: int) -> None:
        if self.ownership.is_local and self.ownership.owner == self.member_list.local.info.incarnation:
            self.scheduler.handle_tasks_changed({}, now_ms)
        self.calls.routing.resend_to_new_owner(now_ms)

    def _handle_shard_moved(self, log: ShardLog, now_ms: int) -> None:
        """Clean up after a local shard has moved to another primary.

        Calls that were waiting for the shard's jobs are forwarded to the new primary.
        """
        self.recovery.handle_shard_moved(log)
        waiters = self.waiters.take_waiters(log)
        if log.name == "own":
            self.admission.handle_shard_moved(log.shard, now_ms)
            term = log.term + 1 if log.primary == self.member_list.local.info.incarnation else 1
            self.shards.activate(
                ShardLog(Shard("own", self.member_list.local.info.incarnation, log.shard.epoch, self._limits), term)
            )
        else:
            self.shards.drop_delayed()
            self.ownership.relinquish(now_ms)
        log.release_all()
        for caller, job, cancel in waiters:
            self.calls.reroute(caller, job, cancel, now_ms)
        if self.shards.own.role is Role.SERVING:
            self.calls.resume_deferred(now_ms)

    def _handle_shard_resumed(self, log: ShardLog, now_ms: int) -> None:
        self.fanout.handle_shard_resumed(log, now_ms)
        if log.name == "delayed":
            self.ownership.resume(now_ms)
        else:
            self.calls.resume_deferred(now_ms)
