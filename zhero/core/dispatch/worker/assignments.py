"""The jobs that this node runs as a worker. The primary of such a job can be this node or another member.

An *assignment* is a job that a primary has given to a worker. An assignment never times out: it lasts until the job
stops running. The worker then sends the result to the primary in a *report*. The worker keeps the report until the
primary acknowledges that the result is committed. If the job's shard moves to a new primary, the worker reports to the
new primary instead.

The number of assignments is bounded by the capacity of the executor.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from ....errors import Bug
from ...effect_buffer import EffectBuffer
from ...lazy_dataclass import dataclass
from ...limits import LARGE_BYTES
from ...membership.member_list import MemberList, SlotPool
from ...readiness import Readiness
from ...replication.backup import Replicas
from ...replication.log import LocalShards, ShardLog
from ...rules.definitions import name_among
from ...schema.ids import JobId
from ...schema.members import Incarnation, ShardId
from ...schema.messages import (
    ActiveAssignment,
    ActiveAssignments,
    AssignJobs,
    AssignmentsMissing,
    CannotStop,
    CheckAssignments,
    JobsRejected,
    RecallJobs,
    ReportsAcked,
    ReturnJobs,
    RunsFinished,
    RunsObsolete,
    RunsStarted,
    ShardMoved,
)
from ...schema.values import ProgressReport, Run, RunReport
from ...schema.waits import Blocker
from ..shard_moves import ShardMoves
from .flow_control import FlowControl
from .start_gate import StartGate

UNACKED_MAX_COUNT = 100_000
"""The limit on job results that a worker keeps while it waits for their acknowledgement.

Above this limit, the worker drops the results that belong to primaries that have died or left.
"""
FENCED_MAX_COUNT = 10_000
"""The maximum number of shards that a worker remembers as *fenced*.

A shard is fenced while another node takes it over. The worker rejects new jobs from the shard's old primary. The oldest
is forgotten first.
"""
REJECTED_MAX_COUNT = 10_000
"""The maximum length of a worker's list of jobs that it sent back to a primary without starting them.

