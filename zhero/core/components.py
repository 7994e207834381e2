"""The components of an engine, and the connections between them.

`Components` creates each component in dependency order. A component that needs a later one gets a callback. Changes
that concern several components, such as the departure of a member, are distributed from here.
"""

from __future__ import annotations

from random import Random

from .api.admission import Admission
from .api.calls import Calls
from .api.inspection import Inspection
from .api.tasks import TaskTables
from .api.unique import KeyOf
from .dispatch.calendar import Following
from .dispatch.dispatcher import Dispatcher
from .dispatch.fanout import FanOut
from .dispatch.flows import Flows, Values
from .dispatch.loans import Loans
from .dispatch.results import Results
from .dispatch.scheduler import Schedule
from .dispatch.starts import Starts
from .dispatch.verdicts import Verdicts
from .dispatch.waiters import Waiters
from .draining import Draining
from .failover.placement import Placement
from .jobs.limited import ReadParam
from .jobs.shard import Shard
from .journal.writer import JournalWriter
from .limits import Limits, Profile
from .membership.membership import Membership
from .membership.pauses import Matches
from .membership.roster import Gone, Roster, Row
from .recovery import Recovery
from .replication.backup import Replicas
from .replication.home import Replication
from .replication.log import ShardLog, Shards
from .schema.effects import Outbox
from .schema.facts import Rejoined
from .schema.values import Incarnation, MemberInfo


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
        calendar: Following,
        matches: Matches,
        read_param: ReadParam,
        key_of: KeyOf,
        values: Values,
    ) -> None:
        self._limits = limits
        outbox = self.outbox = Outbox()
        roster = self.roster = Roster(me, matches)
        self.membership = Membership(
            roster,
            profile,
            outbox,
            rng,
            now_ms,
            self._on_joined,
            self._on_reborn,
            lambda now_ms: self.task_tables.on_changed(now_ms),
            lambda: self.loans.held_count,
            limits,
        )
        majority = self.majority = self.membership.majority
        shards = self.shards = Shards(ShardLog(Shard("own", me.incarnation, 1, limits)))
        self.replication = Replication(
            *(roster, shards, majority, limits, outbox, self.membership.link.has_room),
            lambda: homes.takeover.lacking(),
        )
        self.replicas = Replicas(shards, limits, outbox)
        self.admission = Admission(
            *(me.name, shards, roster.specs, majority, limits, outbox),
            lambda: self.replicas.disk_is_full,
            self.replication.full_backup,
            lambda: homes.takeover.coming(),
            key_of,
            self.replication.knows_all,
            roster.signatures,
        )
        self.starts = Starts(outbox, self.replicas.receipt_reaches)
        self.loans = Loans(roster, majority, outbox, shards, self.starts)
        self.schedule = Schedule(shards, roster.specs, outbox, self.loans.rounds, calendar, roster.pauses.tasks)
        self.dispatcher = Dispatcher(roster, shards, majority, self.loans, outbox, self.replication.flush, read_param)
        self.fanout = FanOut(roster, shards)
        waiters = self.waiters = Waiters(roster, shards, limits, outbox)
        self.inspection = Inspection(roster, shards, waiters.by_task, now_ms, lambda: homes.takeover.homeless())
        self.inspection.waits = self.dispatcher.wait_times.by_task
        self.verdicts = Verdicts(roster, waiters, outbox)
        homes = self.placement = Placement(
            roster,
            shards,
            majority,
            self.replicas,
            self.loans,
            self.replication,
            self.dispatcher,
            self.verdicts,
            limits,
            outbox,
            self._on_owner_changed,
            self._on_given,
            self._on_resumed,
        )
        self.ownership = homes.ownership
        self.task_tables = TaskTables(
            roster, shards, self.ownership, self.admission, self.schedule, self.inspection, outbox
        )
        self.calls = Calls(
            roster,
            shards,
            self.membership,
            self.ownership,
            self.replication,
            self.schedule,
            self.admission,
            waiters,
            self.inspection,
            profile,
            limits,
            outbox,
            homes.transfer.knows,
            self.task_tables.on_changed,
            self.starts.stop,
        )
        self.flows = Flows(
            *(roster, shards, waiters, limits, values),
            lambda: not homes.takeover.coming(),
            self.calls.jobs.cancel_now,
        )
        self.reports = Results(
            roster,
            shards,
            self.verdicts,
            self.dispatcher,
            waiters,
            self.fanout,
            self.schedule,
            outbox,
            limits.backups,
        )
        self.journal = JournalWriter(
            roster, shards, self.replicas, outbox, self.loans.moves.parts_of, limits.journal_wait_ms, is_on=journal
        )
        self.recovery = Recovery(
            roster,
            shards,
            majority,
            self.replicas,
            self.loans,
            homes.takeover,
            self.ownership,
            homes.rejoin,
            self.journal,
            self.calls.routing,
            limits,
            outbox,
        )
        self.draining = Draining(
            roster,
            shards,
            self.membership,
            self.admission,
            self.calls,
            self.loans,
            self.dispatcher,
            self.replication,
            self.replicas,
            homes.takeover,
            homes.transfer,
            homes.rejoin,
            self.ownership,
            self.journal,
            self.inspection,
            outbox,
        )

    # --- membership changes -------------------------------------------------------------------------------------------

    def _on_joined(self, now_ms: int) -> None:
        """Resume the work that waited for the node to join a cluster or to form one."""
        self.placement.on_joined(now_ms)
        self.calls.go_on(now_ms)

    def _on_reborn(self, before: Incarnation, now_ms: int) -> None:
        """Continue under a new incarnation after being declared dead, and find out which shards this node still has."""
        self.placement.be_reborn(before, now_ms)
        self.calls.be_reborn(now_ms)
        for row in self.roster.others:
            self.membership.show_tasks(row.life)
        self.placement.rejoin.begin(now_ms)
        self.outbox.emit(Rejoined(self.roster.mine.member.incarnation))

    def apply_member_changes(self, now_ms: int) -> None:
        """Notify the components of the members that have joined or left since the last call."""
        roster = self.roster
        while roster.arrived or roster.departed:
            arrived, roster.arrived = roster.arrived, []
            departed, roster.departed = roster.departed, []
            for row in arrived:
                self._on_arrived(row)
                self.calls.routing.on_arrived(now_ms)
            for gone in departed:
                self._on_gone(gone, now_ms)

    def _on_arrived(self, row: Row) -> None:
        if row.life in self.roster:
            if not self.roster.is_crowd:
                self.membership.show_tasks(row.life)
            self.placement.on_arrived(row)
            if self.draining.is_begun or self.draining.is_visitor:
                self.draining.on_arrived(row)

    def _on_gone(self, gone: Gone, now_ms: int) -> None:
        life = gone.member.incarnation
        self.placement.on_gone(gone, now_ms)
        self.calls.on_gone(life, now_ms)
        self.draining.on_gone(life)
        self.task_tables.on_changed(now_ms)

    # --- changes of primary -------------------------------------------------------------------------------------------

    def _on_owner_changed(self, now_ms: int) -> None:
        if self.ownership.is_mine and self.ownership.owner == self.roster.mine.member.incarnation:
            self.schedule.on_tasks({}, now_ms)
        self.calls.routing.ask_owner_again(now_ms)

    def _on_given(self, log: ShardLog, now_ms: int) -> None:
        """Clean up after a local shard has moved to another primary, and forward the calls that waited for its jobs."""
        self.recovery.on_given(log)
        waiters = self.waiters.take_waiters(log)
        if log.name == "own":
            self.admission.on_given(log.shard, now_ms)
            term = log.term + 1 if log.home == self.roster.mine.member.incarnation else 1
            self.shards.begin(
                ShardLog(Shard("own", self.roster.mine.member.incarnation, log.shard.epoch, self._limits), term)
            )
        else:
            self.shards.lose_delayed()
            self.ownership.lose(now_ms)
        log.let_go()
        for asker, job, cancel in waiters:
            self.calls.put_again(asker, job, cancel, now_ms)
        if not self.shards.own.frozen:
            self.calls.go_on(now_ms)

    def _on_resumed(self, log: ShardLog, now_ms: int) -> None:
        if log.name == "delayed":
            self.ownership.renew(now_ms)
        else:
            self.calls.go_on(now_ms)
