"""The types of log entries. Each entry describes one change to the jobs or schedules of a shard.

A job changes only when `Shard.apply` applies an entry. The primary and every replica apply the same entries in the same
order. An entry therefore records a decision: anything that depends on a clock, on randomness or on membership is
resolved before the entry is appended. Timestamps are in ms on the primary's clock.

Many entries list several jobs, so that the cost of an entry is paid once per loop iteration and not once per job.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field, replace
from operator import attrgetter

from zhero._system.lazy_dataclass import dataclass

from .columns import Columns
from .constraints import LimitHistory, RateLimiterState
from .ids import JobId
from .mail import NO_MAIL, Letter, Mailbox
from .members import Incarnation, ShardId
from .records import Chunk
from .timestamps import NO_VERSION, Version
from .values import Header, Outcome, ProgressReport


@dataclass(slots=True)
class Put:
    """A log entry: new jobs that share one header (task and options) were enqueued.

    Attributes:
        due_at_ms: When the jobs are due; 0 means immediately.
        keyed: Whether the jobs have custom ids, which the shard remembers after the jobs finish.
        more: Whether more log entries of the same batch follow. A batch is atomic: it takes effect with its last entry.
        log_id: The id of the log to which this entry was first appended. `ShardLog.append` sets this field. It is 0 in
            entries that zhero 0.2.0 wrote.
        index: The index of this entry in that log, or 0. It is read only from a damaged journal, in which the entries
            cannot be counted.
        position: For jobs that were accepted locally, their position in the intake, and otherwise 0. `log_id` is then
            the id of the intake.
        is_series: Whether the jobs have consecutive positions, of which `position` is the last, instead of sharing one.
        mailbox: The letters with which each job begins.
        checkpoint: For a parcel, the step record of the job that has had its letters. For a cleanup job, that of the
            cancelled job.
        columns: The values in which the headers of the jobs differ from `header`, or None.
    """

    header: Header
    jobs: list[tuple[JobId, bytes]]
    at_ms: int
    due_at_ms: int = 0
    keyed: bool = False
    more: bool = False
    log_id: int = 0
    index: int = 0
    position: int = 0
    is_series: bool = False
    mailbox: Mailbox = NO_MAIL
    checkpoint: bytes = b""
    columns: Columns | None = None

    def headers(self) -> list[Header]:
        """Return the complete header of each job."""
        count = len(self.jobs)
        return [self.header] * count if self.columns is None else self.columns.headers(self.header, count)

    def one_by_one(self) -> list[Put]:
        """Return an entry without columns for each job."""
        others = _values_after_jobs(replace(self, columns=None))
        return [Put(header, [job], *others) for job, header in zip(self.jobs, self.headers(), strict=True)]

    def select(self, rows: Sequence[int]) -> Put:
        """Return a copy with only the jobs at these positions."""
        columns = self.columns and self.columns.select(rows)
        return replace(self, jobs=[self.jobs[row] for row in rows], columns=columns)


_values_after_jobs = attrgetter(*Put.__match_args__[2:])


@dataclass(slots=True)
class Due:
    """A log entry: these delayed jobs have reached their due time and are now ready to run.

    Attributes:
        is_woken: Whether a `WakeJob` call has made the jobs ready before their due time, which is then cleared.
    """

    jobs: list[JobId]
    is_woken: bool = False


@dataclass(slots=True)
class Assigned:
    """A log entry: jobs were assigned to a worker, and the attempt number of each job increases.

    Attributes:
        limiter_states: The new states of the jobs' rate limiters, which let a new primary keep the same rate after a
            failover. The entries of zhero 0.3.0 have only the slow rates.
        at_ms: The time of the assignment if there are `limiter_states`, and otherwise 0.
        starts: The new histories of the slow rates, with which any later primary can undo these starts.
    """

    jobs: list[JobId]
    worker: Incarnation
    limiter_states: list[RateLimiterState] = field(default_factory=list[RateLimiterState])
    at_ms: int = 0
    starts: list[LimitHistory] = field(default_factory=list[LimitHistory])


@dataclass(slots=True)
class Unassigned:
    """A log entry: a worker returned these jobs without starting them. The attempt is not counted."""

    jobs: list[JobId]


@dataclass(slots=True)
class HoldEnded:
    """A log entry: these at-most-once jobs may run, because it is now known that they never started.

    The jobs were blocked because their former primary was unreachable and might have started them. That primary, or an
    operator, has now confirmed that the jobs did not start.
    """

    jobs: list[JobId]


@dataclass(slots=True)
class Orphaned:
    """A log entry: the worker of these jobs died. The attempt is counted, but does not use up a retry.

    Attributes:
        killed: The jobs that the worker may have been running when it died.
    """

    jobs: list[JobId]
    killed: list[JobId]


@dataclass(slots=True)
class Adopted:
    """A log entry: the shard's new primary records that a former primary assigned these jobs to `worker`.

    `attempts[i]` is the attempt number of `jobs[i]`.
    """

    jobs: list[JobId]
    attempts: list[int]
    worker: Incarnation


@dataclass(slots=True)
class Done:
    """A log entry: these jobs have finished and will not run again. `outcomes[i]` is the outcome of `jobs[i]`.

    Attributes:
        successors: Pairs of an id and the unique job that takes its place. If the shard still has a job with that id,
            the job becomes superseded. Otherwise the id becomes an alias. A pair with `NO_JOB` only gives a packed job
            a `JobRecord`.
    """

    jobs: list[JobId]
    outcomes: list[Outcome]
    at_ms: int
    successors: tuple[tuple[JobId, JobId], ...] = ()


@dataclass(slots=True)
class RetryAt:
    """A log entry: an attempt of the job has finished, and the job runs again at `due_at_ms`.

    Attributes:
        uses_retry: Whether the attempt counts towards the job's maximum number of retries.
        limiter_states: The times until which the job's limits block other jobs. This is set only if the job raised
            `TooMany` to postpone all jobs that share its limits.
        has_recovered: Whether the deaths of the job's earlier workers are forgotten (see `shard/crashes.py`).
        progress: The last progress of a run that was suspended, if it has reported any.
    """

    job: JobId
    outcome: Outcome
    due_at_ms: int
    uses_retry: bool
    limiter_states: list[RateLimiterState] = field(default_factory=list[RateLimiterState])
    has_recovered: bool = False
    progress: ProgressReport | None = None


@dataclass(slots=True)
class StepCompleted:
    """A log entry: a workflow step has succeeded. The job stays in the shard, because later steps need its result."""

    job: JobId
    outcome: Outcome
    at_ms: int


@dataclass(slots=True)
class MarkedFailed:
    """A log entry: a job became a failed job, because the job has no retries left or was discarded.

    Attributes:
        tries: The job's final `tries` if its failed run was already counted, or 0 to count one more.
    """

    job: JobId
    outcome: Outcome
    at_ms: int
    tries: int = 0


@dataclass(slots=True)
class CancelRequested:
    """A log entry: a caller asked to cancel a job that is assigned to a worker.

    The job's final status depends on the result that the worker reports.
    """

    job: JobId


@dataclass(slots=True)
class Revived:
    """A log entry: an operator retried a failed job. The job's retry count starts again from zero.

    Attributes:
        target: The new member that must run the job, or None. This is set for a job of a broadcast whose original
            member is gone.
        log_id: The id of the log to which this entry was first appended.
        index: The index of this entry in that log; see `Put`.
        checkpoint: The checkpoint that replaces the job's, or None to keep it.
    """

    job: JobId
    target: Incarnation | None = None
    # The retried job counts as newly enqueued in this log. Otherwise, a shard that has deleted the failed job would
    # treat the job as finished in a merge.
    log_id: int = 0
    index: int = 0
    checkpoint: bytes | None = None


@dataclass(slots=True)
class FailedJobRemoved:
    """A failed job was deleted."""

    job: JobId


@dataclass(slots=True)
class Replaced:
    """A log entry: a waiting job got new arguments and a new due time.

    Attributes:
        due_at_ms: When the job is due; 0 means immediately.
        version: The version of the new arguments, if they were copied from another shard during a merge. None if a
            caller supplied them.
        header: The options of the enqueue call that replaces the job, which then gets all its retries again. None if
            the job keeps its options and its retry count.
        position: See `CheckpointSaved`.
        spent: The messages that the job has read, which lose their values.
        removed: The letters that leave the job's mailbox.
        is_rescheduled: Whether only the due time and the header change. The job keeps its arguments and its progress.
    """

    job: JobId
    params: bytes
    due_at_ms: int = 0
    version: Version | None = None
    header: Header | None = None
    position: Version = NO_VERSION
    spent: list[JobId] = field(default_factory=list[JobId])
    removed: list[JobId] = field(default_factory=list[JobId])
    is_rescheduled: bool = False


@dataclass(slots=True)
class Delivered:
    """A log entry: letters were added to a job's mailbox. If the job is suspended until one of them, it becomes ready.

    Attributes:
        letters: Each replaces a letter with its id. Without any, the entry only wakes the job for an earlier letter.
        removed: The letters that a merge has removed.
        log_id: The id of this log if it is the origin of the letters, and otherwise 0.
    """

    job: JobId
    letters: list[Letter]
    at_ms: int
    removed: list[JobId] = field(default_factory=list[JobId])
    log_id: int = 0


@dataclass(slots=True)
class CheckpointSaved:
    """A log entry: a running job saved a checkpoint for its next attempt.

    Attributes:
        offset: 0 if `state` replaces the checkpoint. Otherwise the size of the checkpoint, to which `state` is added.
        has_recovered: Whether the deaths of the job's earlier workers are forgotten (see `shard/crashes.py`).
        position: The shard's epoch and the index of this entry, which are the version of the change. It is read only
            from a damaged journal, in which earlier entries may be missing.
    """

    job: JobId
    state: bytes
    offset: int = 0
    has_recovered: bool = False
    position: Version = NO_VERSION


@dataclass(slots=True)
class BroadcastStarted:
    """A log entry: a broadcast job was split into one job for each member.

    `skipped` lists the members that got no job because they cannot run the task.
    """

    job: JobId
    members: list[Incarnation]
    skipped: list[Incarnation]
    at_ms: int


@dataclass(slots=True)
class ScheduleSet:
    """The schedule of a periodic task was created or changed. `ScheduleState` describes the fields."""

    task: str
    frequency_ms: int
    fixed_rate: bool
    number: int
    due_at_ms: int
    cron: str = ""
    is_new: bool = False
    position: Version = NO_VERSION  # see `CheckpointSaved`
    switched_at_ms: int = 0  # if the entry restarts a stopped schedule


@dataclass(slots=True)
class ScheduleStopped:
    """A log entry: the schedule of a periodic task was stopped. It creates no jobs until it is started again."""

    task: str
    position: Version = NO_VERSION  # see `CheckpointSaved`
    switched_at_ms: int = 0


@dataclass(slots=True)
class ScheduleAdvanced:
    """A log entry: the schedule of a periodic task enqueued the job for its next run.

    `number` identifies that run. A single entry both advances the schedule and adds the job, so no run is skipped or
    repeated if the primary dies.

    Attributes:
        due_at_ms: When the following run is due; 0 if that time depends on when the new job finishes.
        log_id: The id of the log to which this entry was first appended.
        index: The index of this entry in that log; see `Put`.
    """

    header: Header
    job: JobId
    number: int
    at_ms: int
    due_at_ms: int
    log_id: int = 0
    index: int = 0


@dataclass(slots=True)
class Imported:
    """A log entry: a chunk of another primary's shard was merged into this shard.

    The chunk contains no unfinished job that this shard already had.

    Attributes:
        source: The id of the shard that the chunk comes from. After this entry, new fencing tokens are higher than all
            tokens that the source shard issued.
    """

    source: ShardId
    chunk: Chunk


@dataclass(slots=True)
class Moved:
    """A log entry: these jobs were removed from this shard because they have moved to another primary.

    Attributes:
        evicted_results: The finished jobs whose stored results the primary has evicted to stay within `max_bytes`.
    """

    jobs: list[JobId]
    evicted_results: list[JobId] = field(default_factory=list[JobId])


@dataclass(slots=True)
class Erased:
    """A log entry: the stored outcomes of these finished jobs are erased. Without jobs, it ends a sweep.

    Every node that applies the entry must scrub its files (see `calls/erasure.py`).
    """

    jobs: list[JobId]
    at_ms: int


@dataclass(slots=True)
class TransferStarted:
    """A log entry: these waiting jobs are being moved to the delayed shard, and must not start in this shard."""

    jobs: list[JobId]


@dataclass(slots=True)
class PrimaryRejoined:
    """A log entry: the shard's primary has restarted or rejoined the cluster, and has a new incarnation.

    Attributes:
        restarted: Whether the primary is a new process. If so, the jobs that the old process was running are
            interrupted, and fencing tokens increase. Otherwise the jobs on the primary keep running.
    """

    primary: Incarnation
    restarted: bool = False


@dataclass(slots=True)
class WorkerRejoined:
    """A log entry: a worker that was declared dead has rejoined with a new incarnation, and keeps its assigned jobs."""

    old: Incarnation
    new: Incarnation


Entry = (
    Put
    | Due
    | Assigned
    | Unassigned
    | Orphaned
    | Adopted
    | Done
    | RetryAt
    | MarkedFailed
    | CancelRequested
    | Revived
    | FailedJobRemoved
    | BroadcastStarted
    | ScheduleSet
    | ScheduleStopped
    | ScheduleAdvanced
    | Imported
    | Moved
    | PrimaryRejoined
    | WorkerRejoined
    | HoldEnded
    | Replaced
    | CheckpointSaved
    | TransferStarted
    | StepCompleted
    | Delivered
    | Erased
)
VersionedEntry = Replaced | CheckpointSaved | ScheduleSet | ScheduleStopped
"""The entries whose change a merge must never undo, and which therefore record their `position`."""
