"""What remains of a job when it finishes: its result, its failed job, and a notice for the engine."""

from dataclasses import dataclass
from itertools import repeat

from zhero._model.rules.erasures import labels_at_end
from zhero._model.schema.entries import Done
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import (
    PREFIX_BYTES,
    FinishedBatch,
    FinishedCall,
    FinishedJob,
    InFlightBatch,
    InterruptedRun,
    JobRecord,
    UniqueWindow,
)
from zhero._model.schema.values import SUCCEEDED, Header, JobState, Outcome, Status

from .lineage import Lineage
from .other_ids import can_free_id, has_custom_id
from .queue import JobQueue
from .result_store import TOMBSTONE_MIN_MS, ResultStore, Source
from .schedules import ScheduleTable
from .steps import StepIndex
from .store import JobStore
from .unique import UniqueJobs

_RAN_STATUSES = frozenset(Status) - {Status.CANCELLED, Status.LOST}
_NO_GROUP = FinishedBatch([], None, None, [], 0)
"""The batch from which `Endings.finish_jobs` starts. No job fits into it, so it stays empty."""


@dataclass(eq=False, repr=False)
class Endings:
    """Removes finished jobs from the other parts of a shard, and stores their results and failed jobs."""

    _jobs: JobStore
    _queue: JobQueue
    _lineage: Lineage
    _unique: UniqueJobs
    _steps: StepIndex
    _schedule_table: ScheduleTable
    results: ResultStore
    _limits: Limits

    def __post_init__(self) -> None:
        self.finished: list[FinishedJob | FinishedBatch | InterruptedRun] = []  # since the engine last read this list
        self.failed_runs: dict[str, dict[JobId, int]] = {}  # `JobRecord.schedule` -> its failed jobs -> when each ended
        self.dead_bytes = 0  # total `failed_job_size` of the failed jobs

    def finish_jobs(self, entry: Done) -> None:
        """Finish the jobs of a `Done` entry. Consecutive jobs that finish alike share one `FinishedBatch`."""
        in_flight_batches, in_flight_jobs = self._jobs.in_flight_batches, self._jobs.in_flight_jobs
        occurrences, at_ms = self._schedule_table.occurrences, entry.at_ms
        group, status = _NO_GROUP, SUCCEEDED.status
        in_flight: InFlightBatch | None = None  # shared by the jobs in `group`; None if they have records
        size = 0
        for job, outcome in zip(entry.jobs, entry.outcomes, strict=True):
            current = in_flight_batches.pop(job, None)
            if current is not None:
                if (
                    in_flight is None
                    or outcome.status is not status
                    or (
                        current is not in_flight
                        and (current.header is not in_flight.header or current.worker != in_flight.worker)
                    )
                ):
                    if group.jobs:
                        self._finish_batch(group, size)
                    in_flight, size, status = current, 0, outcome.status
                    group = FinishedBatch([], current.header, current.worker, [], at_ms, current.enqueued_at_ms)
                group.jobs.append(job)
                group.outcomes.append(outcome)
                size += len(in_flight_jobs.pop(job)) - PREFIX_BYTES
                continue
            record = self._jobs.stored_records.get(job)
            if (
                record is None
                or record.worker is None
                or record.parent
                or job in occurrences
                or record.header.step is not None
            ):
                self._finish_batch(group, size)
                in_flight, size, group = None, 0, _NO_GROUP
                self._jobs.require_transition(job, entry)
                self.finish(self._jobs.ensure_record(job), outcome, at_ms)
                continue
            if (
                in_flight is not None
                or outcome.status is not status
                or (record.header is not group.header and not _finish_alike(record.header, group.header))
                or record.worker != group.worker
            ):
                self._finish_batch(group, size)
                in_flight, size, status = None, 0, outcome.status
                group = FinishedBatch([], record.header, record.worker, [], at_ms, record.enqueued_at_ms)
            del self._jobs.stored_records[job]
            group.jobs.append(job)
            group.outcomes.append(outcome)
            group.records.append(record)
            size += record.size
        self._finish_batch(group, size)

    def _finish_batch(self, batch: FinishedBatch, size: int) -> None:
        """Record that a batch of assigned jobs has finished, and store their outcomes.

        The caller must already have removed the jobs from the store. The batch must not contain jobs of broadcast tasks
        or periodic tasks. `size` is the total size of the jobs' payloads, in bytes.
        """
        jobs, header, at_ms = batch.jobs, batch.header, batch.at_ms
        if header is None:
            return
        if self._queue.limiter is not None:
            for job, outcome in zip(jobs, batch.outcomes, strict=True):
                self._queue.limiter.release(job, has_started=outcome.status is not Status.SKIPPED)
        origins = self._lineage.origins
        for job in jobs:
            if job in origins:
                del origins[job]
        self._jobs.uncount_finished(batch, size)
        if self._jobs.keyed:
            for job, own_header in zip(jobs, [it.header for it in batch.records] or repeat(header), strict=False):
                if job in self._jobs.keyed:
                    self._remember_id(job, own_header, batch.outcomes[0].status, at_ms)
        if header.result_ttl_ms < TOMBSTONE_MIN_MS:
            for job in jobs:
                self.results.add_tombstone(job, at_ms)
        if header.result_ttl_ms > 0:
            self.results.add_all(
                jobs, batch.outcomes, at_ms, header.result_ttl_ms, _source(header, batch.enqueued_at_ms)
            )
        for record, outcome in zip(batch.records, batch.outcomes, strict=False):
            has_key = record.header.unique is not None or record.job in self._unique.keys
            if has_key or record.aliases or record.superseded_by:
                self._finish_unique(record, outcome, at_ms)
        self.finished.append(batch)

    def finish(self, record: JobRecord, outcome: Outcome, at_ms: int) -> FinishedJob:
        """Remove a finished job, store its outcome, and notify the engine.

        If a periodic task's schedule was waiting for the job, also set the due time of the task's next run.
        """
        job = record.job
        number, is_completed_step = self._schedule_table.occurrence_of(record), record.state is JobState.COMPLETED
        if is_completed_step and record.outcome is not None:
            outcome = record.outcome  # a completed step keeps its own outcome when its workflow ends
        if record.parent:
            self._record_child_outcome(record, outcome)
        if self._queue.limiter is not None:
            self._queue.limiter.release(job, has_started=outcome.status is not Status.SKIPPED)
        worker = self._jobs.unassign(record)
        record.worker = worker  # keep the worker for display
        self._jobs.remove_record(record)
        self._lineage.origins.pop(job, None)
        child_outcomes: dict[Incarnation, Outcome] | None = None
        if record.state is JobState.BROADCAST:
            child_outcomes = self._jobs.broadcasts.pop(job).finished
        elif (
            record.header.scope == "all" and not record.parent and not record.target and outcome.status in _RAN_STATUSES
        ):
            # The child jobs ran under another primary. Their outcomes may arrive with its stored results.
            child_outcomes = {}
        if record.header.result_ttl_ms > 0:
            source = _source(record.header, record.enqueued_at_ms)
            self.results.add(job, outcome, child_outcomes, at_ms, record.header.result_ttl_ms, source)
        if job in self._jobs.keyed:
            self._remember_id(job, record.header, outcome.status, at_ms)
        if record.header.result_ttl_ms < TOMBSTONE_MIN_MS:
            self.results.add_tombstone(job, at_ms)
        self._finish_unique(record, outcome, at_ms)
        if record.header.step is not None:
            self._steps.remove(record)
        self._schedule_table.handle_job_finished(job, at_ms)
        finished_job = FinishedJob(record, outcome, at_ms, child_outcomes, number)
        if not is_completed_step:  # a completed step was already reported when it succeeded
            self.finished.append(finished_job)
        return finished_job

    def _remember_id(self, job: JobId, header: Header, status: Status, at_ms: int) -> None:
        self._jobs.keyed.remove(job)
        if status in (Status.CANCELLED, Status.SKIPPED) and can_free_id(job, header):
            self.results.free_id(job, header.call_id, at_ms)
        else:
            self.results.hold_id(job)
        if has_custom_id(job, header):
            self.results.add_custom_id(job, at_ms)
        else:
            self.results.add_keyed_id(job, at_ms)

    def _finish_unique(self, record: JobRecord, outcome: Outcome, at_ms: int) -> None:
        """Release the deduplication key of a finished job.

        If the job succeeded, its duplicates are still rejected for the period that the deduplication rule specifies
        (`per_ms`). The job's aliases move to its result.
        """
        unique, until_ms = record.header.unique, 0
        if unique is not None and outcome.status is Status.SUCCEEDED:
            until_ms = record.enqueued_at_ms + unique.per_ms
        if unique is not None and unique.called_at_ms and not outcome.is_abandoned:
            self._unique.record_call(FinishedCall(record.job, unique.key, unique.called_at_ms))
        if unique is not None and until_ms > at_ms:
            self.results.add_unique_window(record.job, UniqueWindow(unique.key, until_ms, record.aliases))
        elif record.aliases:
            self.results.add_unique_window(record.job, UniqueWindow(b"", at_ms, record.aliases))
        self._queue.release_next_unique(record)

    def _record_child_outcome(self, child: JobRecord, outcome: Outcome) -> None:
        children = self._jobs.broadcasts.get(child.parent)
        if children is not None and child.job in children.pending:
            children.finished[children.pending.pop(child.job)] = outcome

    def add_alias(self, alias: JobId, job: JobId) -> None:
        if job not in self._jobs:
            self.results.add_alias(alias, job)
            return
        record = self._jobs.dead.get(job) or self._jobs.ensure_record(job)
        aliases = self._unique.aliases.extend(job, record.aliases, alias)
        if record.state is JobState.DEAD:
            self.dead_bytes += len(aliases) - len(record.aliases)
        else:
            self._jobs.bytes += len(aliases) - len(record.aliases)
        record.aliases = aliases

    # --- failed jobs -------------------------------------------------------------------------------------------------

    def add_failed_job(self, record: JobRecord) -> None:
        if record.job in self._jobs.dead:
            self.take_failed_job(record.job)
        self._jobs.dead[record.job] = record
        self._jobs.headers.note_rename(record.header)
        self.dead_bytes += record.failed_job_size
        self._unique.add(record)
        self._steps.update(record)
        if record.schedule:
            self.failed_runs.setdefault(record.schedule, {})[record.job] = record.ended_at_ms
        self._jobs.mail.add(record)

    def take_failed_job(self, job: JobId) -> JobRecord:
        record = self._jobs.dead.pop(job)
        self.dead_bytes -= record.failed_job_size
        if record.schedule:
            del self.failed_runs[record.schedule][job]
            if not self.failed_runs[record.schedule]:
                del self.failed_runs[record.schedule]
        self._unique.remove(record)
        return record

    def remove_failed_job(self, job: JobId) -> None:
        record = self.take_failed_job(job)
        self._steps.remove(record)
        self._lineage.origins.pop(job, None)

    def check(self) -> None:
        if self.dead_bytes != sum(record.failed_job_size for record in self._jobs.dead.values()):
            raise self._jobs.bug("the byte counter of the failed jobs differs from their total size")
        if len(self.results) > self._limits.results_max_count:
            raise self._jobs.bug("there are more results than the limit allows")


def _finish_alike(header: Header, other: Header | None) -> bool:
    """Return whether jobs with different headers, such as jobs with custom ids, can share a `FinishedBatch`."""
    if other is None or header.task != other.task or header.result_ttl_ms != other.result_ttl_ms:
        return False
    if header.call_id != other.call_id:
        return False
    return not (header.carried or other.carried) or labels_at_end(header) == labels_at_end(other)


def _source(header: Header, enqueued_at_ms: int) -> Source:
    return header.carried and labels_at_end(header), enqueued_at_ms, header.call_id
