"""Graceful shutdown: the node hands its shards off, lets running jobs finish, and then leaves the cluster.

The node first moves its shards to a member that stays in the cluster (the successor). If the process is killed after
that, only the jobs that still run in it are affected. Running jobs and the application can use the node until it has
left. Clients are redirected to other nodes.

A stopping node starts no job that would not survive an interruption (`MemberList.may_start`), unless the job cannot
wait for another node.

If all members are stopping, the node of a script first runs the jobs that are ready, because the script may never start
again. So does a node whose jobs no disk could keep (`_keeps_ready_jobs`). What happens to the other jobs depends on the
disks:

- A node with a durable disk keeps its jobs in its journal. It leaves after the nodes that have no durable disk.
- Any other node hands its jobs to a member with a durable disk, if there is one.
- Otherwise, a node with a journal keeps its jobs, because its disk may last although that was not declared. It waits a
  while for a new node that can take them. If none joins, it reports how many jobs it leaves behind.
- A node without a journal hands its jobs to the oldest member. The oldest member also waits for a new node. If none
  joins, it reports how many jobs were lost. Nodes that reach their deadlines together leave from youngest to oldest, so
  that each lost job is reported once.

Until it has left, the node takes part in failovers. It keeps each replica until the shard has another backup. Before
the deadline, it does not leave while a reply waits for a commit.

At the shutdown deadline, the node interrupts the jobs that are still running. It leaves only after these jobs have
stopped, so that they count against their concurrency limits for as long as they run.
"""

from __future__ import annotations

from dataclasses import replace

from .api.calls import Calls
from .api.context import Context
from .api.inspection import Inspection
from .failover.recovery_query import SLOW_MEMBER_TIMEOUT_MS
from .limits import FULL_PERCENT
from .membership.departures import final_report
from .membership.member_list import Member
from .membership.shutdown import Stage
from .replication.log import ShardLog
from .replication.roles import Role
from .schema.effects import Caller
from .schema.entries import Orphaned
from .schema.events import AwaitingSuccessor, JobsLeftBehind
from .schema.ids import NodeId
from .schema.members import NO_TERM, Incarnation, ShardId
from .schema.messages import NO_REPLICA, ReplicaAck
from .schema.requests import NOTIFICATION_REF, ClientResponse, Leave, LeaveResult, Refusal, Refused
from .schema.timestamps import earliest
from .schema.values import FinalReport
from .schema.waits import Blocker

CLIENTS_MAX_COUNT = 1_000
"""The maximum number of clients that a node notifies when it leaves. Only the latest are notified."""
CLIENT_IDLE_MS = 10_000
"""A stopping node sends a shutdown notice only to the clients that were active within this many milliseconds.

The other clients connect to another node when they notice that their connection is closed.
"""
LINGER_MS = 200
"""How long a stopping node keeps serving after it has sent a shutdown notice to a client.

The delay lets requests that the client has already sent arrive.
"""
# The extension lets the node process pending messages and report its finished jobs, which would otherwise run again. It
# is longer than the time for which a failover waits for the reply of a slow member.
DEADLINE_EXTENSION_MS = SLOW_MEMBER_TIMEOUT_MS + 500
"""The maximum time by which the deadline of a graceful shutdown is extended.

The deadline is extended after the event loop was blocked, while the node checks whether it is still the primary of its
shards, while it cannot tell which lost jobs it must report, while an at-most-once job may be on its way to it, and
while its journal would be left with an outdated shard.
"""
LAST_START_PERCENT = 75
"""The percentage of the graceful shutdown timeout after which the node stops starting jobs.

A job that started later might be interrupted at the deadline. The node still starts jobs that would otherwise be lost,
because neither another member nor a journal can keep them.
"""
STOP_MS = 4_000
"""How long a stopping node waits for interrupted jobs to stop. The executor stops them by force within this time."""


