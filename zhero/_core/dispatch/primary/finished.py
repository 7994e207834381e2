"""The consequences of the end of a job in one of this node's shards.

This module updates the job counters and emits `JobFinished`. It also notifies the history, the callers that wait for
the job, and the components for broadcast jobs and periodic tasks.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from zhero._model.schema.cleanups import is_cleanup, is_routine_cleanup
from zhero._model.schema.events import JobFinished, JobInterrupted, JobQueued
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import FinishedBatch, FinishedJob, InterruptedRun, Interruption, JobRecord
from zhero._model.schema.values import Header, Outcome, Status

from ...effects.buffer import EffectBuffer
from ...membership.departures import fate_of
from ...membership.member_list import MemberList
from ...replication.log import LocalShards, ShardLog
from ...shard.shard import Shard
from ..occurrences import drop_old_failed_runs
from ..schedules.scheduler import Scheduler
from ..waiters import Waiters
from ..workflows.step_values import could_not_start, is_not_kept
from .fanout import FanOut


@dataclass(eq=False, repr=False)
class FinishedJobs:
    """Notifies other components of the jobs that have finished or left a shard.

    Args:
        backups: The number of backups that must have a result before waiting callers receive it.
    """

    _member_list: MemberList
    _shards: LocalShards
    _waiters: Waiters
    _fanout: FanOut
    _scheduler: Scheduler
    _effects: EffectBuffer
    _backups: int

    def __post_init__(self) -> None:
        self.record_ending: Callable[[JobRecord, Outcome, int], None] | None = None  # see `HistoryHooks`
        self.record_interruption: Callable[[JobRecord, Interruption, str], None] | None = None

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
        has_progressed = bool(log.shard.caused_jobs)
        if has_progressed:
            self._count_caused_jobs(log.shard)
        for finished_job in finished:
            if isinstance(finished_job, FinishedBatch):
                self._process_batch(log, finished_job)
            elif isinstance(finished_job, InterruptedRun):
                self._report_interruption(finished_job)
            else:
                has_progressed = True
                self._process_job(log, finished_job, now_ms)
        return has_progressed

    def _process_job(self, log: ShardLog, finished: FinishedJob, now_ms: int) -> None:
        record, outcome = finished.record, finished.outcome
        step = record.header.step
        # The elements of a mapped step are reported in its place, unless the step itself could not start.
        is_gathered = step is not None and step.each != "" and not could_not_start(outcome.failure)
        is_silent = is_gathered or finished.is_reported
        if not is_silent:
            self._emit_finished(
                record.job, record.header, record.attempt, record.started_at_ms, outcome, finished.at_ms, record.params
            )
        if self.record_ending is not None and not _is_recorded(finished, is_gathered=is_gathered):
            self.record_ending(record, outcome, finished.number)
        if record.schedule:
            drop_old_failed_runs(log, record.schedule)
        is_counted = not (is_silent or is_routine_cleanup(record.header, record.attempt, outcome))
        if finished.child_outcomes is None and is_counted:  # A broadcast is counted by its child jobs.
            self._waiters.count_finished(record.header.task, outcome, 1)
        if self._waiters.is_awaited(record.job):
            self._notify_waiters(log, record.job, outcome, finished.child_outcomes)
        self._fanout.handle_job_finished(log, finished)
        if log is self._shards.delayed:
            self._scheduler.handle_job_finished(finished, now_ms)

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

    def _count_caused_jobs(self, shard: Shard) -> None:
        jobs, shard.caused_jobs = shard.caused_jobs, []
        for job, header in jobs:
            self._waiters.by_task[header.task]["enqueued"] += not is_cleanup(header)
            if self._effects.listening:
                self._effects.emit(JobQueued(job, header.task, header.announce, 0))

    def _process_batch(self, log: ShardLog, batch: FinishedBatch) -> None:
        jobs, header, outcomes = batch.jobs, batch.header, batch.outcomes
        if header is None:
            return
        status = outcomes[0].status
        self._waiters.count_finished(header.task, outcomes[0], len(jobs) - _count_routine_cleanups(batch))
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
        self,
        job: JobId,
        header: Header,
        attempt: int,
        started_at_ms: int,
        outcome: Outcome,
        at_ms: int,
        params: bytes = b"",
    ) -> None:
        if self._effects.listening or outcome.status is not Status.SUCCEEDED:
            ran_ms = at_ms - started_at_ms if started_at_ms else 0
            failure = None if header.step is not None and is_not_kept(outcome) else outcome.failure
            self._effects.emit(
                JobFinished(
                    job, header.task, header.announce, attempt, outcome.status, ran_ms, failure, header.key, params
                )
            )

    def _notify_waiters(
        self, log: ShardLog, job: JobId, outcome: Outcome, child_outcomes: dict[Incarnation, Outcome] | None
    ) -> None:
        """Send a job's result to the waiting callers, as soon as a failover can no longer lose the result."""
        self._waiters.upcoming.pop(job, None)
        log.when_committed(self._backups, partial(self._waiters.handle_job_finished, job, outcome, child_outcomes))


def _count_routine_cleanups(batch: FinishedBatch) -> int:
    # A cleanup job has a checkpoint, so it always has a record.
    runs = zip(batch.records, batch.outcomes, strict=False)
    return sum([is_routine_cleanup(it.header, it.attempt, outcome) for it, outcome in runs if it.header.carried])


def _is_recorded(finished: FinishedJob, *, is_gathered: bool) -> bool:
    """Return whether the history already has the end of a job."""
    # The worker records its own successes, except those of a broadcast.
    has_run = finished.record.worker is not None and not is_gathered and finished.record.header.scope == "any"
    return finished.is_reported or (has_run and finished.outcome.status is Status.SUCCEEDED)
