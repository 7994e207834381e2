"""Applies job results to this node's shards, and notifies other components when jobs finish.

A job result, called a *report*, comes from this node's executor or from another member. Each report names a shard, and
is applied only if this node currently serves that shard. A message with reports also states how many jobs the worker
accepts. That number is recorded even if the reports are ignored.

When a job finishes, this module updates the job counters and emits `JobFinished`. It also notifies the callers that
wait for the job, and the components for broadcast jobs and periodic tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from ...effect_buffer import EffectBuffer
from ...jobs.shard import Shard
from ...membership.fates import fate_of
from ...membership.member_list import MemberList
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ...rules.validation import is_valid_progress
from ...schema.entries import CheckpointSaved
from ...schema.events import FailedJobDropped, JobFinished, JobInterrupted, JobQueued, ReportIgnored
from ...schema.ids import JobId
from ...schema.members import Incarnation, ShardId
from ...schema.messages import AssignmentsMissing, CannotStop, ReturnJobs, RunsFinished, RunsObsolete, RunsStarted
from ...schema.records import FinishedBatch, InterruptedRun, Interruption, JobRecord
from ...schema.values import Header, Outcome, ProgressReport, RunReport, Status
from ..schedules.scheduler import Scheduler
from ..waiters import Waiters
from ..worker.local_worker import LocalWorker
from ..workflows.step_results import could_not_start, is_not_kept
from .dispatcher import Dispatcher
from .dispositions import Dispositions
from .fanout import FanOut

EARLY_REPORT_MS = 5_000
"""How long after a member has joined this node keeps the results of assignments that are not in its shards.

