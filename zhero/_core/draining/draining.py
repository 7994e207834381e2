"""The steps of a graceful shutdown. The package's docstring describes its rules."""

from dataclasses import dataclass, replace

from zhero._model.schema.effects import Caller
from zhero._model.schema.events import AwaitingSuccessor, DrainExtended
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import Leave, LeaveResult
from zhero._model.schema.timestamps import earliest

from ..calls.calls import Calls
from ..dispatch.primary.assignment_checks import AssignmentChecks
from ..dispatch.worker.assignments import Assignments
from ..dispatch.worker.capacity import Capacity
from ..dispatch.worker.runs import Runs
from ..effects.buffer import EffectBuffer
from ..failover.handoff import Handoffs
from ..failover.placement import Placement
from ..journal.writer import JournalWriter
from ..membership.member_list import Member, MemberList
from ..membership.shutdown import Stage
from ..replication.backup import Replicas
from ..replication.log import LocalShards
from ..replication.roles import Role
from .clients import ClientNotices
from .departure import Departure, LossCounter
from .reasons_to_stay import ReasonsToStay, Stay, leave_announcement
from .remaining_jobs import AFTER_RUNS_MS, STOP_MS, Deadlines, RemainingJobs, Successors


@dataclass(eq=False, repr=False)
class Draining:
    """The graceful shutdown of this node.

    Attributes:
        reason_to_stay: Why the latest call of `process_pending` has not ended the shutdown, or None.
    """

    _member_list: MemberList
    _shards: LocalShards
    _replicas: Replicas
    _assignments: Assignments
    _capacity: Capacity
    _runs: Runs
    _assignment_checks: AssignmentChecks
    _placement: Placement
    _handoffs: Handoffs
    _journal: JournalWriter
    _limits: Limits
    _effects: EffectBuffer
    _calls: Calls
    _clients: ClientNotices
    _deadlines: Deadlines
    _jobs: RemainingJobs
    _successors: Successors
    _reasons: ReasonsToStay
    _losses: LossCounter
    _departure: Departure

    def __post_init__(self) -> None:
        self.reason_to_stay: Stay | None = None
        self._callers: list[Caller] = []
        self._has_reported_wait = self._had_awaited_runs = False
        self._peers_at_start: tuple[NodeId, ...] = ()

    @property
    def is_active(self) -> bool:
        """Whether the graceful shutdown has started, and the node has not left the cluster yet."""
        return bool(self._callers)

    def begin(self, caller: Caller, call: Leave, now_ms: int) -> None:
        """Start the graceful shutdown, or change its deadline if the shutdown has already started."""
        if not self.is_active:
            self._announce(now_ms)
        if self._member_list.shutdown.stage is Stage.RUNNING:
            self._member_list.shutdown.enter(Stage.DRAINING)
            self._handoffs.refused_by.clear()
            self._member_list.clear_matches()
        self._placement.skips_graceful_leavers = self._journal.is_enabled
        self._calls.resume_deferred(now_ms)
        self._replicas.leave()
        self._clients.notify_recent(now_ms)
        self._deadlines.set(call, now_ms, is_first=not self.is_active)
        self._callers.append(caller)

    def _announce(self, now_ms: int) -> None:
        for member in self._member_list.others:
            self.announce_leaving(member)
        self._peers_at_start = tuple(member.incarnation.node for member in self._member_list.peers)
        # A node that has always been alone expects no successor, unless its settings suggest a container.
        has_had_peers = self._member_list.others or self._member_list.departed
        if has_had_peers or self._limits.join_timeout_ms is not None or self._jobs.has_vanishing_journal:
            self._deadlines.successor_until_ms = now_ms + self._limits.successor_wait_ms
        if self._limits.is_development:
            self._departure.record_intention()

    def announce_leaving(self, member: Member) -> None:
        """Notify a member that this node is leaving."""
        self._effects.send_reliable(member.incarnation, leave_announcement(self._member_list.local.incarnation))

    def become_recovery_node(self) -> None:
        """Mark this node as a temporary node that only recovers jobs from a journal.

        Such a node announces from the start that it is leaving, so other members give it no shards or replicas.
        """
        self._placement.skips_graceful_leavers = True
        local = self._member_list.local
        # The disk does not count as durable, because the journal is deleted once it has been recovered.
        local.info = replace(local.info, durable_disk=False, is_recovery_node=True)

    def handle_client_activity(self, client: Incarnation, now_ms: int) -> None:
        """Record that a client is active. If the node is shutting down, notify the client of the shutdown instead."""
        if self.is_active:
            self._clients.notify(client, now_ms)
        else:
            self._clients.record_activity(client, now_ms)

    def handle_process_pause(self, paused_ms: int, now_ms: int) -> None:
        """Extend the shutdown deadline after this process was stalled for `paused_ms`."""
        if self.is_active:
            self._deadlines.extend_after_pause(paused_ms, now_ms)

    def decide_last_chance(self) -> None:
        """Decide whether the ready jobs cannot wait for another node. Call this before jobs are assigned."""
        if self.is_active:
            self._jobs.decide_last_chance()

    def deadline_ms(self) -> int | None:
        """Return the next time at which the shutdown can advance, or None if the node is not shutting down."""
        if not self.is_active or self.reason_to_stay is Stay.THREADS:
            return None
        deadlines = self._deadlines
        until_ms = deadlines.extended_until_ms if self._shards.has_role(Role.VERIFYING) else deadlines.until_ms
        if deadlines.stop_by_ms is not None:
            is_stopping_runs = self._assignments.has_stoppable_runs
            until_ms = max(until_ms, deadlines.stop_by_ms) if is_stopping_runs else deadlines.extended_until_ms
        last_start_ms = deadlines.last_start_ms if self._journal.is_enabled or self._member_list.others else None
        return earliest(until_ms, last_start_ms, self._clients.lingers_until_ms, deadlines.successor_until_ms)

    def process_pending(self, now_ms: int) -> None:
        """Advance the shutdown: hand shards off, wait for running jobs, and leave when done or at the deadline.

        If no member can take the shards, the node may continue to run their ready jobs instead.
        """
        if not self.is_active:
            return
        self._deadlines.expire(now_ms)
        self._clients.expire(now_ms)
        self._await_runs(now_ms)
        successor = self._successors.choose()
        self._pass_work_on(successor, now_ms)
        is_in_time = self._deadlines.stop_by_ms is None and now_ms < self._deadlines.until_ms
        reason = self._why_wait(successor, now_ms) if is_in_time else None
        self.reason_to_stay = reason or self._interrupt(successor, now_ms, is_in_time=is_in_time)
        if self.reason_to_stay is None:
            lost = self._departure.leave(self._peers_at_start, now_ms)
            for caller in self._callers:
                self._effects.reply(caller, LeaveResult(lost))
            self._callers = []

    def _await_runs(self, now_ms: int) -> None:
        """Postpone the deadline while this node runs a job that could not start again. Other jobs do not get longer."""
        deadlines = self._deadlines
        is_due = deadlines.is_overtime or now_ms >= deadlines.until_ms
        if not (is_due and deadlines.awaits_runs) or deadlines.stop_by_ms is not None:
            return
        runs = [assignment.run for assignment in self._assignments.in_flight.values() if assignment.has_started]
        awaited = {run.job: run.header.task for run in runs if self._member_list.cannot_restart(run.header)}
        if awaited and not deadlines.is_overtime:
            deadlines.is_overtime, deadlines.until_ms = True, now_ms + AFTER_RUNS_MS
            self._effects.emit(DrainExtended(len(awaited), min(awaited.values())))
            for run in runs:
                if run.job not in awaited:
                    self._effects.stop(run.job, requeue=True)
        # A run that waits for a job which no node will start would never end.
        elif (awaited or self._had_awaited_runs) and not self._jobs.must_run_awaited_jobs:
            deadlines.until_ms = now_ms + AFTER_RUNS_MS
        self._had_awaited_runs = bool(awaited)

    def _pass_work_on(self, successor: Member | None, now_ms: int) -> None:
        """Hand the shards to the successor, if there is one, and decide whether this node still starts jobs."""
        if self._jobs.starts_jobs(successor):
            self._capacity.accepts_jobs = True
        else:
            self._capacity.refuse_jobs()
        if self._deadlines.stop_by_ms is None:
            self._member_list.shutdown.enter(Stage.DRAINING if successor is None else Stage.HANDING_OFF)
        if successor is not None:
            self._successors.hand_off(successor, now_ms)
        else:  # Other draining members may need a job from this node.
            self._assignment_checks.check_often(now_ms)

    def _why_wait(self, successor: Member | None, now_ms: int) -> Stay | None:
        """Return why this node stays, before its deadline."""
        if self._journal.is_stalled and successor is None:
            # Everything else needs a write, and a job whose end is not recorded runs again in any case. A server that
            # waited for the disk would be down until the deadline.
            runs = self._assignments.in_flight.values()
            return Stay.OWN_RUNS if any(self._member_list.cannot_restart(item.run.header) for item in runs) else None
        if reason := self._reasons.unfinished_work():
            return reason
        if successor is None and (reason := self._reasons.without_successor()):
            if not self._has_reported_wait:
                self._report_wait(now_ms)
            return reason
        return self._reasons.hand_history_over()

    def _interrupt(self, successor: Member | None, now_ms: int, *, is_in_time: bool) -> Stay | None:
        """Interrupt the jobs that are still running, and return why this node stays nevertheless."""
        deadlines = self._deadlines
        may_extend = now_ms < deadlines.extended_until_ms
        if may_extend and self._shards.has_role(Role.VERIFYING):
            return Stay.VERIFYING
        if deadlines.stop_by_ms is None:
            deadlines.stop_by_ms = now_ms + STOP_MS
            self._member_list.shutdown.enter(Stage.INTERRUPTING)
            self._runs.interrupt_all()
        is_stopping = now_ms < deadlines.stop_by_ms
        if is_stopping and self._assignments.has_stoppable_runs:
            return Stay.INTERRUPTED_RUNS
        # Without a successor or a journal, the job cannot start again.
        if (successor is not None or self._journal.is_enabled) and self._assignments.has_unstoppable_runs:
            if self.reason_to_stay is not Stay.THREADS:  # The process may end at any time from now on.
                self._departure.record_intention()
            return Stay.THREADS
        return self._reasons.after_deadline() if is_stopping and may_extend and not is_in_time else None

    def _report_wait(self, now_ms: int) -> None:
        """Report once why this node has not stopped yet, in case it is killed before its final report."""
        until_ms = self._deadlines.successor_until_ms
        if until_ms is None or not self._jobs.has_vanishing_journal or self._jobs.has_work():
            return
        if jobs := self._losses.count(has_journal=True):
            self._has_reported_wait = True
            self._effects.emit(AwaitingSuccessor(jobs, min(until_ms, self._deadlines.until_ms) - now_ms))