class Draining:
    """The graceful shutdown of this node."""

    def __init__(self, context: Context, calls: Calls, inspection: Inspection) -> None:
        self._context = context
        self._effects = context.effects
        self._journal = context.journal
        self._handoffs = context.placement.handoffs
        self._member_list = context.members
        self._shards = context.shards
        self._shutdown = context.members.shutdown
        self._calls = calls
        self._worker = context.worker
        self._inspection = inspection
        self.has_waiting_jobs = False  # a running job is waiting for another job's result
        self._stop_by_ms: int | None = None  # set once the runs have been interrupted
        self._callers: list[Caller] = []
        self._will_restart = False
        self._until_ms = 0
        self._last_start_ms: int | None = None  # None once it has passed
        self._clients: dict[Incarnation, int] = {}
        self._lingers_until_ms: int | None = None
        self._expects_successor_until_ms: int | None = None
        self._has_reported_wait = False
        self._peers_at_start: tuple[NodeId, ...] = ()

    def handle_client_activity(self, incarnation: Incarnation, now_ms: int) -> None:
        """Record that a client is active. If the node is shutting down, notify the client of the shutdown instead."""
        if self._callers:
            self._notify_client(incarnation, now_ms)
            return
        self._clients.pop(incarnation, None)
        self._clients[incarnation] = now_ms
        if len(self._clients) > CLIENTS_MAX_COUNT:
            del self._clients[next(iter(self._clients))]

    def begin(self, caller: Caller, call: Leave, now_ms: int) -> None:
        """Start the graceful shutdown, or change its deadline if the shutdown has already started."""
        if not self._callers:
            for member in self._member_list.others:
                self.announce_leaving(member)
            self._peers_at_start = tuple(member.incarnation.node for member in self._member_list.peers)
            # A node that has always been alone expects no successor, unless its settings suggest a container.
            limits, has_had_peers = (
                self._shards.own.shard.limits,
                self._member_list.others or self._member_list.departed,
            )
            if has_had_peers or limits.join_timeout_ms is not None or self._has_vanishing_journal:
                self._expects_successor_until_ms = now_ms + limits.successor_wait_ms
            if limits.is_development:
                self._record_intention_to_leave()
        if self._shutdown.stage is Stage.RUNNING:
            self._shutdown.enter(Stage.DRAINING)
            self._handoffs.refused_by.clear()
            self._member_list.clear_matches()
        self._context.placement.skips_graceful_leavers = self._journal.is_current
        self._calls.resume_deferred(now_ms)
        self._context.replicas.leave()
        for incarnation, active_at_ms in self._clients.items():
            if now_ms - active_at_ms < CLIENT_IDLE_MS:
                self._notify_client(incarnation, now_ms)
        self._clients.clear()
        self._callers.append(caller)
        self._will_restart |= call.will_restart
        self._until_ms = now_ms + call.within_ms
        if len(self._callers) == 1 or self._last_start_ms is not None:
            self._last_start_ms = now_ms + call.within_ms * LAST_START_PERCENT // 100

    def _record_intention_to_leave(self) -> None:
        """Journal an empty final report, so that a kill during the shutdown does not count against the running jobs."""
        local = self._member_list.local.incarnation
        reports = self._journal.final_reports
        kept = [report for report in reports if report.worker.node != local.node or report.reports or report.unstarted]
        self._journal.set_final_reports([*kept, FinalReport(local, [], [])])

    def become_recovery_node(self) -> None:
        """Mark this node as a temporary node that only recovers jobs from a journal.

        Such a node announces from the start that it is leaving, so other members give it no shards or replicas.
        """
        self._context.placement.skips_graceful_leavers = True
        local = self._member_list.local
        # The disk does not count as durable, because the journal is deleted once it has been recovered.
        local.info = replace(local.info, durable_disk=False, is_recovery_node=True)

    @property
    def _has_vanishing_journal(self) -> bool:
        """Whether this node has a working journal, on a disk that may vanish together with the node."""
        local = self._member_list.local.info
        return self._journal.is_current and not (local.durable_disk or local.is_recovery_node)

    def announce_leaving(self, member: Member) -> None:
        """Notify a member that this node is leaving."""
        self._effects.send_reliable(member.incarnation, self._announcement)

    @property
    def _announcement(self) -> ReplicaAck:
        return ReplicaAck(ShardId("own", self._member_list.local.incarnation, NO_TERM), NO_REPLICA, is_leaving=True)

    def _notify_client(self, client: Incarnation, now_ms: int) -> None:
        self._effects.send(client, ClientResponse(NOTIFICATION_REF, Refused(Refusal.LEAVING, "the node is stopping")))
        self._lingers_until_ms = now_ms + LINGER_MS

    @property
    def is_active(self) -> bool:
        """Whether the graceful shutdown has started, and the node has not left the cluster yet."""
        return bool(self._callers)

    def handle_process_pause(self, paused_ms: int, now_ms: int) -> None:
        """Extend the shutdown deadline after this process was stalled for `paused_ms`."""
        if self._callers:
            self._until_ms = max(self._until_ms, now_ms + min(paused_ms, DEADLINE_EXTENSION_MS))

    def deadline_ms(self) -> int | None:
        """Return the next time at which the shutdown can advance, or None if the node is not shutting down."""
        if not self._callers:
            return None
        until_ms = self._until_ms + DEADLINE_EXTENSION_MS if self._shards.has_role(Role.VERIFYING) else self._until_ms
        if self._stop_by_ms is not None:
            is_stopping_runs = self._worker.assignments.has_stoppable_runs
            until_ms = max(until_ms, self._stop_by_ms) if is_stopping_runs else self._until_ms + DEADLINE_EXTENSION_MS
        last_start_ms = self._last_start_ms if self._journal.is_current or self._member_list.others else None
        return earliest(until_ms, last_start_ms, self._lingers_until_ms, self._expects_successor_until_ms)

    def process_pending(self, now_ms: int) -> None:
        """Advance the shutdown: hand shards off, wait for running jobs, and leave when done or at the deadline.

        If no member can take the shards, the node may continue to run their ready jobs instead.
        """
        if not self._callers:
            return
        if self._last_start_ms is not None and now_ms >= self._last_start_ms:
            self._last_start_ms = None
        successor = self._choose_successor()
        if self._starts_jobs(successor):
            self._worker.capacity.accepts_jobs = True
        else:
            self._worker.capacity.refuse_jobs()
        if self._stop_by_ms is None:
            self._shutdown.enter(Stage.DRAINING if successor is None else Stage.HANDING_OFF)
        if successor is not None:
            for log in list(self._shards):
                if log.role is not Role.SERVING or (log.shard.is_blank and log.name != "delayed"):
                    continue
                # After the deadline a backup can take over, but that would leave an outdated shard in the journal.
                if now_ms < self._until_ms or self._journal.is_current or not self._has_staying_replica(log):
                    target = self._caught_up_backup(log) or successor.incarnation
                    self._handoffs.hand_off(log, target, now_ms)
        else:  # Other draining members may need a job from this node.
            self._context.dispatcher.check_often(now_ms)
        if self._lingers_until_ms is not None and now_ms >= self._lingers_until_ms:
            self._lingers_until_ms = None
        if self._expects_successor_until_ms is not None and now_ms >= self._expects_successor_until_ms:
            self._expects_successor_until_ms = None
        owes_answers = self._lingers_until_ms is not None or self._calls.owes_answers or self._awaits_commit
        busy = owes_answers or self._is_moving_shards or self._worker.assignments.is_busy or self._may_miss_assignment()
        busy = busy or self._shards.own.role is not Role.SERVING or self._context.replicas.are_needed(self._member_list)
        busy = busy or self._context.placement.gate.is_undecided  # The journal's shard would count as outdated.
        is_draining = self._stop_by_ms is None and now_ms < self._until_ms
        if is_draining and (busy or (successor is None and self._should_wait())):
            if not (busy or self._has_reported_wait):
                self._report_wait(now_ms)
            return
        if is_draining and self._calls.history.delays_leaving():
            return
        if now_ms < self._until_ms + DEADLINE_EXTENSION_MS and self._shards.has_role(Role.VERIFYING):
            return
        if self._stop_by_ms is None:
            self._stop_by_ms = now_ms + STOP_MS
            self._shutdown.enter(Stage.INTERRUPTING)
            self._worker.runs.interrupt_all()
        is_extended = not is_draining and now_ms < self._until_ms + DEADLINE_EXTENSION_MS and self._needs_extension()
        if now_ms >= self._stop_by_ms or not (self._worker.assignments.has_stoppable_runs or is_extended):
            self._leave(now_ms)

    @property
    def _awaits_commit(self) -> bool:
        """Whether a reply, such as a job's result or the confirmation of a cancellation, waits for a commit."""
        return any(log.commit_waiters for log in self._shards)

    def _may_miss_assignment(self) -> bool:
        """Return whether an at-most-once job may be on its way here. Its next primary would have to give it up."""
        local, link = self._member_list.local, self._context.membership.link
        if not (local.has_workers and any(spec.once for spec in local.specs.values())):
            return False
        # A member's acknowledgement of the announcement follows all the assignments that it has sent before.
        peers = [member.incarnation for member in self._member_list.peers if not member.is_lagging]
        return any(self._announcement in link.unacked_messages(peer) for peer in peers)

    def _needs_extension(self) -> bool:
        if self._may_miss_assignment():
            return True
        if self._journal.is_current:
            return any(map(self._context.placement.would_continue_elsewhere, self._shards))
        return self._is_loss_undecided()

    def _is_loss_undecided(self) -> bool:
        """Return whether jobs that will be lost may still move between this node and another stopping member.

        A node relies on an older backup to report its jobs (see `Inspection.count_lost_on_leave`). If that backup
        left at the same moment, neither would report them. If an older primary left first, both would.
        """
        local, peers = self._member_list.local, self._member_list.peers
        if any(member.info.durable_disk or not member.is_leaving for member in peers):
            return False
        has_jobs = self._shards.jobs_count > 0 or any(len(replica.shard) for _, replica in self._context.replicas)
        awaits_backup = any(backup.acked_index < 0 for log in self._shards for backup in log.backups.values())
        return has_jobs and (self._is_moving_shards or awaits_backup or any(map(local.is_older_than, peers)))

    @property
    def _is_moving_shards(self) -> bool:
        return self._shards.has_role(Role.HANDING_OFF) or self._context.placement.takeover.is_busy

    def _report_wait(self, now_ms: int) -> None:
        """Say once why this node has not stopped yet, in case it is killed before its final report."""
        until_ms = self._expects_successor_until_ms
        if until_ms is None or not self._has_vanishing_journal or self._has_work():
            return
        if jobs := self._inspection.count_lost_on_leave(has_journal=True):
            self._has_reported_wait = True
            self._effects.emit(AwaitingSuccessor(jobs, min(until_ms, self._until_ms) - now_ms))

    @property
    def _must_run_awaited_jobs(self) -> bool:
        """Whether a running job waits for another job, and no member that stays could run that job."""
        others = self._member_list.others
        return self.has_waiting_jobs and not any(member.has_workers and not member.is_leaving for member in others)

    def decide_last_chance(self) -> None:
        """Decide whether the ready jobs cannot wait for another node. Call this before jobs are assigned."""
        if not self._callers:
            return
        is_kept = self._journal.is_current or any(
            (member.info.durable_disk or not member.is_leaving) and member.incarnation not in self._handoffs.refused_by
            for member in self._member_list.peers
        )
        is_last_chance = not is_kept or self._must_run_awaited_jobs
        if is_last_chance != self._member_list.is_last_chance:
            self._member_list.is_last_chance = is_last_chance
            self._member_list.clear_matches()

    def _starts_jobs(self, successor: Member | None) -> bool:
        """Return whether this node may still start new jobs at this stage of its graceful shutdown."""
        if self._stop_by_ms is not None:
            return False
        if self._last_start_ms is None and (successor is not None or self._journal.is_current):
            return False
        if self._must_run_awaited_jobs:
            return True
        return successor is None and not self._keeps_ready_jobs

    @property
    def _keeps_ready_jobs(self) -> bool:
        """Whether this node leaves its ready jobs in its journal for its next start, instead of running them first."""
        is_durable = self._member_list.local.info.durable_disk
        has_next_start = self._context.limits.is_development or (self._will_restart and is_durable)
        return self._journal.can_keep_ready_jobs or (has_next_start and self._journal.is_current)

    def _leave(self, now_ms: int) -> None:
        """Leave the cluster: notify all members, and reply to the callers that requested the shutdown."""
        self._calls.transfers.hold_unconfirmed(self._peers_at_start)
        self._context.placement.handle_leaving(now_ms)
        self._shutdown.enter(Stage.LEFT)
        self._calls.resume_deferred(now_ms)
        # A leaving member may have no journal, unless it is durable. It would then run the jobs of its replicas.
        is_last = all(member.is_leaving and member.info.durable_disk for member in self._member_list.peers)
        local, worker = self._member_list.local.incarnation, self._worker
        report = final_report(local, list(worker.rejected.jobs), worker.assignments.unacked_reports)
        is_final = is_last and all(log.role is Role.SERVING for log in self._shards)
        self._journal.finish(self._reports_to_keep(report), is_final=is_final)
        lost = 0 if self._journal.is_current else self._inspection.count_lost_on_leave(has_journal=False)
        if self._has_vanishing_journal and (left_behind := self._inspection.count_lost_on_leave(has_journal=True)):
            self._effects.emit(JobsLeftBehind(left_behind))
        for log in self._shards:
            if self._journal.is_current and log.role is Role.SERVING:
                self._context.dispatcher.return_unsent(log, now_ms)
                self._requeue_own_runs(log, now_ms)
            # After a journal failure, keep the replicas: the node may restart from a journal that lacks the last
            # entries.
            if log.shard.is_blank and not self._journal.has_failed:
                self._context.replication.retire(log)
            else:
                self._context.replication.flush(log, now_ms)
                self._context.replication.restart(log)  # A backup takes over.
            # The peers would not learn of jobs that finish from now on, and will run them again. A shard that is not
            # being served may already have a new primary.
            if self._member_list.others or log.role is not Role.SERVING:
                log.become(Role.RETIRED)
        self._context.membership.leave(report)
        for caller in self._callers:
            self._effects.reply(caller, LeaveResult(lost))
        self._callers = []

    def _reports_to_keep(self, report: FinalReport) -> list[FinalReport]:
        """Return the final reports for the journal. `report` is that of this process."""
        departures = self._context.membership.departures
        unserved = [log for log in self._shards if log.role is not Role.SERVING]
        if not (unserved or report.reports or all(member.is_leaving for member in self._member_list.peers)):
            return []  # The cluster continues, and receives all that it needs.
        # A process that has worked alone has nothing to report. The primaries of the one before may still be absent.
        is_empty = not (report.reports or report.unstarted or any(report.worker == log.primary for log in unserved))
        copies = [log.shard for log in unserved] + [replica.shard for _, replica in self._context.replicas]
        workers = {worker: None for shard in copies for worker in shard.jobs.assigned_counts}
        others = [departures.report_of(worker) for worker in workers if worker.node != report.worker.node]
        return list(filter(None, [departures.own_report if is_empty else report, *others]))

    def _requeue_own_runs(self, log: ShardLog, now_ms: int) -> None:
        """Requeue the jobs that are still running on this node because they could not be interrupted.

        Otherwise the node would count these jobs as crashed when it restarts from its journal.
        """
        local = self._member_list.local.incarnation
        runs = [item for item in log.shard.jobs.records.values() if item.worker == local]
        # The restart finishes the others as lost or cancelled, without counting a crash.
        jobs = [item.job for item in runs if not (item.header.once or item.target or item.cancel_requested)]
        self._context.reports.record_stopped_runs([item for item in runs if item.job not in jobs])
        if jobs:
            log.append(Orphaned(jobs, []))
            self._context.reports.process_pending(log, now_ms)  # The engine does nothing more after it has left.

    def _has_staying_replica(self, log: ShardLog) -> bool:
        """Return whether the shard has a backup that could take it over: one that is in sync and is not leaving."""
        members = [
            self._member_list.get(incarnation) for incarnation, item in log.backups.items() if item.acked_index >= 0
        ]
        return any(member is not None and not member.is_leaving for member in members)

    def _choose_successor(self) -> Member | None:
        """Return the member that should receive this node's shards, or None if this node should keep them for now.

        This is normally the oldest member that is not leaving, and preferably one that has a durable disk.
        """
        local = self._member_list.local
        members = [member for member in self._member_list.peers if member.incarnation not in self._handoffs.refused_by]
        successor = min(
            members,
            key=lambda member: (_unfitness(member), member.join_number, member.incarnation),
            default=None,
        )
        if successor is None or not successor.is_leaving:
            return successor
        # All members are leaving. Shards move only towards durable disks, so that none is handed back and forth.
        if local.info.durable_disk and not successor.info.durable_disk:
            return None
        if successor.info.durable_disk and not (local.info.durable_disk or local.info.is_recovery_node):
            can_jobs_wait = self._will_restart or self._journal.can_keep_ready_jobs
            runs_jobs = self._last_start_ms is not None and not can_jobs_wait and self._has_work()
            return None if runs_jobs else successor
        return None if local.is_older_than(successor) or self._journal.is_current or self._has_work() else successor

    def _caught_up_backup(self, log: ShardLog) -> Incarnation | None:
        """Return a backup to which the shard can be handed off, or None.

        The backup must have a complete replica and must not be leaving.
        """
        candidates = [
            member
            for member in self._member_list.peers
            if not (member.is_leaving or member.is_lagging or member.incarnation in self._handoffs.refused_by)
        ]
        # The delayed shard must go to the best successor. Age counts only if the shard is cheap to send.
        if log.name == "delayed":
            best = self._choose_successor() if len(log.shard) > self._context.limits.at_once_count else None
            candidates = [member for member in candidates if best and _unfitness(member) == _unfitness(best)]
        return next(
            (
                member.incarnation
                for member in sorted(candidates, key=lambda member: not member.info.durable_disk)
                if self._context.replication.has_full_replica(log, member.incarnation)
            ),
            None,
        )

    def _should_wait(self) -> bool:
        """Return whether this node should wait longer before it leaves the cluster.

        Waiting is useful if a job can still finish, or if another member might still take over this node's shards.
        """
        if self._worker.assignments.is_busy or any(
            incarnation in self._member_list for log in self._shards for incarnation in log.shard.jobs.assigned_counts
        ):
            return True  # The results of assigned jobs must be recorded here.
        are_others_leaving = any(member.is_leaving for member in self._member_list.peers)
        if are_others_leaving and self._context.ownership.is_local:
            return True  # The owner leaves last: jobs on other members may still enqueue delayed jobs or workflows.
        if self._journal.is_current:
            return (self._has_work() and self._worker.capacity.accepts_jobs) or self._expects_handoff()
        successor_may_come = are_others_leaving or self._expects_successor_until_ms is not None
        return self._has_work() or (successor_may_come and self._shards.jobs_count > 0)

    def _expects_handoff(self) -> bool:
        """Return whether this node, which has a journal, may still receive a shard or be able to hand one off."""
        if self._has_vanishing_journal:
            return self._expects_successor_until_ms is not None and self._shards.jobs_count > 0
        return self._member_list.local.info.durable_disk and any(
            member.is_leaving and not member.info.durable_disk for member in self._member_list.peers
        )

    def _has_work(self) -> bool:
        """Return whether this node can start a ready job before the deadline. Jobs that are due later do not count."""
        local = self._member_list.local
        if Blocker.HOST_JOURNALS in self._context.readiness:
            return False  # The next node finds the jobs in the journal.
        return local.has_workers and any(
            local.spec_for(work)
            and local.serves(work[2])
            and self._member_list.may_start(local, work)
            and not self._member_list.pauses.is_paused(work)
            for log in self._shards
            for work in log.shard.queue.work_that_may_start(self._until_ms)
        )


def _unfitness(member: Member) -> tuple[bool, ...]:
    """Return a key that sorts the better successors first."""
    is_full = member.full_percent > FULL_PERCENT
    return member.is_leaving, member.is_lagging, is_full, not member.info.durable_disk, member.is_slow
