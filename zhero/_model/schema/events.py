"""Events that the engine emits. They become log lines and the public events of `node.events()`.

Events are informational: the protocol behaves the same whether or not they are consumed. The engine creates routine job
events only while `ProcessPort.listening` is set, so they cost nothing otherwise. Events about failures are always
emitted.

In job events, `key` is the job's custom id, or empty if it has none.
"""

from __future__ import annotations

from enum import Enum

from zhero._system.lazy_dataclass import dataclass

from .health import ShardLoss
from .ids import JobId
from .members import Incarnation, MemberInfo
from .overrides import LimitOverride
from .records import Interruption
from .values import Failure, Status


@dataclass(slots=True)
class JobQueued:
    """An event: a job was accepted. The job is due in `run_in_ms`, or immediately if `run_in_ms` is 0."""

    job: JobId
    task: str
    announce: bool
    run_in_ms: int
    key: str = ""


@dataclass(slots=True)
class JobMerged:
    """An event: a caller enqueued a duplicate of this job, so no new job was created.

    If `replaced` is true, this job now has the arguments of the duplicate. `dropped` has those that will not run.
    """

    job: JobId
    task: str
    announce: bool
    replaced: bool
    key: str = ""
    dropped: bytes = b""


@dataclass(slots=True)
class JobStarted:
    job: JobId
    task: str
    announce: bool
    attempt: int
    key: str = ""


@dataclass(slots=True)
class JobRetried:
    """An event: an attempt of a job did not succeed, and the job will run again in `run_in_ms`."""

    job: JobId
    task: str
    announce: bool
    attempt: int
    run_in_ms: int
    snoozed: bool
    failure: Failure | None
    key: str = ""


@dataclass(slots=True)
class JobInterrupted:
    """An event: an attempt on the member `node` has ended without an outcome, and the job will run again."""

    job: JobId
    task: str
    announce: bool
    attempt: int
    cause: Interruption
    node: str
    key: str = ""


@dataclass(slots=True)
class JobFinished:
    job: JobId
    task: str
    announce: bool
    attempt: int
    status: Status
    ran_ms: int
    failure: Failure | None
    key: str = ""
    params: bytes = b""  # empty for a job that has finished in a batch


@dataclass(slots=True)
class TaskScheduled:
    """An event: a periodic task was scheduled. Its next run is due in `run_in_ms`.

    Attributes:
        cron: The task's cron expression, if it has one.
        next_at_ms: The scheduled time of the next run of a cron task, in ms since the epoch.
    """

    task: str
    run_in_ms: int
    cron: str = ""
    next_at_ms: int = 0


@dataclass(slots=True)
class TaskPaused:
    """An event: the jobs of a task were paused or resumed.

    Attributes:
        where: The encoded argument values that select the affected jobs.
        since_ms: How long ago the jobs were paused or resumed.
        ends_in_ms: The time until the jobs resume automatically; 0 if they stay paused until a user resumes them.
        is_lifted: Whether the jobs were resumed.
        limit: The name of the paused limit, if a job has raised `TooMany`. Empty for a user's pause.
    """

    task: str
    where: bytes
    since_ms: int
    ends_in_ms: int
    is_lifted: bool = False
    limit: str = ""


@dataclass(slots=True)
class LimitOverridden:
    """An event: a call to this node has set or reset an override, or an override has expired on the owner.

    Attributes:
        override: The new or expired record. A sensitive key is hidden.
        ends_in_ms: The time until the override expires; 0 if it does not.
    """

    override: LimitOverride
    ends_in_ms: int = 0
    has_expired: bool = False


@dataclass(slots=True)
class OccurrenceSkipped:
    """An event: a scheduled run of a cron task was skipped. `scheduled_at_ms` is its time, in ms since the epoch."""

    task: str
    scheduled_at_ms: int
    reason: str


@dataclass(slots=True)
class TaskUnscheduled:
    """An event: the schedule of a periodic task has stopped.

    Either a user requested this, a run of the task failed, or the task is no longer defined.
    """

    task: str
    reason: str


@dataclass(slots=True)
class TaskMissing:
    """An event: jobs are waiting for a task that is not defined on any member."""

    task: str
    waiting: int


@dataclass(slots=True)
class QueueUnserved:
    """An event: jobs of a task are waiting in a queue that no member with this task serves."""

    queue: str
    task: str
    waiting: int


