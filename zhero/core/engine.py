"""The engine: the interface between the pure core and the runtime that drives it.

The engine takes inputs (frames, calls, run reports and the time) and returns effects. It has no socket, clock, thread
or log. `components.py` builds its parts, `message_router.py` maps messages to their handlers, and this module decides
in which order the parts work.

The runtime, which is the ZeroMQ driver or the simulator, must:

- pass the time to each input, in whole milliseconds that never decrease;
- call `tick` soon after `deadline_ms()`; early or repeated calls do no harm;
- perform all effects in order; a `Send` may be lost, but a `Reply` or a `Start` may not;
- call `handle_probe_result` once for each `Probe`, and deliver frames to the members named in `Connect`;
- call `handle_started` and later `handle_finished` for each run in a `Start`;
- call `handle_finished` soon after a `Stop`, or else `handle_cannot_stop`;
- call `set_wall_clock_offset` whenever the wall clock is set, if there are cron tasks;
- call `set_capacity` whenever the number of jobs that the executor wants to hold changes;
- call `process_pending` or `tick` in the same loop iteration after any input with `more=True`.

`more=True` batches the inputs of one loop iteration: the engine processes them together and sends each peer one frame.
Answers that are already known are returned at once.

The path of a job:

1. `call(Enqueue)` appends a `Put` entry. When the backups have acknowledged it, the caller gets its answer.
2. `process_pending` assigns the job to this node (a `Start` effect) or to another (an `AssignJobs` message).
3. The worker's engine receives `handle_started` and `handle_finished`, and reports both to the primary.
4. The primary appends `Done`. When that entry is replicated, the callers that wait get the result.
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
    """The protocol state machine of one node. Each input method returns the effects to perform."""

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
        """Create the engine.

        Args:
            seeds: The addresses of nodes to join; see `Joining.start`.
            has_older_local_node: Whether an older node runs on this host; see `Joining.start`.
            journal: Whether the node has a journal. If so, nothing starts before `restore` is called.
            calendar: Computes the run times of cron tasks.
            matches: Decides whether a pause applies to a job's arguments.
            read_param: Reads the argument by which a limit is partitioned.
            key_of: Computes the deduplication key of a job.
            values: Passes the results of workflow steps to later steps.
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
        self.has_more = False  # A call of `process_pending` must follow.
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
        """This node's identity. Its incarnation changes when the node rejoins."""
        return self._roster.mine.member

    @property
    def joined(self) -> bool:
        """Whether the node has joined the cluster. Until then, enqueue calls wait."""
        return self._roster.mine.joined > 0

    @property
    def is_settled(self) -> bool:
        """Whether the node has joined, and every shard that it knows has a primary."""
        return self.joined and self._has_homes()

    @property
    def owner(self) -> Life | None:
        """The owner of the delayed shard, or None while it is unknown."""
        return self._ownership.owner

    def members(self, now_ms: int) -> list[MemberStatus]:
        """Return the status of all members, as this node sees them."""
        return self._membership.statuses(self._ownership.owner, self._replication.degraded(), now_ms)

    @property
    def beat_ms(self) -> int:
        """The interval between heartbeats."""
        return self._membership.beat_ms

    def beat(self, now_ms: int) -> Frame:
        """Return the heartbeat to publish every `heartbeat_ms`. The runtime fills in its number and the loop's age."""
        self._inspection.minutes.notice(now_ms)
        slots = 0 if self._loans.closed else self._roster.mine.slots
        return self._membership.beat(now_ms, slots, self._replicas.full())

    @property
    def shards(self) -> Shards:
        """The shards for which this node is the primary; exposed for the simulator and the tests."""
        return self._shards

    @property
    def replicas(self) -> Replicas:
        """The replicas that this node keeps of other shards; exposed for the simulator and the tests."""
        return self._replicas

    def is_for_other_code(self, call: Enqueue) -> bool:
        """Return whether another member's function accepts the call's arguments, and this node's does not."""
        job = parse_definition(call.definition).called_with(b"".join([params for _, params in call.jobs]))
        found = {row.life: definition_of(row.specs[call.task]) for row in self._roster if call.task in row.specs}
        able = [life for life, it in found.items() if it.has_signature and it.accepts(job)]
        return job.has_signature and bool(able) and self.me.life not in able

    def held_up(self) -> list[tuple[NodeId, NodeId]]:
        """Return pairs of nodes in which the first waits for the second before it can resume one of its shards."""
        return self._placement.held_up()

    def phases(self) -> Iterator[tuple[ShardId, Phase]]:
        """Yield the phase of each known shard (see `failover/phases.py`). Call this only between inputs."""
        return self._placement.phases(recovers=self._recovery.homes_wait)

    @property
    def moved(self) -> Container[ShardId]:
        """The shards that are known to have been merged into other shards."""
        return self._loans.moved

    def dropped(self, counts: dict[str, int]) -> None:
        """Set the runtime's counts of rejected connections and dropped frames, by reason, for the statistics."""
        self._inspection.dropped = counts

    def sees_stacks_by(self, stack_of: Callable[[JobId], str]) -> None:
        """Set the function that returns the stack trace of a running job, or "" if the job does not run here."""
        self._inspection.stack_of = stack_of

    def reads_loop_lags_from(self, lags_ms: Sequence[int]) -> None:
        """Set where the runtime keeps its recent samples of event loop lag."""
        self._inspection.loop_lags_ms = lags_ms

    def counts_spans_in(self, spans: Mapping[str, Sequence[float]]) -> None:
        """Set where the runtime keeps its histograms of run durations: as in `MemberStats`, but in seconds."""
        self._inspection.spans = spans

    @property
    def listening(self) -> bool:
        """Whether the engine emits routine job events. They have a cost, and usually there is no subscriber."""
        return self._outbox.listening

    @listening.setter
    def listening(self, listening: bool) -> None:
        self._outbox.listening = listening

    def define(self, specs: Iterable[TaskSpec], now_ms: int) -> list[Effect]:
        """Set the tasks of this node, at startup or after a reload. Periodic tasks are scheduled."""
        self._notice(now_ms)
        self._task_tables.define(specs, now_ms)
        for row in self._roster.others:
            self._membership.show_tasks(row.life)
        return self._settle_all(now_ms)

    def call(self, ref: int, call: Call, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a call from the node's own process. A `Reply` with this `ref` follows, now or later."""
        self._notice(now_ms)
        if type(call) is Leave:
            self._draining.begin(ref, call, now_ms)
            self._agenda.cluster = True
        else:
            self._calls.take(ref, call, now_ms)
        # Two changes cannot wait for the end of the batch. Callers that wait for a skipped occurrence must be answered
        # before the next call can schedule it again. A change to one step of a workflow must reach the other steps
        # before the next call can query them.
        is_seen = self._schedule.skipped or (self._agenda.cluster and self._flows.has_news)
        return self._put_off() if more and not is_seen else self.settle(now_ms)

    def give_up(self, ref: int) -> None:
        """Record that the caller no longer waits for the reply to `ref`. The requested work continues."""
        self._calls.give_up(ref)

    def receive(self, frame: Frame, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a frame from another process. Invalid content never raises."""
        self._notice(now_ms)
        roster, sender = self._roster, frame.sender
        for message in self._membership.receive(frame, now_ms):
            if roster.arrived or roster.departed:
                self._follow_roster(now_ms)
            hear = self._hear.get(type(message), self._hear_nonsense) if sender in roster.rows else self._hear_client
            try:
                hear(sender, message, now_ms)
            except Exception as error:  # Continue with the other messages of the frame, which will not be sent again.
                self._outbox.tell(misbehaved(sender, message, error))
                self._agenda.cluster = True
        if not self._agenda.cluster:
            return self._put_off() if more else self.settle(now_ms)
        if self._membership.has_farewells:
            # A leaving member's handoff may have arrived in the same frame.
            self._placement.transfer.settle(now_ms, waits=False)
            self._membership.hear_farewells(now_ms)
        # Before the next frame, membership changes must be applied and a client's earlier calls must be processed.
        may_wait = sender in roster.rows and not (roster.arrived or roster.departed)
        return self._put_off() if more and may_wait else self.settle(now_ms)

    def _table(self) -> dict[type[Any], _Hear]:
        """Build the table of handlers for messages from members, by message type."""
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
        """Run the handler with the cluster flag set, so that it need not know which components its message affects."""
        self._agenda.cluster = True
        hear(sender, message, now_ms)

    def _hear_nonsense(self, sender: Life, message: Message, now_ms: int) -> None:
        self._outbox.tell(PeerMisbehaved(sender, f"sent an unexpected {type(message).__name__}"))

    def _hear_client(self, sender: Life, message: Message, now_ms: int) -> None:
        """Handle a message from a process that is not a member."""
        if isinstance(message, Request):
            if isinstance(message.call, Leave):
                self._outbox.tell(PeerMisbehaved(sender, "sent Leave, which clients are not allowed to send"))
            else:
                self._draining.on_client(sender, now_ms)
                self._calls.take((sender, message.ref), message.call, now_ms)
        elif isinstance(message, Hello):
            self._outbox.send(sender, Welcome(self.me, self.limits.payload_max_bytes, now_ms))
            self._draining.on_client(sender, now_ms)
        elif isinstance(message, GiveUp):
            self._calls.give_up((sender, message.ref))
        elif sender not in self._roster.gone:  # Late messages from a departed member are expected.
            self._hear_nonsense(sender, message, now_ms)

    def seeds(self, endpoints: Sequence[str], now_ms: int) -> list[Effect]:
        """Update the addresses of the nodes to join."""
        self._notice(now_ms)
        self._membership.on_seeds(endpoints, now_ms)
        return self._settle_all(now_ms)

    def peer_lost(self, life: Life, now_ms: int) -> list[Effect]:
        """Handle a hint that an established connection to a member was lost."""
        self._notice(now_ms)
        self._membership.on_lost(life, now_ms)
        return self._settle_all(now_ms)

    def probed(self, life: Life, found: Listener, now_ms: int) -> list[Effect]:
        """Handle the result of a `Probe`."""
        self._notice(now_ms)
        self._membership.on_probed(life, found, now_ms)
        return self._settle_all(now_ms)

    def visit(self) -> None:
        """Make this a temporary recovery node, to which peers give no shards or replicas. Call this before it joins."""
        self._draining.visit()

    def recovered(self, found: Found, now_ms: int) -> list[Effect]:
        """Restore the contents of the journal. This must be the first input, even if the journal is empty."""
        self._recovery.take(found)
        self._roster.pauses.learn(found.noted.pauses, now_ms)
        self._task_tables.on_changed(now_ms)
        self._membership.start(self._seeds, self._has_elder, now_ms)
        return self._settle_all(now_ms)

    def persisted(self, ticket: int, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that the journal has completed all writes up to `ticket`."""
        self._notice(now_ms)
        self._journal.on_persisted(ticket)
        return self._put_off() if more else self.settle(now_ms)

    def persist_failed(self, fault: DiskFault, why: str, now_ms: int) -> list[Effect]:
        """Handle a failed journal write. After a full disk the write is retried; any other fault is permanent."""
        self._notice(now_ms)
        self._journal.on_fault(fault, why)
        return self._settle_all(now_ms)

    def disk_has_room(self, now_ms: int) -> list[Effect]:
        """Record that the journal can write again after its disk was full."""
        self._notice(now_ms)
        self._journal.on_room()
        return self._settle_all(now_ms)

    def capacity(
        self, count: int, now_ms: int, ahead: int = 0, waiting: int = 0, *, more: bool = False
    ) -> list[Effect]:
        """Set how many unfinished jobs the executor wants to hold.

        Args:
            ahead: How many of them it prefetches because jobs are short.
            waiting: How many running jobs are waiting for another job's result.
        """
        self._notice(now_ms)
        self._draining.has_waiting_jobs = waiting > 0
        mine = self._roster.mine
        if (count > 0) != mine.has_workers:
            self._roster.rematch()
            self._agenda.cluster = True
        mine.slots = count - ahead
        # No prefetching in majority mode: a prefetched job could start after the quorum lease has expired.
        mine.capacity = mine.slots if self._majority.is_on else count
        return self._put_off() if more else self.settle(now_ms)

    def started(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that the executor has started these jobs."""
        self._notice(now_ms)
        own = self._loans.on_started(jobs)
        if own:
            self._reports.on_own_started(own, now_ms)
        return self._put_off() if more else self.settle(now_ms)

    def progressed(self, told: Mapping[JobId, Progress], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record the progress of running jobs. It is only for display, so the runtime may skip updates."""
        self._notice(now_ms)
        self._reports.on_own_progress(self._loans.on_progress(told))
        return self._put_off() if more else self.settle(now_ms)

    def finished(self, reports: Sequence[Finished], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle the reports of finished runs. A report for a run that is no longer known is ignored."""
        self._notice(now_ms)
        own, unknown = self._loans.on_finished(reports)
        if own:
            self._reports.on_own(own, now_ms)
        for report in unknown:
            self._outbox.tell(VerdictIgnored(report.job, report.attempt))
        return self._put_off() if more else self.settle(now_ms)

    def cannot_stop(self, job: JobId, now_ms: int) -> list[Effect]:
        """Record that the executor cannot stop this job, which therefore runs to its end."""
        self._notice(now_ms)
        if self._loans.cannot_stop(job):
            self._waiters.on_cannot_cancel(job)
        return self._settle_all(now_ms)

    def time_of_day(self, ahead_ms: int, now_ms: int) -> list[Effect]:
        """Set the wall clock minus the engine's clock, in milliseconds. The offset is 0 at startup."""
        self._notice(now_ms)
        self._roster.pauses.ahead_ms = ahead_ms
        self._schedule.on_time_of_day(ahead_ms, now_ms)
        return self._settle_all(now_ms)

    def tick(self, now_ms: int) -> list[Effect]:
        """Handle all timers that are due."""
        self._notice(now_ms)
        self._membership.tick(now_ms)
        self._replicas.forget(self._roster, now_ms)
        self._journal.tick(now_ms)
        for log, lost in self._dispatcher.tick(now_ms):
            self._verdicts.on_back(log, self.me.life, self._loans.take_refused(lost), now_ms)
            self._verdicts.on_not_held(log, self.me.life, lost, now_ms)
        if self._outbox.is_empty and not self._is_due(now_ms):
            return self.settle(now_ms)  # Only link or failure detector timers were due.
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
        """Return when `tick` must be called next, or None if no timer is set."""
        if self.has_more:
            return 0
        return earliest(self._deadline_of_jobs_ms(), self._membership.deadline_ms(), self._journal.deadline_ms())

    def _is_due(self, now_ms: int) -> bool:
        """Return whether a tick has work besides membership. Ready jobs count, because their task may be missing."""
        if self._agenda.cluster or any(log.shard.has_ready for log in self._shards.logs):
            return True
        deadline_ms = self._deadline_of_jobs_ms()
        return deadline_ms is not None and deadline_ms <= now_ms

    def _deadline_of_jobs_ms(self) -> int | None:
        """Return the earliest deadline of all components except membership and the journal."""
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
        """Check the invariants of all components. Do not call this while `has_more` is set.

        Raises:
            Bug: An invariant does not hold.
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
            raise Bug("members, primaries or replicas have changed, but the cluster flag is not set")

    # --- pending work -------------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> list[Effect]:
        """Run the components that have pending work until nothing changes, and return the effects."""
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
        """Run all components, after an input that may affect any of them."""
        self._agenda.cluster = True
        return self.settle(now_ms)

    def _settle_homes(self, now_ms: int) -> None:
        """Update membership and the primaries of shards. This runs first, because job processing depends on it."""
        agenda = self._agenda
        self._membership.settle(now_ms)
        self._follow_roster(now_ms)
        if self._majority.take_end_of_wait():
            self._calls.go_on(now_ms)
        self._replicas.settle()  # Send pending acks first, because a takeover may drop their replica.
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
        """Assign jobs, process reports and replicate entries until there is no more progress."""
        agenda, shards, dispatcher = self._agenda, self._shards, self._dispatcher
        is_lone = False
        if not agenda.cluster:  # While the cluster changes, it is not known yet which backups count.
            if shards.own.shard.withheld.lines and not agenda.lending:
                is_lone = dispatcher.hand_off(now_ms)
            for log in shards.logs:
                if log.waits or log.shard.withheld.lines:
                    log.release()  # Commit first, so that newly committed jobs are assigned with the rest.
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
                if log.shard.copies_asked != log.copies_chosen:  # A job requests a new number of backups.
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
        """Emit warnings, answer queries and advance a shutdown. This runs last, as it depends on the state of jobs."""
        self._replication.warn(now_ms)
        if self._task_tables.may_lack:
            self._task_tables.warn_of_missing()
        self._draining.settle(now_ms)
        self._calls.settle(now_ms)
        self._agenda.journal = True

    def _has_homes(self) -> bool:
        """Return whether every shard has a primary that will keep it.

        This is never true in majority mode, where any input can grant or end the quorum lease.
        """
        return (
            self._placement.is_at_rest
            and self._recovery.is_at_rest
            and not (self._draining.is_begun or self._majority.is_on)
        )

    def _is_steady(self) -> bool:
        """Return whether jobs can take the fast path, without involving membership or failover."""
        return (
            self._has_homes()
            and self._membership.is_member
            and self._replication.is_steady
            and not (self._membership.is_doubtful or self._dispatcher.doubtful or self._shards.own.frozen)
            and not self._replicas.disk_is_full
            and self._reports.deadline_ms() is None
        )

    def _tell_of_skipped(self) -> None:
        """Answer the callers that wait for a skipped occurrence, once the skip is replicated."""
        skipped, self._schedule.skipped = self._schedule.skipped, []
        delayed = self._shards.delayed
        if delayed is not None:
            for job in skipped:
                delayed.when_committed(self.limits.backups, partial(self._waiters.on_skipped, job))

    def _put_off(self) -> list[Effect]:
        """Return the effects that exist already, and leave the remaining work to the next `process_pending`."""
        self.has_more = True
        return self._outbox.drain()

    # --- lives ----------------------------------------------------------------------------------------------------

    def _on_joined(self, now_ms: int) -> None:
        """Resume the work that waited for the node to join a cluster or to form one."""
        self._placement.on_joined(now_ms)
        self._calls.go_on(now_ms)

    def _on_reborn(self, before: Life, now_ms: int) -> None:
        """Continue under a new incarnation after being declared dead, and find out which shards this node still has."""
        self._placement.be_reborn(before, now_ms)
        self._calls.be_reborn(now_ms)
        for row in self._roster.others:
            self._membership.show_tasks(row.life)
        self._placement.rejoin.begin(now_ms)
        self._outbox.tell(Reborn(self.me.life))

    def _follow_roster(self, now_ms: int) -> None:
        """Notify the components of the members that have joined or left since the last call."""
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
        """Check whether this process was paused. Every input calls this first.

        After a pause, the silence of peers proves nothing, their messages are still queued, and the delayed shard may
        have a new owner.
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
        """Clean up after a local shard has moved to another primary, and forward the calls that waited for its jobs."""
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