During this time, the new member might still hand this node a shard that contains those assignments.
"""


class ReportRouter:
    """Passes the job results from workers to their shards, and notifies other components of finished jobs.

    Args:
        backups: The number of backups that must have a result before waiting callers receive it.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        worker: LocalWorker,
        dispositions: Dispositions,
        dispatcher: Dispatcher,
        waiters: Waiters,
        fanout: FanOut,
        scheduler: Scheduler,
        effects: EffectBuffer,
        backups: int,
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._worker = worker
        self._dispositions = dispositions
        self._dispatcher = dispatcher
        self._waiters = waiters
        self._fanout = fanout
        self._scheduler = scheduler
        self._effects = effects
        self._backups = backups
        self.record_ending: Callable[[JobRecord, Outcome, int], None] | None = None  # see `HistoryHooks`
        self.record_interruption: Callable[[JobRecord, Interruption, str], None] | None = None
        self._early: list[tuple[Incarnation, ShardId, list[RunReport]]] = []
        self._early_until_ms: int | None = None  # None if there are no early reports

    # --- reports from the local executor ------------------------------------------------------------------------------

    # `Runs` sends the reports for other primaries, and returns those for this node's own shards.

    def handle_local_started(self, jobs: Sequence[JobId], now_ms: int) -> None:
        if own := self._worker.runs.handle_started(jobs, now_ms):
            for log in self._shards.logs:
                self._dispositions.handle_started(log, self._member_list.local.incarnation, own, now_ms)

    def handle_local_progress(self, updates: Mapping[JobId, ProgressReport], now_ms: int) -> None:
        for job, progress in self._worker.runs.handle_progress(updates).items():
            for log in self._shards.logs:
                _apply_progress(log, job, self._member_list.local.incarnation, progress, now_ms)

    def handle_local_finished(self, reports: Sequence[RunReport], now_ms: int) -> None:
        own, unknown = self._worker.runs.handle_finished(reports)
        if own:
            self._apply_local_reports(own, now_ms)
        for report in unknown:
            self._effects.emit(ReportIgnored(report.job, report.attempt))

    def handle_local_returned(self, jobs: Sequence[JobId], now_ms: int) -> None:
        for log, own in self._worker.runs.return_unstarted(jobs):
            self._dispositions.handle_returned(log, self._member_list.local.incarnation, own, now_ms)

    def handle_local_cannot_stop(self, job: JobId) -> None:
        if self._worker.runs.handle_cannot_stop(job):
            self._waiters.handle_cannot_stop(job)

    def check_assignments(self, now_ms: int) -> None:
        """Ask the workers about overdue assignments, and requeue those that this node itself does not have."""
        local = self._member_list.local.incarnation
        for log, missing in self._dispatcher.tick(now_ms):
            lost = [job for job in missing if not self._worker.primary_changes.reclaim(job, log.id)]
            self._dispositions.handle_returned(log, local, self._worker.rejected.among(lost), now_ms)
            self._dispositions.handle_missing(log, local, lost, now_ms)

    def repeat_local_reports(self, now_ms: int) -> None:
        """Repeat the starts and results that the new primary of a shard, which may be this node, has not received."""
        for report in self._worker.reports.send_repeated_starts(now_ms):
            self.handle_started(self._member_list.local.incarnation, report, now_ms)
        self._apply_local_reports(self._worker.primary_changes.take_local_reports(), now_ms)

    def _apply_local_reports(self, reports: Mapping[ShardId, list[RunReport]], now_ms: int) -> None:
        for shard_id, shard_reports in reports.items():
            log = self._shards.get_active(shard_id)
            if log is not None:
                self._accept_reports(log, self._member_list.local.incarnation, shard_reports, now_ms)

    # --- reports from other workers -----------------------------------------------------------------------------------

    def handle_started(self, sender: Incarnation, message: RunsStarted, now_ms: int) -> None:
        log = self._shards.get_active(message.shard_id)
        if log is None:
            return
        self._dispositions.handle_started(log, sender, message.jobs, now_ms, is_repeated=bool(message.elapsed_ms))
        for job, progress in zip(message.jobs, message.progress, strict=False):
            if is_valid_progress(progress):
                _apply_progress(log, job, sender, progress, now_ms)
        if message.elapsed_ms:
            for job, elapsed_ms in zip(message.jobs, message.elapsed_ms, strict=False):
                record = log.shard.jobs.records.get(job)
                if record is not None and record.worker == sender and 0 <= elapsed_ms < now_ms:
                    record.started_at_ms = now_ms - elapsed_ms
            return  # A repeated report never stops a run, because a merge of shards lets each run continue.
        obsolete = [job for job in message.jobs if self._is_obsolete(log.shard, job, sender)]
        if obsolete:
            self._effects.send_reliable(sender, RunsObsolete(message.shard_id, obsolete), 60 + 20 * len(obsolete))

    def _is_obsolete(self, shard: Shard, job: JobId, worker: Incarnation) -> bool:
        """Return whether `job`, which `worker` is running, is no longer assigned to that worker."""
        record = shard.jobs.record(job)
        # A job that was never in this shard is not obsolete: it might be in a handoff that is on its way to this node.
        return (record is None or record.worker != worker) and _is_known(shard, job)

    def handle_reports(self, sender: Incarnation, message: RunsFinished, now_ms: int) -> None:
        self._dispatcher.update_window(sender, message.pool, message.window, now_ms)
        log = self._shards.get(message.shard_id)
        if log is None:
            return
        if log.role is not Role.SERVING:
            for report in message.reports:
                _buffer_report(log, sender, report.job, report)
            return
        self._accept_reports(log, sender, message.reports, now_ms)

    def _accept_reports(self, log: ShardLog, worker: Incarnation, reports: list[RunReport], now_ms: int) -> None:
        """Apply the results of a worker, which may be this node, and keep those that are ahead of the shard."""
        grown_at_ms = self._member_list.last_added_at_ms
        # After a network partition heals, a worker can learn of a handoff before the handoff arrives here. Keep its
        # reports, unacknowledged, until their assignments arrive or no handoff can be expected any more.
        if grown_at_ms is not None and now_ms < grown_at_ms + EARLY_REPORT_MS:
            reports, early = _split_early(log, worker, reports)
            if early:
                self._early.append((worker, log.id, early))
                self._early_until_ms = grown_at_ms + EARLY_REPORT_MS
                self._effects.pending_work.cluster = True
        if reports:
            self._apply_reports(log, worker, reports, now_ms)

    def _apply_reports(self, log: ShardLog, worker: Incarnation, reports: list[RunReport], now_ms: int) -> None:
        self._dispositions.handle_reports(log, worker, reports, now_ms)
        if worker == self._member_list.local.incarnation:
            self._worker.assignments.forget_local_reports(log.id, reports)

    def retry_early_reports(self, now_ms: int) -> None:
        """Process the job results that reached this node before their assignments arrived in a shard handoff.

        A result is processed when the shard can judge it or `EARLY_REPORT_MS` has passed. The others keep waiting.
        """
        if self._early_until_ms is None:
            return
        early, self._early = self._early, []
        has_expired = now_ms >= self._early_until_ms
        for worker, shard_id, reports in early:
            log = self._shards.get_active(shard_id)
            if log is None:
                continue  # the worker will send the report again to the next primary
            ready, remaining = (reports, []) if has_expired else _split_early(log, worker, reports)
            if ready:
                self._apply_reports(log, worker, ready, now_ms)
            if remaining:
                self._early.append((worker, shard_id, remaining))
        if not self._early:
            self._early_until_ms = None

    def deadline_ms(self) -> int | None:
        """Return when this node stops waiting for jobs whose results arrived before the jobs themselves, or None."""
        return self._early_until_ms

    def handle_returned(self, sender: Incarnation, message: ReturnJobs, now_ms: int) -> None:
        self._dispatcher.update_window(sender, message.pool, message.window, now_ms)
        log = self._shards.get(message.shard_id)
        if log is None:
            return
        jobs = self._dispatcher.checks.take_current(log, message.jobs, message.check_index)
        if log.role is not Role.SERVING:
            for job in jobs:
                _buffer_report(log, sender, job, None)
        else:
            self._dispositions.handle_returned(log, sender, jobs, now_ms)
            self._dispatcher.handle_pool_full(sender, message.pool)

    def handle_cannot_stop(self, sender: Incarnation, message: CannotStop, now_ms: int) -> None:
        log = self._shards.get_active(message.shard_id)
        record = None if log is None else log.shard.jobs.records.get(message.job)
        if record is not None and record.worker == sender:
            self._waiters.handle_cannot_stop(message.job)

    def handle_missing(self, sender: Incarnation, message: AssignmentsMissing, now_ms: int) -> None:
        log = self._shards.get_active(message.shard_id)
        if log is not None:
            jobs = self._dispatcher.checks.take_current(log, message.jobs, message.check_index)
            self._dispositions.handle_missing(log, sender, jobs, now_ms)

    # --- finished jobs ------------------------------------------------------------------------------------------------

    def process_pending(self, log: ShardLog, now_ms: int) -> bool:
        """Notify the other components about jobs that have finished or left the shard since the last call.

        Returns:
            Whether new entries may have been appended, so that the engine must process pending work again.
        """
        if log.shard.moved_jobs:
            moved_jobs, log.shard.moved_jobs = log.shard.moved_jobs, []
            for job in moved_jobs:
                if self._shards.find_job(job) is None:  # otherwise the job has been imported again
                    self._waiters.handle_moved(job)
        if not log.shard.endings.finished:
            return False
        finished, log.shard.endings.finished = log.shard.endings.finished, []
        has_progressed = bool(log.shard.failure_jobs)
        if has_progressed:
            self._count_failure_jobs(log.shard)
        for finished_job in finished:
            if isinstance(finished_job, FinishedBatch):
                self._process_batch(log, finished_job)
                continue
            if isinstance(finished_job, InterruptedRun):
                self._report_interruption(finished_job)
                continue
            has_progressed = True
            record = finished_job.record
            step = record.header.step
            # The elements of a mapped step are reported in its place, unless the step itself could not start.
            is_gathered = step is not None and step.each != "" and not could_not_start(finished_job.outcome.failure)
            is_silent = is_gathered or finished_job.is_reported
            if not is_silent:
                self._emit_finished(
                    record.job,
                    record.header,
                    record.attempt,
                    record.started_at_ms,
                    finished_job.outcome,
                    finished_job.at_ms,
                )
            # The worker records its own successes, except those of a broadcast.
            has_run = record.worker is not None and not is_gathered and record.header.scope == "any"
            is_recorded = finished_job.is_reported or (has_run and finished_job.outcome.status is Status.SUCCEEDED)
            if self.record_ending is not None and not is_recorded:
                self.record_ending(record, finished_job.outcome, finished_job.number)
            if finished_job.evicted is not None:
                displaced = finished_job.evicted
                self._effects.emit(FailedJobDropped(displaced.job, displaced.header.task))
            if finished_job.child_outcomes is None and not is_silent:  # a broadcast is counted by its child jobs
                self._waiters.count_finished(record.header.task, finished_job.outcome, 1)
            if self._waiters.is_awaited(record.job):
                self._notify_waiters(log, record.job, finished_job.outcome, finished_job.child_outcomes)
            self._fanout.handle_job_finished(log, finished_job)
            if log is self._shards.delayed:
                self._scheduler.handle_job_finished(finished_job, now_ms)
        return has_progressed

    def record_stopped_runs(self, records: list[JobRecord]) -> None:
        """Record the attempts that this stopping node leaves assigned. Its restart would take them for crashed."""
        if self.record_interruption is not None:
            for record in records:
                self.record_interruption(record, Interruption.STOPPED, self._member_list.local.info.name)

    def _report_interruption(self, run: InterruptedRun) -> None:
        record, header, worker = run.record, run.record.header, run.record.worker
        fate = fate_of(self._member_list, worker)
        cause = run.cause or fate.cause
        # After a restart, this node has the id of its earlier process, whose name is unknown.
        node = fate.name if fate.is_gone or cause is not Interruption.DIED else ""
        if self._effects.listening:
            self._effects.emit(
                JobInterrupted(record.job, header.task, header.announce, record.attempt, cause, node, header.key)
            )
        if self.record_interruption is not None:
            self.record_interruption(record, cause, node)

    def _count_failure_jobs(self, shard: Shard) -> None:
        jobs, shard.failure_jobs = shard.failure_jobs, []
        for job, header in jobs:
            self._waiters.by_task[header.task]["enqueued"] += 1
            if self._effects.listening:
                self._effects.emit(JobQueued(job, header.task, header.announce, 0))

    def _process_batch(self, log: ShardLog, batch: FinishedBatch) -> None:
        jobs, header, outcomes = batch.jobs, batch.header, batch.outcomes
        if header is None:
            return
        status = outcomes[0].status
        self._waiters.count_finished(header.task, outcomes[0], len(jobs))
        # The worker records no success of a broadcast. A failed part has no parent, so its retry can end in a batch.
        if (status is not Status.SUCCEEDED or header.scope == "all") and self.record_ending is not None:
            for record, outcome in zip(batch.records, outcomes, strict=False):
                self.record_ending(record, outcome, 0)
        if self._effects.listening or status is not Status.SUCCEEDED:
            runs = [(record.header, record.attempt, record.started_at_ms) for record in batch.records]
            for job, outcome, run in zip(jobs, outcomes, runs or [(header, 1, 0)] * len(jobs), strict=True):
                self._emit_finished(job, *run, outcome, batch.at_ms)
        for job, outcome in self._waiters.filter_awaited(jobs, outcomes):
            self._notify_waiters(log, job, outcome, None)

    def _emit_finished(
        self, job: JobId, header: Header, attempt: int, started_at_ms: int, outcome: Outcome, at_ms: int
    ) -> None:
        if self._effects.listening or outcome.status is not Status.SUCCEEDED:
            ran_ms = at_ms - started_at_ms if started_at_ms else 0
            failure = None if header.step is not None and is_not_kept(outcome) else outcome.failure
            self._effects.emit(
                JobFinished(job, header.task, header.announce, attempt, outcome.status, ran_ms, failure, header.key)
            )

    def _notify_waiters(
        self, log: ShardLog, job: JobId, outcome: Outcome, child_outcomes: dict[Incarnation, Outcome] | None
    ) -> None:
        """Send a job's result to the waiting callers, as soon as a failover can no longer lose the result."""
        log.when_committed(self._backups, partial(self._waiters.handle_job_finished, job, outcome, child_outcomes))