@dataclass(slots=True)
class TaskMixed:
    """An event: members have different definitions of the same task.

    Attributes:
        others: The number of members whose definition differs from the one in effect on this node.
        functions: The functions that are registered under the task's name, if they differ between members.
    """

    task: str
    others: int
    functions: tuple[str, ...] = ()


@dataclass(slots=True)
class ResultsEvicted:
    """Stored results were evicted before their `result_ttl` had passed, to keep the node within `max_bytes`."""

    count: int
    size_bytes: int


@dataclass(slots=True)
class ReportIgnored:
    """An event: a worker's result was ignored, because it is for an older attempt or the job has already finished."""

    job: JobId
    attempt: int


@dataclass(slots=True)
class PeerMisbehaved:
    """A peer sent an invalid message, which was dropped."""

    peer: Incarnation
    detail: str


@dataclass(slots=True)
class PeerJoined:
    """A new member joined the cluster."""

    member: MemberInfo
    join_number: int


@dataclass(slots=True)
class PeerSuspected:
    """An event: a member is unreachable, and will be declared dead in `dead_in_ms` unless it responds."""

    member: MemberInfo
    dead_in_ms: int


@dataclass(slots=True)
class SuspicionCleared:
    """A member that was suspected of being dead is alive."""

    member: MemberInfo


class DeathCause(Enum):
    """How the cluster detected that a member has died.

    Attributes:
        REFUSED: The member's address refuses connections.
        SILENT: The member sent no message before the timeout.
        REPORTED: Another member reported the death.
        REPLACED: Another process now listens at the member's address.
    """

    REFUSED = "refused"
    SILENT = "silent"
    REPORTED = "told"
    REPLACED = "replaced"


@dataclass(slots=True)
class PeerDied:
    """A member was declared dead."""

    member: MemberInfo
    cause: DeathCause


@dataclass(slots=True)
class PeerLeft:
    """A member left the cluster gracefully."""

    member: MemberInfo


@dataclass(slots=True)
class PeerOutdated:
    """An event: this node has refused a node whose zhero version is too old to share a cluster with it.

    Attributes:
        is_fatal: Whether this node has not joined yet, and must stop so that it founds no second cluster.
    """

    member: MemberInfo
    is_fatal: bool = False


@dataclass(slots=True)
class PeerUnresponsive:
    """An event: a member sends heartbeats, but has not acknowledged any message for `waited_ms`.

    If `is_over` is true, the member has started to acknowledge messages again.
    """

    member: MemberInfo
    waited_ms: int
    is_over: bool


@dataclass(slots=True)
class PeerUnreachable:
    """A node has sent join requests for `waited_ms`, and has received none of this node's replies.

    If `is_over` is true, the node receives them now.
    """

    member: MemberInfo
    waited_ms: int
    is_over: bool


@dataclass(slots=True)
class PeerLagging:
    """A member's event loop has been blocked for `age_ms`. If `lagging` is false, the loop is running again."""

    member: MemberInfo
    age_ms: int
    lagging: bool


@dataclass(slots=True)
class SeedsSilent:
    """This node has found no cluster, and these seeds have not answered.

    The node founds a cluster in `remaining_ms`. If that is 0, it does so now.
    """

    seeds: tuple[str, ...]
    remaining_ms: int


@dataclass(slots=True)
class Joined:
    """An event: this node has joined the cluster. `others` is the number of other nodes in its member list."""

    join_number: int
    others: int


@dataclass(slots=True)
class ProcessPaused:
    """An event: this process was suspended or stalled for `duration_ms`.

    The node starts no jobs until its peers have confirmed that the node is still a member.
    """

    duration_ms: int


@dataclass(slots=True)
class MembershipConfirmed:
    """An event: this node resumes work after a stall (`ProcessPaused`).

    Either the peers have confirmed that the node is still a member, or the node has no peers left (`is_alone`).
    """

    is_alone: bool = False


@dataclass(slots=True)
class NodeNotReady:
    """An event: this node has not been allowed to start the jobs of its shards for a second."""

    reason: str


@dataclass(slots=True)
class MessagesUnread:
    """An event: a job has ended without reading some of its messages. `kept` of them have become failed jobs."""

    job: JobId
    key: str
    names: str
    count: int
    kept: int


@dataclass(slots=True)
class Rejoined:
    """This node rejoined under a new incarnation, because its peers had declared it dead."""

    incarnation: Incarnation


