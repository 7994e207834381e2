"""The entries of a shard's log: every possible change to its jobs and schedules.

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
    """Delayed jobs reached their due time and are now ready."""

    jobs: list[JobId]


@dataclass(slots=True)
class Assigned:
    """A log entry: jobs were assigned to a worker, and the attempt number of each job increases.

    Attributes:
        limiter_states: The states of the rate limits that will not allow another job to start for a long time.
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

    The confirmation comes from an operator, or from the former primary, which had been unreachable.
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
        limiter_states: The states of the limits that the job has blocked by snoozing.
    """

    job: JobId
    outcome: Outcome
    due_at_ms: int
    uses_retry: bool
    limiter_states: list[RateLimiterState] = field(default_factory=list[RateLimiterState])


@dataclass(slots=True)
class DeadLettered:
    """A job became a dead letter, because it has no retries left or was discarded."""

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
    """A run saved a checkpoint for the job's next run. It replaces any earlier checkpoint."""

    job: JobId
    state: bytes


@dataclass(slots=True)
class BroadcastStarted:
    """A broadcast job was split into one child job per member. The `skipped` members cannot run the task."""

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
    """A schedule was stopped. It creates no occurrences until it is set again."""

    task: str


@dataclass(slots=True)
class ScheduleAdvanced:
    """A log entry: a schedule advanced to its run with this `number`, and the job for that run was enqueued.

    One entry does both, so the death of the primary can neither skip nor repeat an occurrence.

    Attributes:
        due_at_ms: When the next occurrence is due; 0 if that depends on when this one finishes.
    """

    header: Header
    job: JobId
    number: int
    at_ms: int
    due_at_ms: int


@dataclass(slots=True)
class Imported:
    """A log entry: a chunk of another primary's shard was merged into this shard.

    The chunk contains only live jobs that this shard did not have.

    Attributes:
        source: The shard that the chunk comes from. From now on, this shard issues higher fencing tokens than `source`
            did.
    """

    source: ShardId
    chunk: Chunk


@dataclass(slots=True)
class Moved:
    """Jobs were removed from this shard because another primary has them now."""

    jobs: list[JobId]


@dataclass(slots=True)
class PrimaryRejoined:
    """A log entry: the primary continues under a new incarnation.

    The jobs that the primary itself is running continue, unless its process has restarted.

    Attributes:
        restarted: The primary is a new process. The runs of the old process are lost, and fencing tokens increase.
    """

    primary: Incarnation
    restarted: bool = False


@dataclass(slots=True)
class WorkerRejoined:
    """A worker that was declared dead has rejoined under a new incarnation, and keeps its assignments."""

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
