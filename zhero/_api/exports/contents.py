"""The contents of an export, and the rules that turn the state of a shard into jobs that any cluster can continue."""

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import NO_PRIMARY
from zhero._model.schema.overrides import LimitOverride
from zhero._model.schema.records import Chunk, JobRecord, ScheduleState
from zhero._model.schema.schedule_records import INACTIVE_PREFIX
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, SCHEDULE_TASK, kind_of
from zhero._model.schema.values import JobState, Pause
from zhero._model.views.exports import ExportSummary

Progress = Callable[[str, int, int], None]
"""A function that receives the name of the current stage, the amount of work that is done, and the total or 0."""
Origin = tuple[int, int]
"""The id of a log and the index of an entry in it (see `_core/shard/lineage.py`)."""
_ON_WORKER = (JobState.ASSIGNED, JobState.RUNNING)
_STARTED = (*_ON_WORKER, JobState.BROADCAST)


def no_progress(stage: str, done: int, total: int) -> None:
    """Ignore a progress report."""


def random_id() -> JobId:
    return JobId(int.from_bytes(os.urandom(16)) or 1)


def is_dynamic_schedule(record: JobRecord) -> bool:
    """Return whether `record` is the row of a dynamic schedule."""
    return record.header.task == SCHEDULE_TASK and bool(record.header.key) and record.state is not JobState.DEAD


class ExportedJob(NamedTuple):
    """An unassigned job, a failed job or the row of a dynamic schedule. Timestamps are on the wall clock.

    Attributes:
        origin: The log entry that enqueued the job. The cluster that had the job can tell from it that it has finished.
    """

    record: JobRecord
    origin: Origin | None = None

    @property
    def order(self) -> tuple[int, int, int, JobId]:
        """A key that sorts jobs in the order in which they become ready, and failed jobs from oldest to newest."""
        record, step = self.record, self.record.header.step
        at_ms = record.ended_at_ms or record.due_at_ms or record.enqueued_at_ms
        return at_ms, self.origin[1] if self.origin else 0, step.number if step else record.row, record.job


class ExportedSchedule(NamedTuple):
    """The schedule of a periodic task.

    Attributes:
        runs: The id and the number of each unfinished run.
        log: The id of a log that the schedule's shard includes. A cluster that includes it has a newer schedule.
    """

    state: ScheduleState
    runs: tuple[tuple[JobId, int], ...] = ()
    log: int = 0


@dataclass
class Contents:
    """Everything that an export file contains.

    Attributes:
        id: The id by which a cluster remembers that it has imported the export.
        epoch: The highest epoch of the shards. Fencing tokens after an import are higher than those before the export.
        warnings: What the operator should know about the export. Not stored in the file.
    """

    created_at_ms: int
    id: JobId = field(default_factory=random_id)
    epoch: int = 0
    jobs: dict[JobId, ExportedJob] = field(default_factory=dict[JobId, ExportedJob])
    schedules: dict[str, ExportedSchedule] = field(default_factory=dict[str, ExportedSchedule])
    pauses: list[Pause] = field(default_factory=list[Pause])
    overrides: list[LimitOverride] = field(default_factory=list[LimitOverride])
    warnings: list[str] = field(default_factory=list[str])

    def add(self, chunk: Chunk) -> None:
        """Add a chunk of a shard. A job replaces an earlier one with the same id, so add the delayed shard last."""
        self.epoch = max(self.epoch, chunk.epoch)
        origins = {job: (log_id, index) for job, log_id, index in chunk.origins}
        for record in (*chunk.with_records(lambda job, header: True).records, *chunk.dead):
            if _is_exported(record):
                self.jobs[record.job] = ExportedJob(_portable(record), origins.get(record.job))
        log = chunk.known_logs[-1][0] if chunk.known_logs else 0
        for state in chunk.schedules:
            runs = tuple((job, number) for job, task, number in chunk.occurrences if task == state.task)
            self.schedules[state.task] = ExportedSchedule(state, runs, log)

    def summary(self) -> ExportSummary:
        records = [job.record for job in self.jobs.values()]
        return ExportSummary(
            id=f"{self.id:032x}",
            jobs=count_unfinished(records),
            dead_letters=count_failed(records),
            schedules=len(self.schedules) + len(_active_schedules(records)),
            pauses=len(self.pauses),
            overrides=len(self.overrides),
            held=sum(record.state is JobState.HELD for record in records),
            warnings=tuple(self.warnings),
        )


def count_unfinished(records: Iterable[JobRecord]) -> int:
    """Count the jobs that have yet to run."""
    finished = (JobState.DEAD, JobState.COMPLETED)
    return sum(record.state not in finished and is_counted(record) for record in records)


def is_counted(record: JobRecord) -> bool:
    """Return whether `record` is a job to the user. A parcel is one only as a failed job."""
    return (record.header.task != MESSAGE_TASK or record.state is JobState.DEAD) and not is_dynamic_schedule(record)


def count_failed(records: Iterable[JobRecord]) -> int:
    return sum(record.state is JobState.DEAD and is_counted(record) for record in records)


def _active_schedules(records: Iterable[JobRecord]) -> set[str]:
    rows = filter(is_dynamic_schedule, records)
    return {row.header.key for row in rows if not row.params.startswith(INACTIVE_PREFIX)}


def _is_exported(record: JobRecord) -> bool:
    if record.state is JobState.DEAD:
        return True
    # A child job belongs to a member, which the next cluster does not have.
    return kind_of(record.header.task).is_exported and not (record.cancel_requested or record.parent)


def _portable(record: JobRecord) -> JobRecord:
    """Return a copy of `record` that refers to no member and to no position in a log."""
    state, target = record.state, None
    if state is JobState.DEAD:
        target = record.target if record.header.scope == "all" else None  # A retry runs on one member only.
    elif state is JobState.HELD or (state in _STARTED and record.header.once):
        state, target = JobState.HELD, NO_PRIMARY
    elif state in _STARTED:
        state = JobState.READY
    return JobRecord(
        record.job,
        record.header,
        record.params,
        record.enqueued_at_ms,
        state,
        record.attempt,
        record.tries,
        due_at_ms=record.due_at_ms,
        target=target,
        outcome=record.outcome,
        keyed=record.keyed,
        crash_count=record.crash_count,
        ended_at_ms=record.ended_at_ms,
        checkpoint=record.checkpoint,
        superseded_by=record.superseded_by,
        aliases=record.aliases,
        mailbox=record.mailbox,
        row=record.row,
        # A run that the export cuts off continues like one whose worker has died.
        never_expires=bool(record.header.expires_ms) and (record.never_expires or record.state in _ON_WORKER),
    )
