"""The one class that the worlds talk to: wires the protocols, routes what comes in, returns what is to be done.

Pure: no socket, clock, thread or log. Messages, calls, reports and time go in; effects come out, and a deadline. A
world (the driver over ZeroMQ, the simulator) owes the engine:

- time in whole ms that never runs backwards, passed into each input;
- `tick` not long after `deadline_ms()` (early or twice does no harm);
- every effect carried out, in the order given: `Send` may get lost, `Reply` and `Start` not;
- for each `Probe` one `probed`, and frames to those of `Connect`;
- for each `Run` of a `Start` one `started` and, later, one `finished`; after `Stop` a `finished` soon, or
  `cannot_stop`;
- `time_of_day` whenever the wall clock was set, if tasks run by the calendar;
- `capacity` whenever the number of jobs that its executor wants to hold has changed;
- `settle`, or a `tick`, within the same turn after inputs with `more`: calls and reports of the own process, and frames
  of others, that come in one turn are acted on once, and said to each peer in one frame; an answer that is there does
  not wait for that.

A job's way: `call(Enqueue)` puts it (`Put`); copies get the entry, and their receipts let the caller be told and the
job into the line; `settle` lends it (`Lent`), to this node (effect `Start`) or to another (`Grant`); there `started`
marks it and `finished` reports it; that ends it (`Done`), and when copies know, whoever waits is told (`Reply`).
Each input ends in `settle`, which asks those who have said that they have something to do (`schema/agenda.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any

from ..errors import Bug
from .api.admission import Admission
from .api.calls import Calls
from .api.inspection import Inspection
from .api.tasks import TaskTables
from .api.unique import KeyOf
from .api.unique import none as key_of_bytes
from .dispatch.calendar import Following, never
from .dispatch.dispatcher import Dispatcher
from .dispatch.fanout import FanOut
from .dispatch.flows import NO_VALUES, Flows, Values
from .dispatch.loans import Loans
from .dispatch.results import Results
from .dispatch.scheduler import Schedule
from .dispatch.starts import Starts
from .dispatch.verdicts import Verdicts
from .dispatch.waiters import Waiters
from .draining import Draining
from .failover.phases import Phase
from .failover.placement import Placement
from .jobs.limited import ReadParam, no_param
from .jobs.shard import Shard
from .journal.writer import JournalWriter
from .limits import PROFILES, Limits, Profile
from .membership.membership import Membership
from .membership.pauses import Matches
from .membership.pauses import never as matches_never
from .membership.roster import Gone, Roster, Row, definition_of
from .recovery import Recovery
from .replication.backup import Replicas
from .replication.home import Replication
from .replication.log import ShardLog, Shards
from .schema.definitions import parse_definition
from .schema.effects import Effect, Outbox, Peer
from .schema.facts import PeerMisbehaved, Reborn, VerdictIgnored
from .schema.journal import DiskFault, Found
from .schema.messages import (
    Began,
    CannotStop,
    CheckLoans,
    Copied,
    Entries,
    Follow,
    Followers,
    Frame,
    GiveBack,
    Grant,
    Message,
    NotHeld,
    NotYours,
    NoWork,
    Recall,
    Received,
    Reported,
    Settled,
    Unfollow,
    WindowUpdate,
    WorkAvailable,
)
from .schema.requests import (
    Answered,
    Ask,
    Call,
    Enqueue,
    GiveUp,
    Hello,
    Leave,
    MemberStatus,
    Request,
    Welcome,
)
from .schema.validation import misbehaved
from .schema.values import Finished, JobId, Life, Listener, Member, NodeId, Progress, ShardId, TaskSpec, earliest

_Hear = Callable[[Life, Any, int], None]


class Engine:
    """The protocol of one node."""

    def __init__(
        self,
        me: Member,
        limits: Limits,
        now_ms: int,
        rng: Random,
        *,
        profile: Profile = PROFILES["lan"],
        seeds: Sequence[str] = (),
        has_elder: bool = False,
        journal: bool = False,
        calendar: Following = never,
        matches: Matches = matches_never,
        read_param: ReadParam = no_param,
        key_of: KeyOf = key_of_bytes,
        values: Values = NO_VALUES,
    ) -> None:
        """`journal`: there is one, and nothing begins before `recovered`; `seeds`, `has_elder`: see `Joining.start`.

        `calendar`: says when tasks with a `cron` run; `matches`: which jobs are paused by their params;
        `read_param`: by what jobs with limits are counted.
        `key_of`: by what jobs count as the same. `values`: gives steps of flows the results of others.
        """
        self.limits = limits
        outbox = self._outbox = Outbox()
        self._agenda = outbox.agenda
        roster = self._roster = Roster(me, matches)
        self._membership = Membership(
            roster,
            profile,
            outbox,
            rng,
            now_ms,
            self._on_joined,
            self._on_reborn,
            lambda now_ms: self._task_tables.on_changed(now_ms),
            lambda: self._loans.held_count,
            limits,
        )
        majority = self._majority = self._membership.majority
        shards = self._shards = Shards(ShardLog(Shard("own", me.life, 1, limits)))
        self._replication = Replication(
            *(roster, shards, majority, limits, outbox, self._membership.link.has_room),
            lambda: homes.takeover.lacking(),
        )
        self._replicas = Replicas(shards, limits, outbox)
        self._admission = Admission(
            *(me.name, shards, roster.specs, majority, limits, outbox),
            lambda: self._replicas.disk_is_full,
            self._replication.full_backup,
            lambda: homes.takeover.coming(),
            key_of,
            self._replication.knows_all,
            roster.signatures,
        )
        self._starts = Starts(outbox, self._replicas.receipt_reaches)
        self._loans = Loans(roster, majority, outbox, shards, self._starts)
        self._schedule = Schedule(shards, roster.specs, outbox, self._loans.rounds, calendar, roster.pauses.tasks)
        self._dispatcher = Dispatcher(
            roster, shards, majority, self._loans, outbox, self._replication.flush, read_param
        )
        self._fanout = FanOut(roster, shards)
        waiters = self._waiters = Waiters(roster, shards, limits, outbox)
        self._inspection = Inspection(roster, shards, waiters.by_task, now_ms, lambda: homes.takeover.homeless())
        self._inspection.waits = self._dispatcher.wait_times.by_task
        self._verdicts = Verdicts(roster, waiters, outbox)
        homes = self._placement = Placement(
            roster,
            shards,
            majority,
            self._replicas,
            self._loans,
            self._replication,
            self._dispatcher,
            self._verdicts,
            limits,
            outbox,
            self._on_owner_changed,
            self._on_given,
            self._on_resumed,
        )
        self._ownership = homes.ownership
        self._task_tables = TaskTables(
            roster, shards, self._ownership, self._admission, self._schedule, self._inspection, outbox
        )
        self._calls = Calls(
            roster,
            shards,
            self._membership,
            self._ownership,
            self._replication,
            self._schedule,
            self._admission,
            waiters,
            self._inspection,
            profile,
            limits,
            outbox,
            homes.transfer.knows,
            self._task_tables.on_changed,
            self._starts.stop,
        )
        self._flows = Flows(
            *(roster, shards, waiters, limits, values),
            lambda: not homes.takeover.coming(),
            self._calls.cancel_now,
        )
        self.has_more = False  # `settle` is to follow
        self._noticed_at_ms = -1
        self._reports = Results(
            roster,
            shards,
            self._verdicts,
            self._dispatcher,
            waiters,
            self._fanout,
            self._schedule,
            outbox,
            limits.backups,
        )
        self._hear = self._table()
        self._journal = JournalWriter(
            roster, shards, self._replicas, outbox, self._loans.parts_of, limits.journal_wait_ms, is_on=journal
        )
        self._recovery = Recovery(
            roster,
            shards,
            majority,
            self._replicas,
            self._loans,
            homes.takeover,
            self._ownership,
            homes.rejoin,
            self._journal,
            self._calls.routing,
            limits,
            outbox,
        )
        self._draining = Draining(
            roster,
            shards,
            self._membership,
            self._admission,
            self._calls,
            self._loans,
            self._dispatcher,
            self._replication,
            self._replicas,
            homes.takeover,
            homes.transfer,
            homes.rejoin,
            self._ownership,
            self._journal,
            self._inspection,
            outbox,
        )
        self._seeds, self._has_elder = seeds, has_elder
        if not journal:
            self._membership.start(seeds, has_elder, now_ms)

    # --- input ----------------------------------------------------------------------------------------------------

    @property
    def me(self) -> Member:
        """This node; its life changes when others had given it up."""
        return self._roster.mine.member

    @property
    def joined(self) -> bool:
        """False: it still looks for the others, and enqueues wait."""
        return self._roster.mine.joined > 0

    @property
    def is_settled(self) -> bool:
        """Whether it is a member, and each shard that it knows of has its home."""
        return self.joined and self._has_homes()

    @property
    def owner(self) -> Life | None:
        """Who owns the delayed queue; None: not known at the moment."""
        return self._ownership.owner

    def members(self, now_ms: int) -> list[MemberStatus]:
        """Who is here, as this node believes."""
        return self._membership.statuses(self._ownership.owner, self._replication.degraded(), now_ms)

    @property
    def beat_ms(self) -> int:
        """From one beat to the next."""
        return self._membership.beat_ms

    def beat(self, now_ms: int) -> Frame:
        """What is to be published, every `beat_ms`, with number and age of the last turn put in."""
        self._inspection.minutes.notice(now_ms)
        slots = 0 if self._loans.closed else self._roster.mine.slots
        return self._membership.beat(now_ms, slots, self._replicas.full())

    @property
    def shards(self) -> Shards:
        """What this node is home of; for copies (`ShardLog.tap`) and for checks."""
        return self._shards

    @property
    def replicas(self) -> Replicas:
        """What it keeps of others; for checks."""
        return self._replicas

    def is_for_other_code(self, call: Enqueue) -> bool:
        """Whether another member's function accepts the arguments of the caller's jobs, and this node's does not."""
        job = parse_definition(call.definition).called_with(b"".join([params for _, params in call.jobs]))
        found = {row.life: definition_of(row.specs[call.task]) for row in self._roster if call.task in row.specs}
        able = [life for life, it in found.items() if it.has_signature and it.accepts(job)]
        return job.has_signature and bool(able) and self.me.life not in able

    def held_up(self) -> list[tuple[NodeId, NodeId]]:
        """Which members wait for which others before they can go on with a shard of their own, as this node sees it."""
        return self._placement.held_up()

    def phases(self) -> Iterator[tuple[ShardId, Phase]]:
        """What each shard is to this node, between two turns: see `failover/phases.py`."""
        return self._placement.phases(recovers=self._recovery.homes_wait)

    @property
    def moved(self) -> Container[ShardId]:
        """Shards that are part of others by now, as far as this node knows."""
        return self._loans.moved

    def dropped(self, counts: dict[str, int]) -> None:
        """Why -> how often the world turned somebody away, or dropped a frame, since its start; for `stats`."""
        self._inspection.dropped = counts

    def sees_stacks_by(self, stack_of: Callable[[JobId], str]) -> None:
        """How the world tells where the code of a run is; empty: it does not run here."""
        self._inspection.stack_of = stack_of

    def reads_loop_lags_from(self, lags_ms: Sequence[int]) -> None:
        """Set where the runtime keeps its recent samples of event loop lag."""
        self._inspection.loop_lags_ms = lags_ms

    def counts_spans_in(self, spans: Mapping[str, Sequence[float]]) -> None:
        """Where the world counts how long runs take, for `stats`: task -> as in `MemberStats`, but in seconds."""
        self._inspection.spans = spans

    @property
    def listening(self) -> bool:
        """Whether facts about jobs that go well are made: they cost something, and most of the time nobody listens."""
        return self._outbox.listening

    @listening.setter
    def listening(self, listening: bool) -> None:
        self._outbox.listening = listening

    def define(self, specs: Iterable[TaskSpec], now_ms: int) -> list[Effect]:
        """These are the tasks of this node, at start and after a reload. Periodic ones get their schedules."""
        self._notice(now_ms)
        self._task_tables.define(specs, now_ms)
        for row in self._roster.others:
            self._membership.show_tasks(row.life)
        return self._settle_all(now_ms)

    def call(self, ref: int, call: Call, now_ms: int, *, more: bool = False) -> list[Effect]:
        """A call of the own process; a `Reply` with this `ref` follows, now or later. `more`: see the module."""
        self._notice(now_ms)
        if type(call) is Leave:
            self._draining.begin(ref, call, now_ms)
            self._agenda.cluster = True
        else:
            self._calls.take(ref, call, now_ms)
        # Whoever waits for a round that was just skipped is told before the next call may plan it anew. What became of
        # one job of a flow is seen in the others before the next call may ask for them.
        is_seen = self._schedule.skipped or (self._agenda.cluster and self._flows.has_news)
        return self._put_off() if more and not is_seen else self.settle(now_ms)

    def give_up(self, ref: int) -> None:
        """The caller does not wait for the reply any more; what it asked for goes on."""
        self._calls.give_up(ref)

    def receive(self, frame: Frame, now_ms: int, *, more: bool = False) -> list[Effect]:
        """A frame from another process; `more`: see the module. Never raises for what it says."""
        self._notice(now_ms)
        roster, sender = self._roster, frame.sender
        for message in self._membership.receive(frame, now_ms):
            if roster.arrived or roster.departed:
                self._follow_roster(now_ms)
            hear = self._hear.get(type(message), self._hear_nonsense) if sender in roster.rows else self._hear_client
            try:
                hear(sender, message, now_ms)
            except Exception as error:  # whatever it says: the others of this frame will not come again
                self._outbox.tell(misbehaved(sender, message, error))
                self._agenda.cluster = True
        if not self._agenda.cluster:
            return self._put_off() if more else self.settle(now_ms)
        if self._membership.has_farewells:
            self._placement.transfer.settle(now_ms, waits=False)  # what they leave behind may have come with it
            self._membership.hear_farewells(now_ms)
        # The next frame is heard by a node that knows who is here, and has done all that a client has asked before.
        may_wait = sender in roster.rows and not (roster.arrived or roster.departed)
        return self._put_off() if more and may_wait else self.settle(now_ms)

    def _table(self) -> dict[type[Any], _Hear]:
        """What members say -> who hears it."""
        calls, replicas, loans = self._calls, self._replicas, self._loans
        seldom: dict[type[Any], _Hear] = {
            Follow: replicas.on_follow,
            Copied: replicas.on_copied,
            Followers: lambda sender, it, now_ms: replicas.on_followers(sender, it),
            Unfollow: lambda sender, it, now_ms: replicas.on_unfollow(sender, it),
            **self._placement.hear,
            Recall: lambda sender, it, now_ms: loans.on_recall(sender, it),
            NotYours: lambda sender, it, now_ms: loans.on_not_yours(sender, it),
            CheckLoans: lambda sender, it, now_ms: loans.on_check(sender, it),
            CannotStop: self._reports.on_cannot_stop,
            NotHeld: self._reports.on_not_held,
        }
        return {
            Ask: calls.on_ask,
            Answered: calls.on_answered,
            GiveUp: lambda sender, it, now_ms: calls.give_up(Peer(sender, it.ref)),
            Entries: replicas.on_entries,
            Received: self._replication.on_received,
            Grant: lambda sender, it, now_ms: loans.on_grant(sender, it),
            Settled: lambda sender, it, now_ms: loans.on_settled(sender, it),
            NoWork: lambda sender, it, now_ms: loans.on_no_work(sender, it),
            WorkAvailable: lambda sender, it, now_ms: loans.on_work_available(sender, it),
            WindowUpdate: lambda sender, it, now_ms: self._dispatcher.on_window_update(sender, it),
            Began: self._reports.on_began,
            Reported: self._reports.on_reported,
            GiveBack: self._reports.on_give_back,
            **{kind: partial(self._hear_for_all, hear) for kind, hear in seldom.items()},
        }

    def _hear_for_all(self, hear: _Hear, sender: Life, message: Message, now_ms: int) -> None:
        """It may concern anybody, so whoever hears it need not know whom."""
        self._agenda.cluster = True
        hear(sender, message, now_ms)

    def _hear_nonsense(self, sender: Life, message: Message, now_ms: int) -> None:
        self._outbox.tell(PeerMisbehaved(sender, f"sent a {type(message).__name__}"))

    def _hear_client(self, sender: Life, message: Message, now_ms: int) -> None:
        if isinstance(message, Request):
            if isinstance(message.call, Leave):
                self._outbox.tell(PeerMisbehaved(sender, "a client can't make a node leave"))
            else:
                self._draining.on_client(sender, now_ms)
                self._calls.take((sender, message.ref), message.call, now_ms)
        elif isinstance(message, Hello):
            self._outbox.send(sender, Welcome(self.me, self.limits.payload_max_bytes, now_ms))
            self._draining.on_client(sender, now_ms)
        elif isinstance(message, GiveUp):
            self._calls.give_up((sender, message.ref))
        elif sender not in self._roster.gone:  # else it has left meanwhile
            self._hear_nonsense(sender, message, now_ms)

    def seeds(self, endpoints: Sequence[str], now_ms: int) -> list[Effect]:
        """The addresses of others, as they are known now."""
        self._notice(now_ms)
        self._membership.on_seeds(endpoints, now_ms)
        return self._settle_all(now_ms)

    def peer_lost(self, life: Life, now_ms: int) -> list[Effect]:
        """A hint: a connection to that member was up and is lost."""
        self._notice(now_ms)
        self._membership.on_lost(life, now_ms)
        return self._settle_all(now_ms)

    def probed(self, life: Life, found: Listener, now_ms: int) -> list[Effect]:
        """The end of a `Probe`."""
        self._notice(now_ms)
        self._membership.on_probed(life, found, now_ms)
        return self._settle_all(now_ms)

    def visit(self) -> None:
        """Before it meets anybody: it is here for a moment only, so nobody is to give it anything to keep."""
        self._draining.visit()

    def recovered(self, found: Found, now_ms: int) -> list[Effect]:
        """What the journal held at start; before all else, and even if it was empty."""
        self._recovery.take(found)
        self._roster.pauses.learn(found.noted.pauses, now_ms)
        self._task_tables.on_changed(now_ms)
        self._membership.start(self._seeds, self._has_elder, now_ms)
        return self._settle_all(now_ms)

    def persisted(self, ticket: int, now_ms: int, *, more: bool = False) -> list[Effect]:
        """The journal holds all up to that ticket; `more`: see the module."""
        self._notice(now_ms)
        self._journal.on_persisted(ticket)
        return self._put_off() if more else self.settle(now_ms)

    def persist_failed(self, fault: DiskFault, why: str, now_ms: int) -> list[Effect]:
        """The journal can't write: it is full, and what waits is tried again; or it is no good any more."""
        self._notice(now_ms)
        self._journal.on_fault(fault, why)
        return self._settle_all(now_ms)

    def disk_has_room(self, now_ms: int) -> list[Effect]:
        """The journal can write again."""
        self._notice(now_ms)
        self._journal.on_room()
        return self._settle_all(now_ms)

    def capacity(
        self, count: int, now_ms: int, ahead: int = 0, waiting: int = 0, *, more: bool = False
    ) -> list[Effect]:
        """Set how many unfinished jobs the executor wants to hold.

        Args:
            ahead: how many of them it prefetches because jobs are short.
            waiting: how many running jobs are waiting for another job's result.
        """
        self._notice(now_ms)
        self._draining.has_waiting_jobs = waiting > 0
        mine = self._roster.mine
        if (count > 0) != mine.has_workers:
            self._roster.rematch()
            self._agenda.cluster = True
        mine.slots = count - ahead
        mine.capacity = mine.slots if self._majority.is_on else count  # what waits there could begin without a licence
        return self._put_off() if more else self.settle(now_ms)

    def started(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """The executor has begun these."""
        self._notice(now_ms)
        own = self._loans.on_started(jobs)
        if own:
            self._reports.on_own_started(own, now_ms)
        return self._put_off() if more else self.settle(now_ms)

    def progressed(self, told: Mapping[JobId, Progress], now_ms: int, *, more: bool = False) -> list[Effect]:
        """So far are these, which have begun. It is for people, and may be left out."""
        self._notice(now_ms)
        self._reports.on_own_progress(self._loans.on_progress(told))
        return self._put_off() if more else self.settle(now_ms)

    def finished(self, reports: Sequence[Finished], now_ms: int, *, more: bool = False) -> list[Effect]:
        """The executor has ended these, one way or another. A report of a run that is over already is ignored."""
        self._notice(now_ms)
        own, unknown = self._loans.on_finished(reports)
        if own:
            self._reports.on_own(own, now_ms)
        for report in unknown:
            self._outbox.tell(VerdictIgnored(report.job, report.attempt))
        return self._put_off() if more else self.settle(now_ms)

    def cannot_stop(self, job: JobId, now_ms: int) -> list[Effect]:
        """The run that was to be stopped can't be: it goes on to its end."""
        self._notice(now_ms)
        if self._loans.cannot_stop(job):
            self._waiters.on_cannot_cancel(job)
        return self._settle_all(now_ms)

    def time_of_day(self, ahead_ms: int, now_ms: int) -> list[Effect]:
        """The wall clock is so much ahead of the time that this engine is given; at the start they are the same."""
        self._notice(now_ms)
        self._roster.pauses.ahead_ms = ahead_ms
        self._schedule.on_time_of_day(ahead_ms, now_ms)
        return self._settle_all(now_ms)

    def tick(self, now_ms: int) -> list[Effect]:
        """Time has passed."""
        self._notice(now_ms)
        self._membership.tick(now_ms)
        self._replicas.forget(self._roster, now_ms)
        self._journal.tick(now_ms)
        for log, lost in self._dispatcher.tick(now_ms):
            self._verdicts.on_back(log, self.me.life, self._loans.take_refused(lost), now_ms)
            self._verdicts.on_not_held(log, self.me.life, lost, now_ms)
        if self._outbox.is_empty and not self._is_due(now_ms):
            return self.settle(now_ms)  # it was for the link, or to see who is silent
        self._follow_roster(now_ms)
        for log in self._shards:
            log.shard.memory.forget(now_ms)
        self._admission.forget(now_ms)
        self._task_tables.tick(now_ms)
        self._schedule.tick(now_ms, rounds=self._makes_rounds)
        self._calls.tick(now_ms)
        self._task_tables.may_lack = True
        return self._settle_all(now_ms)

    @property
    def _makes_rounds(self) -> bool:
        return not self._admission.draining and self._majority.holds

    def deadline_ms(self) -> int | None:
        """When `tick` is next needed; None: not before something else happens."""
        if self.has_more:
            return 0
        return earliest(self._deadline_of_jobs_ms(), self._membership.deadline_ms(), self._journal.deadline_ms())

    def _is_due(self, now_ms: int) -> bool:
        """Whether the time has come for anything but membership; of jobs that wait, nobody may have the task."""
        if self._agenda.cluster or any(log.shard.has_ready for log in self._shards.logs):
            return True
        deadline_ms = self._deadline_of_jobs_ms()
        return deadline_ms is not None and deadline_ms <= now_ms

    def _deadline_of_jobs_ms(self) -> int | None:
        """The deadline of all but membership."""
        of_jobs = earliest(
            self._schedule.deadline_ms(rounds=self._makes_rounds),
            *[log.shard.memory.deadline_ms() for log in self._shards],
            self._calls.deadline_ms(),
            self._task_tables.deadline_ms(),
            self._dispatcher.deadline_ms(),
            self._replication.deadline_ms(),
            self._flows.again_at_ms,
        )
        if not self._agenda.cluster:
            return of_jobs
        return earliest(
            of_jobs,
            self._draining.deadline_ms(),
            self._placement.deadline_ms(),
            self._recovery.deadline_ms(),
            self._reports.deadline_ms(),
        )

    def check(self) -> None:
        """Not while it `has_more`.

        Raises:
            Bug: an invariant does not hold.
        """
        for log in self._shards:
            log.shard.check()
        self._membership.check()
        self._replication.check()
        self._loans.check()
        self._dispatcher.check()
        if self._ownership.is_mine:
            self._schedule.check()
        self._waiters.check()
        self._replicas.check()
        self._journal.check()
        if not (self._agenda.cluster or self._is_steady()):
            raise Bug("members, homes or copies have changed, and nobody has said so")

    # --- settling -------------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> list[Effect]:
        """Let those act who have something to do, until nothing changes any more."""
        agenda, outbox, link = self._agenda, self._outbox, self._membership.link
        self.has_more = False
        self._dispatcher.now_ms = now_ms
        if agenda.cluster:
            self._settle_homes(now_ms)
        if agenda.receipts:
            self._replicas.settle()
        self._settle_jobs(now_ms)
        if agenda.cluster:
            self._settle_questions(now_ms)
        if self._starts.waiting and not self._dispatcher.doubtful:
            self._starts.settle()
        if agenda.journal:
            self._journal.flush(self._ownership.known, now_ms)
        agenda.cluster = agenda.cluster and not self._is_steady()
        if outbox.posted or outbox.loose or link.awake:
            link.pack(now_ms)
        return outbox.drain()

    def _settle_all(self, now_ms: int) -> list[Effect]:
        """After an input that may concern anybody."""
        self._agenda.cluster = True
        return self.settle(now_ms)

    def _settle_homes(self, now_ms: int) -> None:
        """Who is here, and who is home of what: before jobs, which go by that."""
        agenda = self._agenda
        self._membership.settle(now_ms)
        self._follow_roster(now_ms)
        if self._majority.take_end_of_wait():
            self._calls.go_on(now_ms)
        self._replicas.settle()  # a takeover may drop a copy of which a receipt is owed
        self._recovery.settle(now_ms)
        self._placement.settle(now_ms)
        for log, refused in self._dispatcher.refused():
            self._verdicts.on_back(log, self.me.life, refused, now_ms)
        self._reports.hear_early(now_ms)
        self._ownership.open(now_ms)
        self._calls.routing.settle(now_ms)
        self._dispatcher.doubtful = self._membership.is_doubtful
        agenda.lending = agenda.loans = True

    def _settle_jobs(self, now_ms: int) -> None:
        """Lend, report and copy, until nothing goes on any more."""
        agenda, shards, dispatcher = self._agenda, self._shards, self._dispatcher
        is_lone = False
        if not agenda.cluster:  # else it is not known yet who counts as a copy
            if shards.own.shard.withheld.lines and not agenda.lending:
                is_lone = dispatcher.hand_off(now_ms)
            for log in shards.logs:
                if log.waits or log.shard.withheld.lines:
                    log.release()  # first: what can be lent by now is lent in one go with the rest
        goes_on = True
        while goes_on:
            goes_on = False
            if agenda.cluster:
                self._reports.on_own(self._loans.take_late(), now_ms)
            for log in shards.logs:
                shard = log.shard
                if shard.steps.news or shard.steps.late:
                    self._flows.settle(log, now_ms)
                if shard.has_line or (shard.withheld.lines and not is_lone):
                    agenda.lending = True
            if agenda.lending and not dispatcher.doubtful:
                self._fanout.settle(now_ms)
                dispatcher.settle(now_ms)
            for log in shards.logs:
                if log.shard.endings or log.shard.given:
                    goes_on |= self._reports.settle(log, now_ms)
                if log.shard.copies_asked != log.copies_chosen:  # a job wants other copies than those before
                    agenda.cluster = True
            if agenda.cluster:
                goes_on |= self._replication.settle(now_ms)
                continue
            for log in shards.logs:
                if log.pending:
                    self._replication.flush(log, now_ms)
                if log.kept_entries:
                    agenda.journal = True
                if log.shard.withheld.lines:
                    goes_on |= log.release()
        if agenda.loans:
            self._loans.settle(self._loans.has_line and dispatcher.own_waits)
        if self._schedule.skipped:
            self._tell_of_skipped()

    def _settle_questions(self, now_ms: int) -> None:
        """What people are told, and whether this node may leave: after jobs, as it follows from where they are."""
        self._replication.warn(now_ms)
        if self._task_tables.may_lack:
            self._task_tables.warn_of_missing()
        self._draining.settle(now_ms)
        self._calls.settle(now_ms)
        self._agenda.journal = True

    def _has_homes(self) -> bool:
        """Whether each shard has its home, and will keep it; a licence may come and go with any input."""
        return (
            self._placement.is_at_rest
            and self._recovery.is_at_rest
            and not (self._draining.is_begun or self._majority.is_on)
        )

    def _is_steady(self) -> bool:
        """Whether jobs can go their way without anybody else having to know."""
        return (
            self._has_homes()
            and self._membership.is_member
            and self._replication.is_steady
            and not (self._membership.is_doubtful or self._dispatcher.doubtful or self._shards.own.frozen)
            and not self._replicas.disk_is_full
            and self._reports.deadline_ms() is None
        )

    def _tell_of_skipped(self) -> None:
        """Whoever waits for a round that will not be is told so, once copies know."""
        skipped, self._schedule.skipped = self._schedule.skipped, []
        delayed = self._shards.delayed
        if delayed is not None:
            for job in skipped:
                delayed.when_committed(self.limits.backups, partial(self._waiters.on_skipped, job))

    def _put_off(self) -> list[Effect]:
        """What is to be done at once: the rest follows with `settle`."""
        self.has_more = True
        return self._outbox.drain()

    # --- lives ----------------------------------------------------------------------------------------------------

    def _on_joined(self, now_ms: int) -> None:
        """The others are found, or there are none: what has waited for that goes on."""
        self._placement.on_joined(now_ms)
        self._calls.go_on(now_ms)

    def _on_reborn(self, before: Life, now_ms: int) -> None:
        """Others gave this node up: it goes on under its next life, once it knows what is still its own."""
        self._placement.be_reborn(before, now_ms)
        self._calls.be_reborn(now_ms)
        for row in self._roster.others:
            self._membership.show_tasks(row.life)
        self._placement.rejoin.begin(now_ms)
        self._outbox.tell(Reborn(self.me.life))

    def _follow_roster(self, now_ms: int) -> None:
        """Members have come or gone."""
        roster = self._roster
        while roster.arrived or roster.departed:
            arrived, roster.arrived = roster.arrived, []
            departed, roster.departed = roster.departed, []
            for row in arrived:
                self._on_arrived(row)
                self._calls.routing.on_arrived(now_ms)
            for gone in departed:
                self._on_gone(gone, now_ms)

    def _on_arrived(self, row: Row) -> None:
        if row.life in self._roster:
            if not self._roster.is_crowd:
                self._membership.show_tasks(row.life)
            self._placement.on_arrived(row)
            if self._draining.is_begun or self._draining.is_visitor:
                self._draining.on_arrived(row)

    def _on_gone(self, gone: Gone, now_ms: int) -> None:
        life = gone.member.life
        self._placement.on_gone(gone, now_ms)
        self._calls.on_gone(life, now_ms)
        self._draining.on_gone(life)
        self._task_tables.on_changed(now_ms)

    def _notice(self, now_ms: int) -> None:
        """The first thing in each turn: has this node slept?

        Then nobody has been silent, what was said meanwhile is still to be heard, and another may own the queue.
        """
        if now_ms == self._noticed_at_ms and not self._agenda.cluster:
            return
        self._noticed_at_ms = now_ms
        late_ms = self._membership.notice(now_ms)
        if late_ms:
            self._agenda.cluster = True
            self._draining.on_slept(late_ms, now_ms)
            if self._placement.on_slept(late_ms, now_ms):
                self._calls.routing.doubt(now_ms)

    # --- homes ----------------------------------------------------------------------------------------------------

    def _on_owner_changed(self, now_ms: int) -> None:
        if self._ownership.is_mine and self._ownership.owner == self.me.life:
            self._schedule.on_tasks({}, now_ms)
        self._calls.routing.ask_owner_again(now_ms)

    def _on_given(self, log: ShardLog, now_ms: int) -> None:
        """A shard of this node has another home."""
        self._recovery.on_given(log)
        waiters = self._waiters.take_waiters(log)
        if log.name == "own":
            self._admission.on_given(log.shard, now_ms)
            term = log.term + 1 if log.home == self.me.life else 1
            self._shards.begin(ShardLog(Shard("own", self.me.life, log.shard.epoch, self.limits), term))
        else:
            self._shards.lose_delayed()
            self._ownership.lose(now_ms)
        log.let_go()
        for asker, job, cancel in waiters:
            self._calls.put_again(asker, job, cancel, now_ms)
        if not self._shards.own.frozen:
            self._calls.go_on(now_ms)

    def _on_resumed(self, log: ShardLog, now_ms: int) -> None:
        if log.name == "delayed":
            self._ownership.renew(now_ms)
        else:
            self._calls.go_on(now_ms)