def _buffer_report(log: ShardLog, worker: Incarnation, job: JobId, report: RunReport | None) -> None:
    """Store a job's result while the job's shard is suspended for a failover.

    The result is applied later if this node resumes the shard.

    A `report` of None means that the worker returned the job without starting it.
    """
    record = log.shard.jobs.record(job)
    if record is not None and record.worker == worker:
        log.buffered_reports[job] = (worker, report)


def _is_known(shard: Shard, job: JobId) -> bool:
    """Return whether `job` is in the shard now, or is known to have been in the shard earlier."""
    return job in shard.jobs or shard.is_gone(job)


def _split_early(
    log: ShardLog, worker: Incarnation, reports: list[RunReport]
) -> tuple[list[RunReport], list[RunReport]]:
    """Return the results that the shard can judge now, and those whose assignments a merge may still bring."""
    in_flight = {} if log.is_gated else log.shard.jobs.in_flight_batches
    ready: list[RunReport] = []
    early: list[RunReport] = []
    for report in reports:
        (early if report.job not in in_flight and _is_early(log, worker, report.job) else ready).append(report)
    return ready, early


def _is_early(log: ShardLog, worker: Incarnation, job: JobId) -> bool:
    if not (log.is_gated and log.shard.jobs.is_live(job)):
        return not _is_known(log.shard, job)
    # A gated shard may have an older state of the job. It assigns nothing, so only a merge can make the result match.
    record = log.shard.jobs.peek_record(job)
    return record is None or worker not in (record.worker, record.former_worker)


def _apply_progress(log: ShardLog, job: JobId, worker: Incarnation, progress: ProgressReport, now_ms: int) -> None:
    """Store the progress of a job. If the job only waits in memory, forget its deaths (see `jobs/crashes.py`)."""
    log.shard.jobs.set_progress(job, worker, progress)
    if progress.wait is None or not progress.wait.harmless_ms or log.role is not Role.SERVING:
        return
    record, until_ms = log.shard.jobs.record(job), now_ms + progress.wait.harmless_ms
    if record is not None and record.worker == worker and log.shard.has_recovered(record, now_ms, until_ms=until_ms):
        log.append(CheckpointSaved(job, b"", len(record.checkpoint), has_recovered=True))