@dataclass(slots=True)
class IdentityTaken:
    """Another live process has this node's id, so this node must stop."""

    other: MemberInfo


@dataclass(slots=True)
class OwnerChanged:
    """An event: a new owner was elected to manage the delayed jobs. `is_self` is true if the owner is this node."""

    owner: MemberInfo
    epoch: int
    is_self: bool


@dataclass(slots=True)
class TakeoverCompleted:
    """An event: this node took over the shard of the member called `name`. `jobs` counts the unfinished jobs."""

    name: str
    jobs: int


@dataclass(slots=True)
class UnconfirmedRunsHeld:
    """An event: this node took over at-most-once jobs that an unreachable member may already have started.

    `name` is the name of that member, and `jobs` is the number of such jobs.
    """

    name: str
    jobs: int


@dataclass(slots=True)
class JobsHeld:
    """An event: the jobs from a journal are held, because they may have finished or been cancelled.

    `name` is the name of the member that was their primary, and `jobs` is the number of such jobs.
    """

    name: str
    jobs: int
    reason: str


@dataclass(slots=True)
class AtMostOnceJobsHeld:
    """An event: `jobs` at-most-once jobs from the journal are held, because another node may have started them."""

    jobs: int


@dataclass(slots=True)
class ShardLost:
    """An event: a member has died, and no live member has a replica of one of its shards. Only one node emits this."""

    loss: ShardLoss


@dataclass(slots=True)
class Recovered:
    """An event: this node restored its state from its journal.

    `jobs` is the number of the node's own jobs, and `replicas` is the number of replicas of other nodes' shards.
    """

    jobs: int
    replicas: int


@dataclass(slots=True)
class MajorityLost:
    """An event: this node cannot reach a majority of the members.

    With `partition="majority"`, it stops starting jobs.
    """

    reason: str


@dataclass(slots=True)
class MajorityRegained:
    """This node can reach a majority of the members again, and resumes work."""


@dataclass(slots=True)
class DiskFull:
    """An event: the disk that holds the journal is full. If `is_over` is true, the disk has free space again.

    While the disk is full, the node refuses new jobs. Running jobs continue.
    """

    is_over: bool


@dataclass(slots=True)
class DiskFailed:
    """An event: writing or syncing the journal failed. If `is_over` is true, the journal has been written again.

    Meanwhile, the node refuses new jobs and confirms no change.
    """

    reason: str
    is_over: bool = False


@dataclass(slots=True)
class AwaitingSuccessor:
    """An event: this stopping node waits at most `remaining_ms` for a node that can take its `jobs` jobs."""

    jobs: int
    remaining_ms: int


@dataclass(slots=True)
class DrainExtended:
    """An event: this stopping node stays beyond its deadline for `jobs` runs that could not start again."""

    jobs: int
    task: str


@dataclass(slots=True)
class JobsLeftBehind:
    """An event: this node has stopped, and the only copy of `jobs` jobs is on a disk that may not outlive it."""

    jobs: int


@dataclass(slots=True)
class Degraded:
    """An event: some of this node's jobs have too few replicas, or all their copies needlessly share a host or zone.

    `jobs` is the number of such jobs. A value of 0 means that all jobs have enough replicas again.
    """

    jobs: int


EngineEvent = (
    PeerJoined
    | PeerSuspected
    | SuspicionCleared
    | PeerDied
    | PeerLeft
    | PeerLagging
    | PeerOutdated
    | MessagesUnread
    | PeerUnreachable
    | PeerUnresponsive
    | SeedsSilent
    | Joined
    | ProcessPaused
    | MembershipConfirmed
    | NodeNotReady
    | Rejoined
    | IdentityTaken
    | OwnerChanged
    | TakeoverCompleted
    | UnconfirmedRunsHeld
    | JobsHeld
    | AtMostOnceJobsHeld
    | ShardLost
    | Degraded
    | AwaitingSuccessor
    | DrainExtended
    | JobsLeftBehind
    | MajorityLost
    | MajorityRegained
    | Recovered
    | DiskFull
    | DiskFailed
    | JobQueued
    | JobMerged
    | JobStarted
    | JobRetried
    | JobInterrupted
    | JobFinished
    | TaskScheduled
    | OccurrenceSkipped
    | TaskPaused
    | LimitOverridden
    | TaskUnscheduled
    | TaskMissing
    | QueueUnserved
    | TaskMixed
    | ResultsEvicted
    | ReportIgnored
    | PeerMisbehaved
)
