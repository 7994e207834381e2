"""The jobs that this node's executor has: their starts, progress and results, and the requests to stop them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import CannotStop, RecallJobs, RunsObsolete
from zhero._model.schema.values import ProgressReport, Run, RunReport

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.log import LocalShards, ShardLog
from ...replication.readiness import Readiness
from .assignments import Assignment, Assignments
from .capacity import Capacity
from .refusals import Fences, RejectedJobs
from .reports import ReportSender
from .start_gate import StartGate

_Group = tuple[ShardId, str, list[RunReport], list[Run], bool]
"""Consecutive results for one shard and slot pool, their runs that are items, and whether this node has the shard."""


@dataclass(eq=False, repr=False)
class Runs:
    """Applies the executor's reports to the assignments, and passes each report on to the job's primary.

    Reports for other nodes are sent. Those for this node's own shards are returned to the caller.
    """

    _member_list: MemberList
    _readiness: Readiness
    _shards: LocalShards
    _assignments: Assignments
    _capacity: Capacity
    _rejected: RejectedJobs
    _fences: Fences
    _reports: ReportSender
    _start_gate: StartGate
    _effects: EffectBuffer

    def __post_init__(self) -> None:
        self._pending_work = self._effects.pending_work

    def handle_started(self, jobs: Sequence[JobId], now_ms: int) -> list[JobId]:
        """Record that the executor has started `jobs`.

        Return the jobs whose primary is this node. For every other job, queue a notification to the job's primary.
        """
        local: list[JobId] = []
        for job in jobs:
            assignment = self._assignments.in_flight.get(job)
            if assignment is None or assignment.shard_id is None:
                continue
            assignment.started_at_ms = now_ms
            if assignment.shard_id.primary.node == self._member_list.local.incarnation.node:
                local.append(job)
            else:
                self._reports.add_start(assignment.shard_id, job)
        return local

    def handle_progress(self, updates: Mapping[JobId, ProgressReport]) -> dict[JobId, ProgressReport]:
        """Handle progress updates from running jobs. Return the updates of the jobs whose primary is this node.

        The other updates are queued for sending to their primaries.
        """
        local: dict[JobId, ProgressReport] = {}
        for job, progress in updates.items():
            assignment = self._assignments.in_flight.get(job)
            if assignment is None or assignment.shard_id is None:
                continue
            assignment.progress = progress
            if assignment.shard_id.primary.node == self._member_list.local.incarnation.node:
                local[job] = progress
            else:
                self._reports.add_progress(assignment.shard_id, job, progress)
        return local

    def handle_finished(self, reports: Sequence[RunReport]) -> tuple[dict[ShardId, list[RunReport]], list[RunReport]]:
        """Handle the results of jobs that the executor has finished.

        If a job's primary is another node, the result is queued for sending to that node.

        Returns:
            A pair. The first item maps each of this node's own shards to the results of its jobs. The second item lists
            the results that no primary is waiting for.
        """
        local: dict[ShardId, list[RunReport]] = {}
        groups, unknown = self._end_assignments(reports)
        for shard_id, pool, shard_reports, items, is_local in groups:
            if items:
                self._capacity.flows[pool].items.add(shard_id.primary, items, -1)
            self._capacity.flows[pool].add_count(shard_id.primary, -len(shard_reports))
            if is_local:
                local.setdefault(shard_id, []).extend(shard_reports)
            # A shard of this node that it does not serve has no known primary yet.
            elif shard_id.primary.node != self._member_list.local.incarnation.node:
                self._reports.add_results(shard_id, pool, shard_reports)
        self._assignments.limit_unacked()
        return local, unknown

    def _end_assignments(self, reports: Sequence[RunReport]) -> tuple[list[_Group], list[RunReport]]:
        """Take the finished jobs from the executor's table. Return their results, and those without an assignment."""
        groups: list[_Group] = []
        unknown: list[RunReport] = []
        in_flight, queued, unacked = self._assignments.tables
        shard_id: ShardId | None = None
        is_local, pool = True, ""
        group_reports: list[RunReport] = []
        items: list[Run] = []
        for report in reports:
            assignment = in_flight.get(report.job)
            if assignment is None or (assignment.started_as_attempt or assignment.run.attempt) != report.attempt:
                unknown.append(report)
                continue
            if assignment.started_as_attempt:
                report = replace(report, attempt=assignment.run.attempt)
            del in_flight[report.job]
            if report.job in queued:
                self._start_queued(report.job)
            if assignment.shard_id is None:
                unknown.append(report)
                continue
            if assignment.shard_id is not shard_id or assignment.run.pool != pool:
                shard_id, pool, group_reports, items = assignment.shard_id, assignment.run.pool, [], []
                is_local = self._shards.get_active(assignment.shard_id) is not None
                groups.append((assignment.shard_id, pool, group_reports, items, is_local))
            group_reports.append(report)
            if assignment.run.batching is not None:
                items.append(assignment.run)
            if not is_local or assignment.assigned_by is not None:  # A job that has moved may not have arrived yet.
                assignment.report = report
                unacked[report.job] = assignment
        return groups, unknown

    def start_queued(self) -> None:
        """Start the jobs whose previous attempt on this worker has ended."""
        for job in [job for job in self._assignments.queued if job not in self._assignments.in_flight]:
            self._start_queued(job)

    def _start_queued(self, job: JobId) -> None:
        """Start a job that had to wait until its previous attempt on this worker ended."""
        if self._readiness.why_not_start is None:
            assignment = self._assignments.in_flight[job] = self._assignments.queued.pop(job)
            self._effects.start([assignment.run])

    def can_return(self, job: JobId) -> bool:
        """Return whether an unstarted job may go back to its primary now."""
        assignment = self._assignments.in_flight.get(job)
        if (
            assignment is None
            or assignment.shard_id is None
            or assignment.started_as_attempt
            or job in self._assignments.queued
        ):
            return False
        shard_id, run = assignment.shard_id, assignment.run
        if shard_id.primary.node == self._member_list.local.incarnation.node:
            return self._shards.get_active(shard_id) is not None
        # A primary that is being replaced would not pass the message on. Its successor would notice only seconds later
        # that the job is missing, and would regard a later attempt of an at-most-once job as lost.
        primary = self._member_list.get(shard_id.primary)
        is_settled = primary is not None and not primary.is_leaving and shard_id not in self._fences
        return is_settled and not (run.header.once and run.attempt > 1)

    def return_unstarted(self, jobs: Sequence[JobId]) -> list[tuple[ShardLog, list[JobId]]]:
        """Send jobs back to their primaries. Return the jobs of this node's own shards, which the caller requeues."""
        groups: dict[tuple[ShardId, str], list[Run]] = {}
        for job in jobs:
            assignment = self._assignments.in_flight.pop(job)
            assert assignment.shard_id is not None
            self._capacity.release(assignment)
            groups.setdefault((assignment.shard_id, assignment.run.pool), []).append(assignment.run)
        local: list[tuple[ShardLog, list[JobId]]] = []
        for (shard_id, pool), runs in groups.items():
            returned = [run.job for run in runs]
            if (log := self._shards.get_active(shard_id)) is not None:
                local.append((log, returned))
            else:
                self._rejected.add(runs, returned)
                self._reports.return_jobs(shard_id.primary, shard_id, returned, pool)
                self._pending_work.assignments = True
        return local

    def handle_recall(self, sender: Incarnation, message: RecallJobs) -> None:
        """Stop the jobs that their primary has asked this worker to stop, for example because they were cancelled.

        A job that is still queued on this worker is sent back to the primary. A job that has already finished is not
        affected.
        """
        for job in message.jobs:
            queued = self._assignments.queued.get(job)
            if queued is not None and queued.shard_id == message.shard_id:
                del self._assignments.queued[job]
                self._capacity.release(queued)
                self._rejected.add([queued.run], [job])
                self._reports.return_jobs(sender, message.shard_id, [job], queued.run.pool)
                continue
            assignment = self._assignments.in_flight.get(job)
            if assignment is not None and assignment.shard_id == message.shard_id:
                self._start_gate.stop(job)

    def handle_runs_obsolete(self, sender: Incarnation, message: RunsObsolete) -> None:
        """Stop running jobs whose results the primary no longer needs.

        This happens if the primary has declared this node dead, or has reassigned the jobs.
        """
        for job in message.jobs:
            assignment = self._assignments.in_flight.get(job)
            if assignment is not None and assignment.shard_id == message.shard_id:
                self.abandon(assignment)

    def abandon(self, assignment: Assignment) -> None:
        """Stop a running job, and discard its result when the executor reports it."""
        self._capacity.release(assignment)
        assignment.shard_id = None
        self._start_gate.stop(assignment.run.job)

    def handle_cannot_stop(self, job: JobId) -> bool:
        """Record that the executor cannot stop `job`. Return whether this node is the job's primary.

        If another node is the primary, that node is notified.
        """
        assignment = self._assignments.in_flight.get(job)
        if assignment is not None:
            assignment.is_unstoppable = True
        if assignment is None or assignment.shard_id is None:
            return False
        if assignment.shard_id.primary.node == self._member_list.local.incarnation.node:
            return True
        self._effects.send_reliable(assignment.shard_id.primary, CannotStop(assignment.shard_id, job))
        return False

    def interrupt_all(self) -> None:
        """Interrupt all running jobs so that they can continue on another node, and start no further jobs."""
        self._capacity.refuse_jobs()
        unstarted = [
            *self._assignments.queued.values(),
            *[self._assignments.in_flight.pop(job) for job in self._start_gate.drop_all()],
        ]
        for assignment in unstarted:  # the primary requeues these when this node has left
            self._capacity.release(assignment)
        self._assignments.queued.clear()
        for job in self._assignments.in_flight:
            self._effects.stop(job, requeue=True)