The oldest is forgotten first, and may count as started if its primary dies at that moment.
"""
ASSIGNMENTS_PER_MESSAGE = 500


@dataclass(slots=True)
class Assignment:
    """A job that is assigned to this node.

    Attributes:
        shard_id: The shard of the job, or None if no primary needs the job's result any more.
        started_at_ms: When the executor started the job, or None if it has not.
        progress: The progress that the job has reported last, or None.
        report: The result of the finished job. It is kept until the primary acknowledges it.
        started_as_attempt: The attempt number with which the executor started the job. This field is 0 unless the job
            was assigned again, with a new attempt number, while it was running.
        is_orphaned: Whether this node has declared the job's primary dead, and the job has no new primary yet.
        is_unstoppable: Whether the executor is unable to interrupt the job.
        assigned_by: The shard that assigned the job, if the job has moved to another shard since.
    """

    shard_id: ShardId | None
    run: Run
    started_at_ms: int | None = None
    report: RunReport | None = None
    started_as_attempt: int = 0
    is_orphaned: bool = False
    is_unstoppable: bool = False
    progress: ProgressReport | None = None
    assigned_by: ShardId | None = None

    @property
    def has_started(self) -> bool:
        return self.started_at_ms is not None


class Assignments:
    """The jobs that this node runs as a worker, and the job results that the primaries have not acknowledged yet.

    Args:
        shards: The shards whose primary is this node.
        start_gate: The component through which jobs from other primaries are started, and running jobs are stopped.

    Attributes:
        moves: A record of the shards that have moved to a new primary.
        unreported_jobs: Returns the jobs that the executor has started or finished, but not reported yet.
    """

    def __init__(
        self,
        member_list: MemberList,
        readiness: Readiness,
        effects: EffectBuffer,
        shards: LocalShards,
        replicas: Replicas,
    ) -> None:
        self._replicas = replicas
        self.start_gate = StartGate(effects, readiness, replicas.is_acked)
        self.moves = ShardMoves()
        self.unreported_jobs: Callable[[], Collection[JobId]] = tuple
        self._flows = {name: FlowControl(pool, member_list, effects) for name, pool in member_list.local.pools.items()}
        self._member_list = member_list
        self._readiness = readiness
        self._active_log = shards.get_active
        self._effects = effects
        self._pending_work = effects.pending_work
        self._in_flight: dict[JobId, Assignment] = {}
        self._unacked: dict[JobId, Assignment] = {}
        self._queued: dict[JobId, Assignment] = {}  # assignments that wait for an earlier run of the same job to end
        # The jobs returned unstarted on their first attempt, oldest first. False once a check has returned a job again.
        self._rejected: dict[JobId, bool] = {}
        self.last_occurrences: dict[str, int] = {}  # task -> highest occurrence number ever assigned to this node
        self._newly_local: set[ShardId] = set()  # shards that just became local and may have unacknowledged reports
        self._reports: dict[tuple[ShardId, str], list[RunReport]] = {}  # by shard and slot pool
        self._started: dict[ShardId, list[JobId]] = {}
        self._progress: dict[ShardId, dict[JobId, ProgressReport]] = {}
        self._repeated_starts: dict[JobId, None] = {}  # jobs whose primary may not know that they are running
        # Shard -> the node that is taking it over; its assignments are rejected.
        self._fenced: dict[ShardId, Incarnation] = {}
        self.accepts_jobs = True  # a graceful shutdown decides this anew in each step

    # --- capacity and outgoing messages -------------------------------------------------------------------------------

    @property
    def in_flight_count(self) -> int:
        return len(self._in_flight) + len(self._queued)

    def runs(self) -> list[Run]:
        """Return the runs that the executor has."""
        return [assignment.run for assignment in self._in_flight.values()]

    def flow_of(self, pool: str) -> FlowControl:
        """Return the flow control of the slot pool that a primary has named, or of the pool that serves it."""
        return self._flows.get(pool) or self._flows[self._member_list.local.pool_for(pool).name]

    def free_capacity(self, pool: SlotPool) -> int:
        """Return the number of additional jobs that a slot pool of this node can accept now.

        Slots that this node has already offered to a primary do not count as free.
        """
        if not self.accepts_jobs or self._readiness.why_not_start:
            return 0
        offers = self._flows[pool.name].offered
        offered = sum(offers.values()) if offers else 0
        if not self._member_list.local.has_several_pools:
            return pool.capacity - len(self._in_flight) - len(self._queued) - offered
        pools = [assignment.run.pool for table in (self._in_flight, self._queued) for assignment in table.values()]
        return pool.capacity - pools.count(pool.name) - offered

    def local_capacity(self, pool: SlotPool) -> int:
        """Return the part of `free_capacity` that the jobs of this node's own shards may use."""
        return self.free_capacity(pool) - self._flows[pool.name].owes_slot

    def process_pending(self, has_local_work: Callable[[SlotPool], bool]) -> None:
        """Send job results to the primaries, start queued jobs, and offer free worker slots to waiting primaries.

        Args:
            has_local_work: Returns whether jobs in this node's own shards are also waiting for a slot of a pool.
        """
        self._send_reports()  # reports go first, or the window in a report would overwrite the offer
        if self._queued:
            for job in [job for job in self._queued if job not in self._in_flight]:
                self._start_queued(job)
        is_pending = bool(self._queued)
        for flow in self._flows.values():
            if flow.waiting or flow.throttled:
                flow.reclaim_offers()
                free_count = self.free_capacity(flow.pool)
                flow.offer_slots(free_count, free_count > 0 and has_local_work(flow.pool))
                is_pending = is_pending or bool(flow.waiting or flow.throttled)
        self._pending_work.assignments = is_pending

    def _send_reports(self) -> None:
        if self._started or self._progress:
            self._send_started()
        reports, self._reports = self._reports, {}
        for (shard_id, pool), finished in reports.items():
            size = 100 + 30 * len(finished) + sum([len(report.outcome.result) for report in finished])
            window = self._flows[pool].next_window(shard_id.primary, accepts_jobs=self.accepts_jobs)
            self._effects.send_reliable(shard_id.primary, RunsFinished(shard_id, finished, window, pool), size)

    def _report_again(self, assignment: Assignment) -> None:
        """Queue the unacknowledged result of a job for sending to its primary."""
        if assignment.shard_id is not None and assignment.report is not None:
            self._reports.setdefault((assignment.shard_id, assignment.run.pool), []).append(assignment.report)

    def _repeat_starts(self, shard_id: ShardId) -> None:
        """Schedule new start reports for the jobs of a shard. Its log records only that they are assigned."""
        self._repeated_starts.update((job, None) for job, item in self._in_flight.items() if item.shard_id == shard_id)
        self._pending_work.cluster = True

    def send_repeated_starts(self, now_ms: int) -> list[RunsStarted]:
        """Send the scheduled start reports to the primaries. Return those whose primary is this node."""
        jobs, self._repeated_starts = self._repeated_starts, {}
        running = [item for item in map(self._in_flight.get, jobs) if item is not None]
        reports: dict[ShardId, RunsStarted] = {}
        for item in sorted(running, key=lambda item: item.progress is None):  # The jobs with a progress come first.
            if item.shard_id is not None and item.started_at_ms is not None:
                report = reports.setdefault(item.shard_id, RunsStarted(item.shard_id, []))
                report.jobs.append(item.run.job)
                report.elapsed_ms.append(now_ms - item.started_at_ms)
                report.progress += [] if item.progress is None else [item.progress]
        local: list[RunsStarted] = []
        for shard_id, report in reports.items():
            primary = self._member_list.get(shard_id.primary)
            if primary is self._member_list.local:
                local.append(report)
            elif primary is not None:
                size = 60 + 30 * len(report.jobs) + sum([update.max_bytes for update in report.progress])
                self._effects.send_reliable(shard_id.primary, report, size)
        return local

    def _drop_reports(self, shard_id: ShardId) -> None:
        for pool in self._flows:
            self._reports.pop((shard_id, pool), None)

    def _return_jobs(
        self, primary: Incarnation, shard_id: ShardId, jobs: list[JobId], pool: str = "", check_index: int | None = None
    ) -> None:
        flow = self.flow_of(pool)
        window = flow.next_window(primary, accepts_jobs=self.accepts_jobs)
        self._effects.send_reliable(primary, ReturnJobs(shard_id, jobs, window, flow.pool.name, check_index))

    def _send_started(self) -> None:
        for shard_id, jobs in self._started.items():
            self._effects.send_reliable(shard_id.primary, RunsStarted(shard_id, jobs))
        for shard_id, progress in self._progress.items():
            size = 100 + sum([update.max_bytes for update in progress.values()])
            self._effects.send_reliable(
                shard_id.primary, RunsStarted(shard_id, list(progress), list(progress.values())), size
            )
        self._started, self._progress = {}, {}

    # --- accepting jobs -----------------------------------------------------------------------------------------------

    def accept_local(self, shard_id: ShardId, runs: list[Run]) -> None:
        """Accept and start jobs that this node has assigned to itself from one of its own shards, in one pool."""
        in_flight = self._in_flight
        flow = self._flows[runs[0].pool]
        flow.add_count(shard_id.primary, len(runs))
        if flow.waiting:
            flow.local_turn_count += 1
        to_start: list[Run] = []
        if self._rejected:
            self._forget_rejected(runs)
        for run in runs:
            if run.job in in_flight or run.number:
                self._add(Assignment(shard_id, run), to_start)
            else:
                in_flight[run.job] = Assignment(shard_id, run)
                to_start.append(run)
        self._effects.start(to_start)

    def _add(self, assignment: Assignment, to_start: list[Run]) -> None:
        """Store a newly assigned job, and append it to `to_start`, the list of jobs that the executor will start.

        If an earlier attempt of the job is still running here, the new attempt waits in a queue instead. This method
        does not update the job counts of flow control; the caller must do that first.
        """
        run = assignment.run
        if run.number:
            task = run.header.task
            self.last_occurrences[task] = max(run.number, self.last_occurrences.get(task, 0))
        if run.job in self._in_flight:
            self._queued[run.job] = assignment
            self._pending_work.assignments = True
        else:
            self._in_flight[run.job] = assignment
            to_start.append(run)

    def handle_assign_jobs(self, sender: Incarnation, message: AssignJobs, now_ms: int) -> None:
        """Accept jobs that another node assigns to this node.

        Jobs that this node cannot run, or has no capacity for, are sent back to the primary.
        """
        shard_id = message.shard_id
        self._effects.pacing.must_flush = True  # The jobs may block the event loop.
        flow_control = self._flows[message.pool] if message.pool in self._flows else self.flow_of(message.pool)
        pool = flow_control.pool
        offered_count = flow_control.offered.pop(sender, 0)
        returned: list[JobId] = []
        to_start: list[Run] = []
        specs, in_flight, queued, unacked = self._member_list.local.specs, self._in_flight, self._queued, self._unacked
        is_fenced = shard_id in self._fenced
        initial_capacity = capacity = self.free_capacity(pool)
        runs = message.runs if message.pool == pool.name else replace(message, pool=pool.name).runs
        if self._rejected:
            self._forget_rejected(runs)
        for run in runs:
            job = run.job
            lacks_params = message.omits_params and not self._restore_params(shard_id, run)
            has_task = run.header.task in specs or name_among(specs, run.header.task, run.header.definition)
            if is_fenced or lacks_params or job in queued or not has_task:
                returned.append(job)
            elif job in in_flight and self._adopt_running(shard_id, run):
                continue
            elif capacity > 0 and self._member_list.may_start_here(run.header):
                capacity -= 1
                if job in unacked:
                    del unacked[job]
                if job in in_flight or run.number:
                    self._add(Assignment(shard_id, run), to_start)
                else:
                    in_flight[job] = Assignment(shard_id, run)
                    to_start.append(run)
            else:
                returned.append(job)
        flow_control.add_count(sender, initial_capacity - capacity)
        if offered_count and message.offered_total:
            flow_control.keep_later_offers(sender, message.offered_total, min(offered_count, capacity))
        self.start_gate.start(to_start, shard_id, message.after_index)
        if returned:
            self._remember_rejected(runs, returned)
            self._pending_work.assignments = True
            self._effects.send_reliable(
                sender, ReturnJobs(shard_id, returned, flow_control.throttle(sender), pool.name)
            )
        wants_slots = returned or (message.more and (flow_control.waiting or sender in flow_control.throttled))
        if wants_slots and self.accepts_jobs:
            flow_control.waiting[sender] = None

    def _restore_params(self, shard_id: ShardId, run: Run) -> bool:
        """Read a run's omitted arguments from the replica. Return False if this node has dropped that replica."""
        if not run.params and (replica := self._replicas.get(shard_id)) is not None:
            record = replica.shard.jobs.peek_record(run.job)
            run.params = b"" if record is None else record.params
        return bool(run.params)

    def reject_jobs(self, sender: Incarnation, message: AssignJobs) -> None:
        """Drop the jobs that the former primary of a shard has assigned. The new primary learns that by asking."""
        runs = message.runs
        self._forget_rejected(runs)
        self._remember_rejected(runs, [run.job for run in runs])
        self._request_check(self.moves.resolve(message.shard_id))
        flow_control = self.flow_of(message.pool)
        flow_control.offered.pop(sender, None)
        if self.accepts_jobs:
            flow_control.waiting[sender] = None
        self._pending_work.assignments = True

    def _request_check(self, shard_id: ShardId) -> None:
        """Ask the new primary of a shard to check the jobs that this worker has refused most recently."""
        # Returning them directly would be unsafe: that primary may be assigning them to this worker again.
        primary = self._member_list.get(shard_id.primary)
        if self._rejected and primary and primary is not self._member_list.local:
            jobs = self.rejected_jobs[-ASSIGNMENTS_PER_MESSAGE:]
            self._effects.send_reliable(shard_id.primary, JobsRejected(shard_id, jobs), 60 + 20 * len(jobs))

    def _remember_rejected(self, runs: Sequence[Run], returned: Collection[JobId]) -> None:
        """Remember that this worker sent the jobs in `returned` back to their primary without starting them."""
        # A primary that is handing off its shard may miss the `ReturnJobs` message. With this record, `handle_check`
        # can send the message again, to the next primary.
        returned = set(returned)
        # Only first attempts are safe: another primary may have an older record, of an attempt that did start.
        self._rejected.update((run.job, True) for run in runs if run.attempt == 1 and run.job in returned)
        while len(self._rejected) > REJECTED_MAX_COUNT:
            del self._rejected[next(iter(self._rejected))]

    @property
    def rejected_jobs(self) -> list[JobId]:
        """The jobs that this worker has sent back unstarted, oldest first."""
        return list(self._rejected)

    @property
    def unacked_reports(self) -> list[RunReport]:
        """The results that no primary has acknowledged, newest first."""
        return [item.report for item in reversed(self._unacked.values()) if item.report is not None]

    def rejected_among(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Return the ids in `jobs` that this worker has sent back unstarted."""
        # They stay in the list, because an older copy of their shard may still show them as assigned.
        return [job for job in jobs if job in self._rejected]

    def _forget_rejected(self, runs: Sequence[Run]) -> None:
        for run in runs:
            self._rejected.pop(run.job, None)

    def _adopt_running(self, shard_id: ShardId, run: Run) -> bool:
        """Try to reuse a job's running attempt for `run`, a new assignment of the same job. Return True on success.

        Reusing the attempt avoids running the job twice on this worker.
        """
        assignment = self._in_flight.get(run.job)
        old = None if assignment is None else assignment.shard_id
        if assignment is None or old is None:
            return False
        # Reuse is allowed only if the earlier assignment came from the same shard, from this node, or from a node that
        # is no longer a member.
        if (
            old != shard_id
            and old.primary.node != self._member_list.local.incarnation.node
            and old.primary in self._member_list
        ):
            return False
        self._decrease_count(assignment)
        run.pool = assignment.run.pool  # The attempt keeps its slot.
        self._flows[run.pool].add_count(shard_id.primary, 1)
        assignment.started_as_attempt = assignment.started_as_attempt or assignment.run.attempt
        assignment.shard_id, assignment.run, assignment.assigned_by = shard_id, run, None
        if assignment.has_started:
            self._started.setdefault(shard_id, []).append(run.job)
            self._repeated_starts[run.job] = None
            self._pending_work.assignments = self._pending_work.cluster = True
        return True

    # --- running and finishing ----------------------------------------------------------------------------------------

    def handle_started(self, jobs: Sequence[JobId], now_ms: int) -> list[JobId]:
        """Record that the executor has started `jobs`.

        Return the jobs whose primary is this node. For every other job, queue a notification to the job's primary.
        """
        local: list[JobId] = []
        for job in jobs:
            assignment = self._in_flight.get(job)
            if assignment is None or assignment.shard_id is None:
                continue
            assignment.started_at_ms = now_ms
            if assignment.shard_id.primary.node == self._member_list.local.incarnation.node:
                local.append(job)
            else:
                self._started.setdefault(assignment.shard_id, []).append(job)
                self._pending_work.assignments = True
        return local

    def handle_progress(self, updates: Mapping[JobId, ProgressReport]) -> dict[JobId, ProgressReport]:
        """Handle progress updates from running jobs. Return the updates of the jobs whose primary is this node.

        The other updates are queued for sending to their primaries.
        """
        local: dict[JobId, ProgressReport] = {}
        for job, progress in updates.items():
            assignment = self._in_flight.get(job)
            if assignment is None or assignment.shard_id is None:
                continue
            assignment.progress = progress
            if assignment.shard_id.primary.node == self._member_list.local.incarnation.node:
                local[job] = progress
            else:
                self._progress.setdefault(assignment.shard_id, {})[job] = progress
                self._pending_work.assignments = True
        return local

    def handle_finished(self, reports: Sequence[RunReport]) -> tuple[dict[ShardId, list[RunReport]], list[RunReport]]:
        """Handle the results of jobs that the executor has finished.

        If a job's primary is another node, the result is queued for sending to that node.

        Returns:
            A pair. The first item maps each of this node's own shards to the results of its jobs. The second item lists
            the results that no primary is waiting for.
        """
        local: dict[ShardId, list[RunReport]] = {}
        unknown: list[RunReport] = []
        in_flight = self._in_flight
        current_shard: ShardId | None = None
        is_local, pool = True, ""
        current_reports: list[RunReport] = []  # the reports for `current_shard`
        groups: list[tuple[ShardId, str, list[RunReport], bool]] = []
        for report in reports:
            assignment = in_flight.get(report.job)
            if assignment is None or (assignment.started_as_attempt or assignment.run.attempt) != report.attempt:
                unknown.append(report)
                continue
            if assignment.started_as_attempt:
                report = replace(report, attempt=assignment.run.attempt)
            del in_flight[report.job]
            if self._queued and report.job in self._queued:
                self._start_queued(report.job)
            if assignment.shard_id is None:
                unknown.append(report)
                continue
            if assignment.shard_id is not current_shard or assignment.run.pool != pool:
                current_shard, pool, current_reports = assignment.shard_id, assignment.run.pool, []
                is_local = self._active_log(current_shard) is not None
                groups.append((current_shard, pool, current_reports, is_local))
            current_reports.append(report)
            if not is_local or assignment.assigned_by is not None:  # A job that has moved may not have arrived yet.
                assignment.report = report
                self._unacked[report.job] = assignment
        for shard_id, pool, shard_reports, is_local in groups:
            self._flows[pool].add_count(shard_id.primary, -len(shard_reports))
            if is_local:
                local.setdefault(shard_id, []).extend(shard_reports)
            elif (
                shard_id.primary.node != self._member_list.local.incarnation.node
            ):  # otherwise the shard's primary is not known yet
                self._reports.setdefault((shard_id, pool), []).extend(shard_reports)
                self._pending_work.assignments = True
        if len(self._unacked) > UNACKED_MAX_COUNT:
            expired = [
                job
                for job, assignment in self._unacked.items()
                if assignment.shard_id and assignment.shard_id.primary not in self._member_list
            ]
            for job in expired:
                del self._unacked[job]
        return local, unknown

    def can_return(self, job: JobId) -> bool:
        """Return whether an unstarted job may go back to its primary now."""
        assignment = self._in_flight.get(job)
        if assignment is None or assignment.shard_id is None or assignment.started_as_attempt or job in self._queued:
            return False
        shard_id, run = assignment.shard_id, assignment.run
        if shard_id.primary.node == self._member_list.local.incarnation.node:
            return self._active_log(shard_id) is not None
        # A primary that is being replaced would not pass the message on. Its successor would notice only seconds later
        # that the job is missing, and would regard a later attempt of an at-most-once job as lost.
        primary = self._member_list.get(shard_id.primary)
        is_settled = primary is not None and not primary.is_leaving and shard_id not in self._fenced
        return is_settled and not (run.header.once and run.attempt > 1)

    def return_unstarted(self, jobs: Sequence[JobId]) -> list[tuple[ShardLog, list[JobId]]]:
        """Send jobs back to their primaries. Return the jobs of this node's own shards, which the caller requeues."""
        groups: dict[tuple[ShardId, str], list[Run]] = {}
        for job in jobs:
            assignment = self._in_flight.pop(job)
            assert assignment.shard_id is not None
            self._decrease_count(assignment)
            groups.setdefault((assignment.shard_id, assignment.run.pool), []).append(assignment.run)
        local: list[tuple[ShardLog, list[JobId]]] = []
        for (shard_id, pool), runs in groups.items():
            returned = [run.job for run in runs]
            if (log := self._active_log(shard_id)) is not None:
                local.append((log, returned))
            else:
                self._remember_rejected(runs, returned)
                self._return_jobs(shard_id.primary, shard_id, returned, pool)
                self._pending_work.assignments = True
        return local

    def _start_queued(self, job: JobId) -> None:
        """Start a job that had to wait until its previous attempt on this worker ended."""
        if self._readiness.why_not_start is None:
            assignment = self._in_flight[job] = self._queued.pop(job)
            self._effects.start([assignment.run])

    def _decrease_count(self, assignment: Assignment) -> None:
        if assignment.shard_id is not None:
            self._flows[assignment.run.pool].add_count(assignment.shard_id.primary, -1)

    def handle_reports_acked(self, sender: Incarnation, message: ReportsAcked, now_ms: int) -> None:
        """Drop the stored job results that the primary has confirmed as committed."""
        unacked = self._unacked
        shard_id: ShardId | None = message.shard_id
        for job in message.jobs:
            assignment = unacked.get(job)
            if assignment is not None and (assignment.shard_id is shard_id or assignment.shard_id == message.shard_id):
                shard_id = assignment.shard_id  # most assignments share this object, so the identity test succeeds
                del unacked[job]

    def forget_local_reports(self, shard_id: ShardId, reports: Sequence[RunReport]) -> None:
        """Drop the stored job results that a shard of this node has applied."""
        unacked = self._unacked
        for report in reports if unacked else ():
            if report.job in unacked and unacked[report.job].shard_id == shard_id:
                del unacked[report.job]

    def handle_recall(self, sender: Incarnation, message: RecallJobs) -> None:
        """Stop the jobs that their primary has asked this worker to stop, for example because they were cancelled.

        A job that is still queued on this worker is sent back to the primary. A job that has already finished is not
        affected.
        """
        for job in message.jobs:
            queued = self._queued.get(job)
            if queued is not None and queued.shard_id == message.shard_id:
                del self._queued[job]
                self._decrease_count(queued)
                self._remember_rejected([queued.run], [job])
                self._return_jobs(sender, message.shard_id, [job], queued.run.pool)
                continue
            assignment = self._in_flight.get(job)
            if assignment is not None and assignment.shard_id == message.shard_id:
                self.start_gate.stop(job)

    def handle_runs_obsolete(self, sender: Incarnation, message: RunsObsolete) -> None:
        """Stop running jobs whose results the primary no longer needs.

        This happens if the primary has declared this node dead, or has reassigned the jobs.
        """
        for job in message.jobs:
            assignment = self._in_flight.get(job)
            if assignment is not None and assignment.shard_id == message.shard_id:
                self._abandon(assignment)

    def _abandon(self, assignment: Assignment) -> None:
        """Stop a running job, and discard its result when the executor reports it."""
        self._decrease_count(assignment)
        assignment.shard_id = None
        self.start_gate.stop(assignment.run.job)

    def handle_cannot_stop(self, job: JobId) -> bool:
        """Record that the executor cannot stop `job`. Return whether this node is the job's primary.

        If another node is the primary, that node is notified.
        """
        assignment = self._in_flight.get(job)
        if assignment is not None:
            assignment.is_unstoppable = True
        if assignment is None or assignment.shard_id is None:
            return False
        if assignment.shard_id.primary.node == self._member_list.local.incarnation.node:
            return True
        self._effects.send_reliable(assignment.shard_id.primary, CannotStop(assignment.shard_id, job))
        return False

    def handle_check(self, sender: Incarnation, message: CheckAssignments) -> None:
        """Reply to a primary that asks whether this worker still has certain jobs.

        The results of finished jobs are sent again, and the jobs that this worker does not have are listed as missing.
        """
        missing: list[JobId] = []
        for job in message.jobs:
            unacked = self._unacked.get(job)
            if unacked is not None and unacked.shard_id == message.shard_id and unacked.report is not None:
                self._report_again(unacked)  # the first report was lost
            elif not (self.holds(job, message.shard_id) or self.reclaim(job, message.shard_id)):
                missing.append(job)
        returned = [job for job in missing if self._rejected.get(job)]
        self._rejected.update(dict.fromkeys(returned, False))  # This primary may miss them too, so a leave lists them.
        if returned:
            self._return_jobs(sender, message.shard_id, returned, check_index=message.check_index)
            missing = [job for job in missing if job not in returned]
        if missing:
            self._effects.send_reliable(sender, AssignmentsMissing(message.shard_id, missing, message.check_index))

    def holds(self, job: JobId, shard_id: ShardId) -> bool:
        """Return whether `job` is assigned to this worker by the given shard.

        A finished job counts as assigned until the primary has acknowledged the job's result.
        """
        return any(
            (assignment := table.get(job)) is not None and assignment.shard_id == shard_id
            for table in (self._in_flight, self._queued, self._unacked)
        )

    def resume_shard(self, shard_id: ShardId) -> None:
        """Record that one of this node's shards is active again after it was suspended.

        Jobs of the shard may have finished during the suspension. The next call of `take_local_reports` returns their
        results.
        """
        self._newly_local.add(shard_id)
        self._repeat_starts(shard_id)

    # --- changes of primary -------------------------------------------------------------------------------------------

    def shard_of(self, job: JobId) -> ShardId | None:
        """Return the shard of a job that the executor has, or None if no primary waits for the job."""
        assignment = self._in_flight.get(job)
        return None if assignment is None else assignment.shard_id

    def list_for_shard(self, shard_id: ShardId) -> list[ActiveAssignment]:
        """Return this worker's jobs that belong to the given shard.

        The list includes finished jobs whose results the primary has not acknowledged yet.
        """
        assignments: list[ActiveAssignment] = []
        for table in (self._in_flight, self._queued, self._unacked):
            for assignment in table.values():
                if assignment.shard_id == shard_id:
                    assignments.append(ActiveAssignment(assignment.run, assignment.has_started, assignment.report))
        return assignments

    def answer_recovery_query(self, to: Incarnation, shard_id: ShardId, reply: ActiveAssignments) -> None:
        """Send `reply`, with this worker's jobs from a shard, to the member `to`, which is taking over that shard.

        Afterwards, this worker rejects new jobs from the shard's old primary.
        """
        assignments = self.list_for_shard(shard_id)
        self._fenced[shard_id] = to
        if len(self._fenced) > FENCED_MAX_COUNT:
            del self._fenced[next(iter(self._fenced))]
        sizes = [
            len(item.run.params) + len(item.run.checkpoint) + len(item.report.outcome.result if item.report else b"")
            for item in assignments
        ]
        count = max(1, min(ASSIGNMENTS_PER_MESSAGE, LARGE_BYTES // max([1, *sizes])))
        for first in range(0, max(1, len(assignments)), count):
            part = assignments[first : first + count]
            size = 100 + sum(
                200 + len(assignment.run.params) + len(assignment.run.checkpoint) + assignment.run.header.carried_bytes
                for assignment in part
            )
            more = first + count < len(assignments)
            message = replace(reply, assignments=part, more=more)
            if more:
                message.final_report, message.transferred = None, []
            size += 35 * len(message.transferred) + (0 if message.final_report is None else message.final_report.size)
            self._effects.send_reliable(to, message, size)

    def fenced_by(self, shard_id: ShardId) -> Incarnation | None:
        """Return the member whose recovery query for a shard this node has answered last, or None."""
        return self._fenced.get(shard_id)

    def unfence(self, shard_id: ShardId, requester: Incarnation) -> None:
        """Accept jobs from a shard again, because `requester` has cancelled its takeover of the shard."""
        fenced_by = self._fenced.get(shard_id)
        if fenced_by is not None and fenced_by.node == requester.node:
            del self._fenced[shard_id]
        if requester == shard_id.primary:  # the primary ignored reports while it was unsure of its role
            self._drop_reports(shard_id)
            self._repeat_starts(shard_id)
            for assignment in self._unacked.values():
                if assignment.shard_id == shard_id:
                    self._report_again(assignment)

    def handle_shard_moved(self, message: ShardMoved) -> None:
        """Handle a message that a shard has moved to a new primary.

        From now on, this worker reports the shard's jobs to the new primary. Results that the old primary did not
        acknowledge are sent to the new primary.
        """
        source = message.shard_id
        destination = self.moves.record(source, message.into, is_partial=message.more)
        # After an outdated `ShardMoved`, some jobs may name an earlier shard that has been merged into `source`.
        tables = (self._in_flight, self._queued, self._unacked)
        held = dict.fromkeys(assignment.shard_id for table in tables for assignment in table.values())
        earlier = [item for item in held if item and item != destination and self.moves.resolve(item) == destination]
        for shard_id in dict.fromkeys([source, *earlier]):
            self._redirect(shard_id, destination)
        self._request_check(destination)

    def _redirect(self, source: ShardId, destination: ShardId) -> None:
        self._repeat_starts(source)
        self._started.pop(source, None)
        self._progress.pop(source, None)
        self._drop_reports(source)
        if destination.primary == self._member_list.local.incarnation:
            self._newly_local.add(destination)
        for table in (self._in_flight, self._queued, self._unacked):
            for assignment in table.values():
                if assignment.shard_id == source:
                    self._move(assignment, destination, has_finished=table is self._unacked)

    def _move(self, assignment: Assignment, destination: ShardId, *, has_finished: bool) -> None:
        if not has_finished:
            self._decrease_count(assignment)
            self._flows[assignment.run.pool].add_count(destination.primary, 1)
        assignment.assigned_by = assignment.assigned_by or assignment.shard_id
        assignment.shard_id = destination
        assignment.is_orphaned = has_finished and destination.primary not in self._member_list
        if has_finished and destination.primary != self._member_list.local.incarnation:
            self._report_again(assignment)

    def reclaim(self, job: JobId, shard_id: ShardId) -> bool:
        """Give a job to the shard that is missing it, if this worker followed a move to a primary that has died since.

        That happens if a successor dies before it has replicated its takeover: another backup then takes over the
        original shard again. Return whether the job now belongs to `shard_id`.
        """
        assignment = self._in_flight.get(job) or self._unacked.get(job)
        if assignment is None or assignment.shard_id is None or assignment.assigned_by is None:
            return False
        if assignment.shard_id.primary in self._member_list or self.moves.resolve(assignment.assigned_by) != shard_id:
            return False
        self._move(assignment, shard_id, has_finished=job not in self._in_flight)
        if shard_id.primary == self._member_list.local.incarnation:
            self._newly_local.add(shard_id)
        self._repeat_starts(shard_id)
        self._pending_work.assignments = self._pending_work.cluster = True
        return True

    def take_local_reports(self) -> dict[ShardId, list[RunReport]]:
        """Return this worker's unacknowledged job results for the shards whose primary has just become this node."""
        # Skip any shard that this node is already handing off again. Its results are kept for the next primary.
        shard_ids, self._newly_local = (
            {shard_id for shard_id in self._newly_local if self._active_log(shard_id) is not None},
            set(),
        )
        reports: dict[ShardId, list[RunReport]] = {}
        for assignment in self._unacked.values() if shard_ids else ():
            if assignment.shard_id is not None and assignment.shard_id in shard_ids and assignment.report is not None:
                reports.setdefault(assignment.shard_id, []).append(assignment.report)
        return reports

    def forget_primary(self, primary: Incarnation, new: Incarnation | None) -> None:
        """Clean up this worker's state after the member `primary` has died, left or rejoined.

        Jobs that the member assigned to this worker keep running, and their results go to the next primary.

        Args:
            new: The member's new incarnation if it has rejoined, and otherwise None.
        """
        if new is None:
            for assignment in (*self._in_flight.values(), *self._unacked.values()):
                assignment.is_orphaned = assignment.is_orphaned or (
                    assignment.shard_id is not None and assignment.shard_id.primary == primary
                )
        for flow in self._flows.values():
            flow.forget(primary)
        # The member's unfinished takeovers are cancelled, so accept jobs from the primaries of those shards again.
        for shard_id, requester in list(self._fenced.items()):
            if requester == primary and shard_id.primary in self._member_list:
                del self._fenced[shard_id]

    def reset_after_rejoin(self, old: Incarnation) -> None:
        """Resynchronize this worker's jobs with their primaries, after this node has rejoined the cluster.

        Running jobs are reported as started again, and the results of finished jobs are sent again. Jobs that have not
        started are dropped.
        """
        self._reports.clear()
        self._started.clear()
        self._progress.clear()
        self._fenced.clear()  # a node that is taking over a shard will not send the outcome to the new incarnation
        # Some primaries may have declared this node dead and assigned its jobs to other workers, so unstarted jobs must
        # not start here. A running job continues unless its primary replies `RunsObsolete`, or unless this node has
        # declared its primary dead.
        returned: dict[ShardId, list[JobId]] = {}
        unreported, has_stalled = self.unreported_jobs(), Blocker.STALL in self._readiness
        for table in (self._in_flight, self._queued):
            for job, assignment in list(table.items()):
                shard_id = assignment.shard_id
                if shard_id is None:
                    continue
                if shard_id.primary.node == old.node:
                    # A backup may have taken this node's shard over. The next check of the shard misses the job.
                    if has_stalled and table is self._in_flight and not (assignment.has_started or job in unreported):
                        self._abandon(assignment)
                    continue
                if assignment.has_started and not assignment.is_orphaned:
                    self._started.setdefault(shard_id, []).append(job)
                    continue
                if table is self._in_flight and job in unreported and not assignment.is_orphaned:
                    continue  # The executor's report follows.
                returned.setdefault(shard_id, []).append(job)
                if table is self._queued:
                    del table[job]
                    self._decrease_count(assignment)
                else:
                    self._abandon(assignment)
        for shard_id, jobs in returned.items():
            self._effects.send_reliable(shard_id.primary, AssignmentsMissing(shard_id, jobs), 60 + 20 * len(jobs))
        for assignment in self._unacked.values():
            if assignment.shard_id is not None and assignment.shard_id.primary.node != old.node:
                self._report_again(assignment)
        self._rejected.clear()
        for flow in self._flows.values():
            flow.reset_after_rejoin()

    def refuse_jobs(self) -> None:
        """Stop accepting jobs and stop offering worker slots to primaries. Call this when the node shuts down."""
        self.accepts_jobs = False
        for flow in self._flows.values():
            flow.cancel_offers()

    def interrupt_all(self) -> None:
        """Interrupt all running jobs so that they can continue on another node, and start no further jobs."""
        self.refuse_jobs()
        unstarted = [*self._queued.values(), *[self._in_flight.pop(job) for job in self.start_gate.drop_all()]]
        for assignment in unstarted:  # the primary requeues these when this node has left
            self._decrease_count(assignment)
        self._queued.clear()
        for job in self._in_flight:
            self._effects.stop(job, requeue=True)

    @property
    def has_stoppable_runs(self) -> bool:
        """Whether the executor still has an unfinished job that it can interrupt."""
        return not all(assignment.is_unstoppable for assignment in self._in_flight.values())

    @property
    def is_busy(self) -> bool:
        """Whether this node has an assigned job, or a job result that a live primary has not acknowledged yet."""
        return bool(self._in_flight or self._queued) or any(
            assignment.shard_id is not None and assignment.shard_id.primary in self._member_list
            for assignment in self._unacked.values()
        )

    def check(self) -> None:
        """Check the invariants of the assignments.

        Raises:
            Bug: Assigned jobs are miscounted, or there is pending work that the engine would never process.
        """
        pending = (
            self._started,
            self._progress,
            self._reports,
            self._queued,
            self._newly_local,
            self._repeated_starts,
            *[table for flow in self._flows.values() for table in (flow.waiting, flow.throttled)],
        )
        if any(pending) and not (self._pending_work.assignments or self._pending_work.cluster):
            raise Bug(f"the worker has pending work, but `pending_work.assignments` is not set: {pending}")
        assignments = [*self._in_flight.values(), *self._queued.values()]
        for pool, flow in self._flows.items():
            counts = Counter(item.shard_id.primary for item in assignments if item.shard_id and item.run.pool == pool)
            if counts != flow.counts:
                raise Bug(f"the worker's job counts per primary are {flow.counts}, but should be {dict(counts)}")
