"""The types of log entries. Each entry describes one change to the jobs or schedules of a shard.

A job changes only when `Shard.apply` applies an entry. The primary and every replica apply the same entries in the same
order. An entry therefore records a decision: anything that depends on a clock, on randomness or on membership is
resolved before the entry is appended. Timestamps are in ms on the primary's clock.

Many entries list several jobs, so that the cost of an entry is paid once per loop iteration and not once per job.
"""

from __future__ import annotations

from dataclasses import field

from ..lazy_dataclass import dataclass
from .constraints import RateLimiterState
from .ids import JobId
from .members import Incarnation, ShardId
from .records import Chunk
from .values import Header, Outcome
from .versions import Version


@dataclass(slots=True)
class Put:
    """A log entry: new jobs that share one header (task and options) were enqueued.

    Attributes:
        due_at_ms: When the jobs are due; 0 means immediately.
        keyed: Whether the jobs have custom ids, which the shard remembers after the jobs finish.
        more: Whether more log entries of the same batch follow. A batch is atomic: it takes effect with its last entry.
        log_id: The log in which the jobs were enqueued. `ShardLog.append` sets it. zhero 0.2.0 sends none.
    """

    header: Header
    jobs: list[tuple[JobId, bytes]]
    at_ms: int
    due_at_ms: int = 0
    keyed: bool = False
    more: bool = False
    log_id: int = 0


@dataclass(slots=True)
class Due:
    """A log entry: these delayed jobs have reached their due time and are now ready to run."""

    jobs: list[JobId]


@dataclass(slots=True)
class Assigned:
    """A log entry: jobs were assigned to a worker, and the attempt number of each job increases.

    Attributes:
        limiter_states: The states of the rate limits that allow jobs to start only at long intervals. A new primary
            needs these states to keep the same rate.
    """

    jobs: list[JobId]
    worker: Incarnation
    limiter_states: list[RateLimiterState] = field(default_factory=list[RateLimiterState])


@dataclass(slots=True)
class Unassigned:
    """A log entry: a worker returned these jobs without starting them. The attempt is not counted."""

    jobs: list[JobId]


@dataclass(slots=True)
class DoubtCleared:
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
    """A log entry: `worker` already has these jobs, because a former primary assigned them.

    `attempts[i]` is the attempt number of `jobs[i]`.
    """

    jobs: list[JobId]
    attempts: list[int]
    worker: Incarnation


@dataclass(slots=True)
class Done:
    """A log entry: these jobs have finished and will not run again. `outcomes[i]` is the outcome of `jobs[i]`."""

    jobs: list[JobId]
    outcomes: list[Outcome]
    at_ms: int


@dataclass(slots=True)
class RetryAt:
    """A log entry: an attempt of the job has finished, and the job runs again at `due_at_ms`.

    Attributes:
        uses_retry: The run counts against the job's `retries`.
        limiter_states: The new states of the job's limits, if the job used a snooze to delay all jobs that share those
            limits.
    """

    job: JobId
    outcome: Outcome
    due_at_ms: int
    uses_retry: bool
    limiter_states: list[RateLimiterState] = field(default_factory=list[RateLimiterState])


@dataclass(slots=True)
class DeadLettered:
    """A log entry: a job became a dead letter, because the job has no retries left or was discarded."""

    job: JobId
    outcome: Outcome
    at_ms: int


@dataclass(slots=True)
class CancelRequested:
    """A log entry: a caller asked to cancel a job that is assigned to a worker.

    The job's final status depends on the result that the worker reports.
    """

    job: JobId


@dataclass(slots=True)
class Revived:
    """An operator retried a dead letter. The job's retry count starts again from zero.

    Attributes:
        target: The member that must run the job instead, if the job is part of a broadcast and its member is gone.
        log_id: As in `Put`. A retried job gets a new origin, so that a shard which has deleted its dead letter does not
            take the job for finished.
    """

    job: JobId
    target: Incarnation | None = None
    log_id: int = 0


@dataclass(slots=True)
class DeadLetterRemoved:
    """A dead letter was deleted."""

    job: JobId


@dataclass(slots=True)
class Replaced:
    """A waiting job got new arguments and a new due time. A `due_at_ms` of 0 means immediately.

    Attributes:
        version: In a merge, the version that the arguments have in the other shard. None for a new replacement.
    """

    job: JobId
    params: bytes
    due_at_ms: int = 0
    version: Version | None = None


@dataclass(slots=True)
class CheckpointSaved:
    """A log entry: a running job saved a checkpoint for its next attempt, replacing any earlier checkpoint."""

    job: JobId
    state: bytes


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


@dataclass(slots=True)
class ScheduleStopped:
    """A log entry: the schedule of a periodic task was stopped. It creates no jobs until it is started again."""

    task: str


@dataclass(slots=True)
class ScheduleAdvanced:
    """A log entry: the schedule of a periodic task enqueued the job for its next run.

    `number` identifies that run. A single entry both advances the schedule and adds the job, so no run is skipped or
    repeated if the primary dies.

    Attributes:
        due_at_ms: When the following run is due; 0 if that time depends on when the new job finishes.
    """

    header: Header
    job: JobId
    number: int
    at_ms: int
    due_at_ms: int


@dataclass(slots=True)
class Imported:
    """A log entry: a chunk of another primary's shard was merged into this shard.

    The chunk contains only unfinished jobs that were not in this shard yet.

    Attributes:
        source: The shard that the chunk comes from. From now on, this shard issues higher fencing tokens than `source`
            did.
    """

    source: ShardId
    chunk: Chunk


@dataclass(slots=True)
class Moved:
    """A log entry: these jobs were removed from this shard because they have moved to another primary."""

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
    | DeadLettered
    | CancelRequested
    | Revived
    | DeadLetterRemoved
    | BroadcastStarted
    | ScheduleSet
    | ScheduleStopped
    | ScheduleAdvanced
    | Imported
    | Moved
    | PrimaryRejoined
    | WorkerRejoined
    | DoubtCleared
    | Replaced
    | CheckpointSaved
)
