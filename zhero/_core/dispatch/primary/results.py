"""Applies job results to this node's shards.

A job result, called a *report*, comes from this node's executor or from another member. Each report names a shard, and
is applied only if this node currently serves that shard. A message with reports also states how many jobs the worker
accepts. That number is recorded even if the reports are ignored. `finished.py` handles the jobs that end.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from zhero._model.rules.validation import is_valid_progress
from zhero._model.schema.entries import CheckpointSaved
from zhero._model.schema.events import ReportIgnored
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import (
    AssignmentsMissing,
    CannotStop,
    ReturnJobs,
    RunsFinished,
    RunsObsolete,
    RunsStarted,
)
from zhero._model.schema.values import ProgressReport, RunReport

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ...shard.result_store import free_mark
from ...shard.shard import Shard
from ..waiters import Waiters
from ..worker.local_worker import LocalWorker
from .assignment_checks import AssignmentChecks
from .dispositions import Dispositions
from .workers import Workers

EARLY_REPORT_MS = 5_000
"""How long after a member has joined this node keeps the results of assignments that are not in its shards.

During this time, the new member might still hand this node a shard that contains those assignments.
"""


@dataclass(eq=False, repr=False)
class ReportRouter:
    """Passes the job results from workers to their shards."""

    _member_list: MemberList
    _shards: LocalShards
    _worker: LocalWorker
    _dispositions: Dispositions
    _workers: Workers
    _checks: AssignmentChecks
    _waiters: Waiters
    _effects: EffectBuffer

    def __post_init__(self) -> None:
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
        for log, missing in self._checks.tick(now_ms):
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
        self._workers.update_window(sender, message.pool, message.window, now_ms)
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
        self._workers.update_window(sender, message.pool, message.window, now_ms)
        log = self._shards.get(message.shard_id)
        if log is None:
            return
        jobs = self._checks.take_current(log, message.jobs, message.check_index)
        if log.role is not Role.SERVING:
            for job in jobs:
                _buffer_report(log, sender, job, None)
        else:
            self._dispositions.handle_returned(log, sender, jobs, now_ms)
            self._workers.handle_pool_full(sender, message.pool)

    def handle_cannot_stop(self, sender: Incarnation, message: CannotStop, now_ms: int) -> None:
        log = self._shards.get_active(message.shard_id)
        record = None if log is None else log.shard.jobs.records.get(message.job)
        if record is not None and record.worker == sender:
            self._waiters.handle_cannot_stop(message.job)

    def handle_missing(self, sender: Incarnation, message: AssignmentsMissing, now_ms: int) -> None:
        log = self._shards.get_active(message.shard_id)
        if log is not None:
            jobs = self._checks.take_current(log, message.jobs, message.check_index)
            self._dispositions.handle_missing(log, sender, jobs, now_ms)
            for job in message.jobs:
                log.shard.queue.stray_runs.pop((job, sender.node), None)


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
        # A merge may bring another job with the id that a local job has freed.
        return not _is_known(log.shard, job) or (job not in log.shard and free_mark(job) in log.shard.results)
    # A gated shard may have an older state of the job. It assigns nothing, so only a merge can make the result match.
    record = log.shard.jobs.peek_record(job)
    return record is None or worker not in (record.worker, record.former_worker)


def _apply_progress(log: ShardLog, job: JobId, worker: Incarnation, progress: ProgressReport, now_ms: int) -> None:
    """Store the progress of a job. If the job only waits in memory, forget its deaths (see `shard/crashes.py`)."""
    log.shard.jobs.set_progress(job, worker, progress)
    log.watched.touch([job])
    if progress.wait is None or not progress.wait.harmless_ms or log.role is not Role.SERVING:
        return
    record, until_ms = log.shard.jobs.record(job), now_ms + progress.wait.harmless_ms
    if record is not None and record.worker == worker and log.shard.has_recovered(record, now_ms, until_ms=until_ms):
        log.append(CheckpointSaved(job, b"", len(record.checkpoint), has_recovered=True))
