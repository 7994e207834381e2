"""The calls that a node accepts, the answers to these calls, and the messages that carry calls and answers.

A call from the node's own process goes directly to `Engine.call`. A client, which is not a member, wraps a call in a
`ClientRequest` and receives a `ClientResponse`. A member forwards a call in a `PeerRequest` and receives a
`PeerResponse`. A long list is answered in several responses, and all but the last have `more` set.

Several answers have a field `unreachable`, with the names of the members that did not reply in time.
"""

from __future__ import annotations

from dataclasses import field
from enum import Enum

from zhero._system.lazy_dataclass import dataclass

from .constraints import UniqueRule
from .erasures import EraseJobs, ErasureState
from .exports import (
    BeginExport,
    CheckExport,
    CommitRestore,
    ExportPage,
    ExportState,
    FindRestore,
    ReadExport,
    RestoreState,
    StageRestore,
)
from .health import Death, NodeHealth, ShardLoss, UnfinishedRun
from .history import AskHistory, HistoryReplies
from .ids import NO_JOB, JobId
from .limits import LINK_FRAME_BYTES
from .mail import Letter
from .members import Incarnation, MemberInfo, MemberState
from .overrides import ListOverrides, OverrideList, SetLimit, estimate_override_bytes
from .payloads import NO_PARAMS, CarriedHeaders
from .queues import QueueStatus
from .selectors import Selector
from .tags import Tags
from .timestamps import NO_VERSION, Version
from .values import JobInfo, Outcome, Pause
from .waits import LimitUsage
from .workflows import StepSpec

# --- calls --------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class NewStep:
    """One step of a workflow, as part of an `Enqueue` call.

    `params` holds the step's encoded arguments, without the arguments that other steps will produce. The fields
    from `priority` onward have the same meaning as in `Enqueue`.
    """

    task: str
    params: bytes
    step: StepSpec
    priority: int | None = None
    announce: bool | None = None
    function: str = ""
    definition: str = ""
    queue: str = ""
    expires_ms: int | None = None
    carried: CarriedHeaders = ()


@dataclass(slots=True)
class JobOverrides:
    """The options that differ between the jobs of a merged `Enqueue` call. Each list is empty or has one item per job.

    Attributes:
        keys: The value of `Enqueue.key` for each job.
        delays_ms: The value of `Enqueue.delay_ms` for each job.
        carried: The value of `Enqueue.carried` for each job. zhero's own headers are equal in all of them.
    """

    keys: list[str]
    delays_ms: list[int]
    carried: list[CarriedHeaders] = field(default_factory=list[CarriedHeaders])


@dataclass(slots=True)
class Enqueue:
    """A call that enqueues jobs of one task. Unless the call is `merged`, either all jobs are accepted or none.

    Attributes:
        jobs: The id and the encoded arguments of each job.
        priority: Overrides the task's priority, unless None.
        announce: Overrides the task's `announce` option, unless None.
        delay_ms: The delay before the jobs are due; 0 means immediately.
        keyed: Whether the application chose the job ids. Enqueueing such an id again creates no new job, even after the
            first job has finished.
        key: For a single job, the id that the application chose, as text.
        function: The name of the function that must run the jobs. It matters only if several functions have the same
            task name. If empty, any of these functions can run the jobs.
        typed: Arguments from a command line, as unparsed text, by parameter name. The receiving node parses the text
            according to the task's type annotations.
        replaces: Unused. It keeps its position in the wire format and in inbox files.
        follows: The running job of the same task that makes the call, which is never a duplicate of that job.
        carried: Name-value headers that are stored with each job, such as a trace context.
        unique: Overrides the task's deduplication rule, unless None.
        steps: If the call enqueues a workflow, the steps of the workflow.
        result_step: The number of the step whose result is the workflow's result; 0 means the last step.
        definition: The version of the task's code in the calling process (`Definition.text`). Empty if the caller has
            only the task's name.
        result_ttl_ms: How long the result of the workflow is kept, or None for the default. For a job with a custom
            id, the shortest time for which its outcome is kept.
        is_id_exposed: Whether the application gets the job's id before the answer. If the job is a duplicate, that id
            becomes an alias of the existing job.
        is_resent: Whether an earlier owner may have stored these jobs. Their ids are then remembered like custom ids,
            because that owner can return with the jobs in its journal.
        queue: Overrides the task's queue, unless empty.
        expires_ms: Overrides the task's `expires` option, unless None. `Header` describes the value.
        is_extra: Whether to enqueue ordinary jobs of a periodic task, and leave its schedule as it is.
        overdue_ms: How long the jobs have been due while the call waited in an inbox. It counts toward their expiry.
        merged: Set if the jobs come from separate calls (see `merged_enqueues.py`). The owner then decides about each
            job separately, and answers with `EnqueueResults`.
        is_in_doubt: Whether a node that may still be running has received this call and has not answered. The owner
            then refuses an at-most-once job that it does not know, because that node could start the job too.
        called_at_ms: The wall clock time of a call that has waited in an inbox, or 0.
        is_replaced: Whether a later call from the inbox replaces the jobs. Their delay only keeps them from starting.
        run_at_ms: The wall clock time from which the caller has computed `delay_ms`, or 0. It decides only the order.
        first_sent_at_ms: The wall clock time of a call with custom ids that is resent while its caller waits, or 0.
        cancelled: Jobs that were cancelled or discarded just before the call was made, so it has not created them.
        call_id: Identifies a call with custom ids, also when the call is resent. Its first sender sets it.
        parent: The job that invokes these jobs, and gets their outcomes. It cannot finish without them, so they are
            admitted even if the queue is full.
    """

    task: str
    jobs: list[tuple[JobId, bytes]]
    priority: int | None = None
    announce: bool | None = None
    delay_ms: int = 0
    keyed: bool = False
    key: str = ""
    function: str = ""
    # If this field is not None, the arguments in `jobs` came from JSON, and the node also parses their strings.
    typed: dict[str, str] | None = None
    replaces: bool = False
    follows: JobId = NO_JOB
    carried: CarriedHeaders = ()
    unique: UniqueRule | None = None
    steps: list[NewStep] = field(default_factory=list[NewStep])
    result_step: int = 0
    definition: str = ""
    result_ttl_ms: int | None = None
    is_id_exposed: bool = False
    is_resent: bool = False
    queue: str = ""
    expires_ms: int | None = None
    is_extra: bool = False
    overdue_ms: int = 0
    merged: JobOverrides | None = None
    is_in_doubt: bool = False
    called_at_ms: int = 0
    is_replaced: bool = False
    run_at_ms: int = 0
    first_sent_at_ms: int = 0
    cancelled: list[JobId] = field(default_factory=list[JobId])
    call_id: int = 0
    parent: JobId = NO_JOB


@dataclass(slots=True)
class ChangeSchedule:
    """A call that has the owner create, change or look up the dynamic schedule `name`.

    The answer is a `JobList` with the schedule's row, or without one if there is no such schedule.

    Attributes:
        request: The encoded `ScheduleRequest`.
        row: A new job id for the row that stores the change. The owner recognizes a repeated call by it.
        follows: The row that a worker has run to compute the record in `request`. The answer is then `Accepted`.
        required_task: A task that some member must have, if the caller cannot check that itself.
        has_tags: Whether the request sets tags. An owner with zhero 0.5.0 would ignore them, so the first node checks.
    """

    name: str
    request: bytes
    row: JobId
    follows: JobId = NO_JOB
    required_task: str = ""
    has_tags: bool = False


@dataclass(slots=True)
class CancelJob:
    """Cancel a job. The answer is `ActionResult(False)` if the job has already finished.

    Attributes:
        is_resent: Whether a primary may already have cancelled the job for this call, without an answer so far.
        if_waiting: Whether this is a cancellation by filter. It spares a workflow step, and a job that a worker has, or
            may have because the job is held.
        params_version: With `if_waiting`, the `JobInfo.params_version` that the caller has selected. The job is spared
            if its arguments have been replaced since.
        is_exact: Whether a later job with the same custom id is only named, as `ActionResult.successor`. A stalled node
            may pass the call on long after the caller has had its answer from another node, and has reused the id.
    """

    job: JobId
    is_resent: bool = False
    if_waiting: bool = False
    params_version: Version = NO_VERSION
    is_exact: bool = False


@dataclass(slots=True)
class WakeJob:
    """Make a delayed job due now. The answer is `ActionResult(False)` if the job is in any other state.

    Attributes:
        attempt: If not 0, the call applies only if the run with this number has delayed the job.
    """

    job: JobId
    attempt: int = 0


@dataclass(slots=True)
class RescheduleJob:
    """Change a waiting job. The answer is `ActionResult(False)` if the job is in any other state.

    Attributes:
        delay_ms: The time from now until the job is due, or None to keep its due time.
        priority: The job's new priority, or None.
    """

    job: JobId
    delay_ms: int | None = None
    priority: int | None = None


@dataclass(slots=True)
class RetryFailedJob:
    """Run a failed job again, with its retry count reset.

    Attributes:
        checkpoint: The checkpoint with which the job runs again, or None to keep the stored one.
        attempt: With `checkpoint`, the call applies only if the run with this number has failed the job.
    """

    job: JobId
    checkpoint: bytes | None = None
    attempt: int = 0


@dataclass(slots=True)
class DiscardFailedJob:
    """Delete a failed job."""

    job: JobId


@dataclass(slots=True)
class AwaitResult:
    """Wait for a job to finish. The answer is a `JobResult`.

    Attributes:
        if_finished: Do not wait for an unfinished job, but answer `ActionResult(False)`.
        sent_to: The node that has received the job's enqueue call and has not answered (see `calls/unanswered.py`). The
            job is not unknown while that node is a member. The answer is `ActionResult(True)` as soon as a member's own
            shard has replicated the job, or `ActionResult(False)` if the owner has it.
        seen: If not 0, the `JobInfo.mark` that the caller has seen. The call then waits only for the job's next change,
            which may be its end, and the answer is `ActionResult(False)`.
    """

    job: JobId
    if_finished: bool = False
    sent_to: Incarnation | None = None
    seen: int = 0


@dataclass(slots=True)
class SaveCheckpoint:
    """Store a checkpoint for the job's next run. Only the job's worker makes this call.

    The answer is `ActionResult(False)` if the job is no longer assigned to that worker.

    Attributes:
        offset: None to replace the checkpoint. Otherwise the call is an *append*, and `state` begins at this position.
            The bytes that are stored there already must equal those of `state`, or else the answer is False. A
            repeated append therefore changes nothing. Unless the offset is 0, at least `OVERLAP_BYTES` must be stored
            there.
        attempt: The number of the calling run, or 0 if unknown. The answer is False for any but the current run.
    """

    job: JobId
    state: bytes
    offset: int | None = None
    attempt: int = 0


@dataclass(slots=True)
class SendMail:
    """Add letters to a job's mailbox, unless it has them. The answer is `Accepted`, with `existed` for a duplicate.

    Attributes:
        start: The call that enqueues a job with a custom id, if no job with that id is left to get the letters.
    """

    job: JobId
    letters: list[Letter]
    start: Enqueue | None = None

    @property
    def can_start(self) -> bool:
        """Whether the letters can start a job, so that the call goes to the owner."""
        return self.start is not None or any(letter.start is not None for letter in self.letters)


@dataclass(slots=True)
class ReadMail:
    """Get the next letters of a job's mailbox. Only the job's worker makes this call. The answer is a `MailPage`.

    Attributes:
        count: With `digest`, the cursor of the previous page.
        waits: Whether the answer may wait until there is a letter.
    """

    job: JobId
    count: int = 0
    digest: int = 0
    waits: bool = False


class ChildAction(Enum):
    FOLLOW = "follow"
    """Make sure that the parent gets the child's outcome."""
    RETRY = "retry"
    """Like `FOLLOW`, and retry the child if it is a failed job."""
    CANCEL = "cancel"


@dataclass(slots=True)
class TendChildren:
    """Have the owner act on child jobs. The answer is `Accepted`, with the children of which no outcome is to come.

    Attributes:
        children: Each child with its parent.
    """

    action: ChildAction
    children: list[tuple[JobId, JobId]]


@dataclass(slots=True)
class AreIdsUnused:
    """Ask the owner whether no job has any of these custom ids. A `FindJob` needs two rounds to all members for that.

    The answer is `ActionResult(True)` only if that is certain.

    Attributes:
        jobs: The `keyed_id` of each custom id.
    """

    jobs: list[JobId]


@dataclass(slots=True)
class StopTask:
    """Stop the schedule of a periodic task, even while a job of that task is running."""

    task: str


@dataclass(slots=True)
class StartTask:
    """A call that restarts the stopped schedule of a periodic task. The next run is due one interval from now."""

    task: str


@dataclass(slots=True)
class PauseJobs:
    """A call that pauses or resumes the jobs of a task in the whole cluster.

    Attributes:
        where: Encoded argument values. The call affects only the jobs that have these values.
        for_ms: How long the jobs stay paused; 0 means until they are resumed.
        is_lifted: Whether to resume the jobs instead of pausing them.
        typed: Argument values from a command line, as unparsed text, by parameter name.
        defaults: See `Pause.defaults`.
        queue, tags: As in `Selector`. With one of them or with `where`, `task` can be empty.
    """

    task: str
    where: bytes = NO_PARAMS
    for_ms: int = 0
    is_lifted: bool = False
    typed: dict[str, str] | None = None
    defaults: tuple[str, ...] = ()
    queue: str = ""
    tags: Tags = ()

    @property
    def selector(self) -> Selector:
        return Selector(self.task, self.queue, self.tags, self.where, self.defaults)


@dataclass(slots=True)
class ListJobs:
    """A call that lists the unfinished jobs or the failed jobs.

    Attributes:
        task: List only the jobs of this task.
        dead: List failed jobs instead of unfinished jobs.
        limit: Return at most this many jobs, ordered by `JobInfo.sort_key`; 0 returns all jobs in no particular order.
        after: With `limit`, return only the jobs whose sort key is greater than this key.
        queue: List only the jobs in this queue; empty means all queues.
        text: List only the jobs that contain this text in their last error or in arguments that are not sensitive.
        searches_names: Also search `text` in the task name and the id of each job.
        stage: List only the jobs in this stage (see `search.py`); empty means all stages.
        is_brief: Leave out the arguments and tracebacks.
        flow: List all jobs of this workflow instead, including the completed and the failed ones.
        queue_name: List only the jobs in this named queue; empty means all.
        is_external_id: `text` is an external id, so only the jobs that are indexed under it need to be searched.
        children: List these child jobs of the job `flow` instead. Finished ones have the state `JobState.ABSENT`.
        tags, where, defaults: As in `Selector`.
    """

    task: str | None = None
    dead: bool = False
    limit: int = 0
    after: tuple[int, JobId] | None = None
    queue: str = ""
    text: str = ""
    searches_names: bool = False
    stage: str = ""
    is_brief: bool = False
    flow: JobId = NO_JOB
    queue_name: str = ""
    is_external_id: bool = False
    children: tuple[JobId, ...] = ()
    tags: Tags = ()
    where: bytes = NO_PARAMS
    defaults: tuple[str, ...] = ()

    @classmethod
    def of(cls, selector: Selector, *, dead: bool = False, text: str = "", stage: str = "") -> ListJobs:
        task, queue, tags, where, defaults = selector
        return cls(
            task or None, dead, text=text, stage=stage, queue_name=queue, tags=tags, where=where, defaults=defaults
        )

    @property
    def selector(self) -> Selector:
        return Selector(self.task or "", self.queue_name, self.tags, self.where, self.defaults)


@dataclass(slots=True)
class FindJob:
    """A call that looks up an unfinished job or a failed job by its id.

    Attributes:
        key: An application-chosen job id. If set, the call finds every job that has this id, whatever its task. It then
            also finds finished jobs, and reports their state as `JobState.ABSENT`.
        stack: Also return the job's current stack trace if the job is running.
        with_steps: Also return the job's step record, if it has one. This applies only without `key`.
        wait_ms: How long the node repeats the lookup while it cannot tell whether the job exists. It does so for at
            least `Profile.answer_ms`.
        with_output: If the outcome of the job's last run has output, return that in place of the step record.
    """

    job: JobId
    key: str = ""
    stack: bool = False
    with_steps: bool = False
    wait_ms: int = 0
    with_output: bool = False


@dataclass(slots=True)
class CountJobs:
    """Count the jobs in each queue."""


@dataclass(slots=True)
class GetStats:
    """A call that gets the job counters (enqueued, succeeded and so on) that the members have kept since they started.

    Attributes:
        per_member: Also return the counters of each member separately.
        task: If set to a task name, return only that task's counters. If set to "", return only the totals.
    """

    per_member: bool = False
    task: str | None = None


@dataclass(slots=True)
class GetStatus:
    """Get the status of the cluster: its members, its owner, its schedules and its queue lengths.

    Attributes:
        needed_task: A task on which the caller depends without enqueueing it, such as the relay of an effect buffer.
            Every later status lists it in `lacking_ms`, until a member defines it.
    """

    needed_task: str = ""


@dataclass(slots=True)
class Leave:
    """A call that shuts the node down gracefully. The node must answer with a `LeaveResult` in at most `within_ms`.

    With `will_restart`, the program is expected to start again, so ready jobs can wait on a durable disk.
    With `awaits_runs`, the node stays beyond `within_ms` while it runs a job that could not start again.
    """

    within_ms: int
    will_restart: bool = False
    awaits_runs: bool = False


Call = (
    Enqueue
    | CancelJob
    | WakeJob
    | RetryFailedJob
    | DiscardFailedJob
    | AwaitResult
    | SaveCheckpoint
    | ChangeSchedule
    | StopTask
    | StartTask
    | PauseJobs
    | ListJobs
    | FindJob
    | CountJobs
    | GetStats
    | GetStatus
    | Leave
    | BeginExport
    | CheckExport
    | ReadExport
    | StageRestore
    | CommitRestore
    | FindRestore
    | AskHistory
    | SetLimit
    | ListOverrides
    | SendMail
    | ReadMail
    | TendChildren
    | AreIdsUnused
    | EraseJobs
    | RescheduleJob
)

# --- answers ------------------------------------------------------------------------------------------------------


class Refusal(Enum):
    """The reason why a call was refused. `zhero._model.views.refusals` maps each reason to an exception."""

    UNKNOWN_TASK = "unknown_task"
    UNKNOWN_JOB = "unknown_job"
    ALREADY_QUEUED = "already_queued"
    QUEUE_FULL = "queue_full"
    TOO_LARGE = "too_large"
    PARAMS_INVALID = "params_invalid"
    NOT_PERIODIC = "not_periodic"
    LEAVING = "leaving"
    DISK_FULL = "disk_full"
    NOT_PRIMARY = "not_home"
    """A refusal reason: this member cannot handle the call now, because the job is moving to another primary."""
    NOT_ACCEPTED = "not_accepted"
    """A refusal reason: the job was not replicated in time. The job is still stored on the node, and might run."""
    NO_MAJORITY = "no_majority"
    UNKNOWN_LIMIT = "unknown_limit"
    """A refusal reason: no task has the limit that `SetLimit` names. The detail is a sentence."""
    OVERRIDE_REFUSED = "override_refused"
    """A refusal reason: the cluster cannot take a valid override now. The detail is a sentence with the remedy."""
    NOT_UPGRADED = "not_upgraded"
    """A refusal reason: a member runs a release that lacks the call. The detail is a sentence with the remedy."""


@dataclass(slots=True)
class Refused:
    """The answer to a call that was not carried out.

    Attributes:
        doubt: If no member has the job that the call names, the reason why the job may exist all the same, or "".
    """

    reason: Refusal
    detail: str
    doubt: str = ""


IN_DOUBT = Refused(Refusal.NOT_ACCEPTED, "a node that does not respond may have started this at-most-once job")
"""The answer to an enqueue call that could not be repeated without the risk of running an at-most-once job twice."""
ERASED = Refused(Refusal.ALREADY_QUEUED, "the call precedes an erasure of its jobs")
"""The answer to a call from an inbox or an outbox, none of whose jobs may be stored."""
STOPPED_IN_DOUBT = Refused(Refusal.NOT_ACCEPTED, "the node stopped before it could answer")
"""The answer to an enqueue call whose jobs a node may have stored before it stopped."""


@dataclass(slots=True)
class Accepted:
    """The answer to `Enqueue`: the jobs are replicated as requested, or accepted locally.

    Attributes:
        jobs: The ids of the stored jobs. They can differ from the ids in the call if a job is a duplicate of an
            existing job, or belongs to a periodic task.
        existed: Whether the call found an existing job instead of creating one. The existing job has the same
            application-chosen id or the same deduplication key.
    """

    jobs: list[JobId]
    existed: bool = False


@dataclass(slots=True)
class EnqueueResults:
    """The owner's answer to a merged `Enqueue` call. Every job that is not refused is accepted.

    Attributes:
        jobs: For each job of the call, the id that `Accepted.jobs` would have.
        existed: The indexes of the jobs for which `Accepted.existed` would be true.
        refusals: The indexes of the refused jobs, each with its refusal.
    """

    jobs: list[JobId]
    existed: list[int]
    refusals: list[tuple[int, Refused]]


@dataclass(slots=True)
class ActionResult:
    """The answer to a call that changes a job, a schedule or a pause rule.

    Attributes:
        done: The call had its effect.
        unreachable: The members that did not reply, and may not know of the change yet.
        is_unknown_job: No member has the job that `CancelJob` names.
        is_held: `CancelJob` had no effect, because only an absent node has the job's newest state.
        is_in_doubt: A resent cancellation by filter has found no outcome, so its first attempt may have had its effect.
        is_running: The cancelled job never starts again, but its current run cannot be interrupted and may succeed.
        successor: The job that now has the custom id of the job that an exact `CancelJob` names.
    """

    done: bool
    unreachable: list[str] = field(default_factory=list[str])
    is_unknown_job: bool = False
    is_held: bool = False
    is_in_doubt: bool = False
    is_running: bool = False
    successor: JobId = NO_JOB


@dataclass(slots=True)
class MailPage:
    """The answer to `ReadMail`.

    Attributes:
        count: The number of letters up to the end of this page, including those that no run reads.
        digest: The digest of those letters.
        is_paused: Whether a pause rule applies to the job, which should then stop at its wait.
    """

    letters: list[Letter]
    count: int
    digest: int
    has_more: bool = False
    is_paused: bool = False


@dataclass(slots=True)
class ChildResult:
    """The outcome of a broadcast job on one member."""

    member: MemberInfo
    outcome: Outcome


@dataclass(slots=True)
class JobResult:
    """The answer to `AwaitResult`.

    For a broadcast job, `children` lists the outcome on each member. For other jobs, `children` is None.

    Attributes:
        output: What the job has emitted (see `stored_output.py`). `outcome` has only the return value.
    """

    job: JobId
    outcome: Outcome
    children: list[ChildResult] | None = None
    output: bytes = b""


@dataclass(slots=True)
class JobList:
    """The answer to `ListJobs` and `FindJob`.

    Attributes:
        total: The number of matching jobs, including those that the limit left out.
        stack: For `FindJob`, the stack trace of the job if it is running.
    """

    jobs: list[JobInfo]
    total: int
    unreachable: list[str] = field(default_factory=list[str])
    stack: str = ""


@dataclass(slots=True)
class JobCounts:
    """The answer to `CountJobs`: the number of jobs by queue name.

    Attributes:
        queues: The number of jobs in each `Queue`.
        named_queues: The number of jobs in each named queue that are due and have not started.
    """

    queues: dict[str, int]
    unreachable: list[str] = field(default_factory=list[str])
    named_queues: dict[str, int] = field(default_factory=dict[str, int])


@dataclass(slots=True)
class MemberStats:
    """The statistics of one member since it started.

    Attributes:
        tasks: The job counters of each task, by task name and counter name.
        durations: For each task, a histogram of how long its jobs ran; see `DURATION_BUCKETS_MS`.
        backlog: For each task, four numbers: the ready jobs, the paused jobs, the jobs that a concurrency or rate limit
            blocks, and the age of the oldest ready job in ms. None if unknown.
        waits: For each task, a histogram of how long its jobs waited for a worker after they were due.
        lost_shards: The number of lost shards that the member has reported.
        unreachable_nodes: How often the member has reported a node that it cannot reach.
    """

    member: MemberInfo
    tasks: dict[str, dict[str, int]]
    durations: dict[str, list[int]]
    backlog: dict[str, list[int]] | None = None
    waits: dict[str, list[int]] | None = None
    loop_lag_ms: int | None = None
    lost_shards: int = 0
    unreachable_nodes: int = 0


DURATION_BUCKETS_MS = (5, 25, 100, 500, 1_000, 2_500, 10_000, 30_000, 60_000, 300_000, 1_800_000)
"""The upper bounds of the histogram buckets in `MemberStats`.

A histogram is a list of numbers. The first number is the sum of all durations in ms. One count for each bucket follows.
The last number counts the durations that exceed the highest bound.
"""


@dataclass(slots=True)
class CounterShare:
    """The part of the cluster's job counters that one process had at the time `at_ms` on its own clock."""

    process: Incarnation
    at_ms: int
    tasks: dict[str, dict[str, int]]


@dataclass(slots=True)
class Stats:
    """The answer to `GetStats`: counters since the node started.

    The counters are named enqueued, started, succeeded, retried, dead, cancelled and expired.

    Attributes:
        totals: The counters of all tasks together, by name.
        tasks: The counters of each task.
        dropped: The number of rejected connections and dropped frames, by reason.
        members: The statistics of each member, if requested.
        minutes: Unused. The field keeps its position in the wire format.
        lost_shards: The number of lost shards that were reported.
        unreachable_nodes: How often a member has reported a node that it cannot reach.
        shares: In the answer of one member, `ClusterCounters.shares`.
    """

    totals: dict[str, int]
    tasks: dict[str, dict[str, int]]
    unreachable: list[str] = field(default_factory=list[str])
    dropped: dict[str, int] = field(default_factory=dict[str, int])
    members: list[MemberStats] = field(default_factory=list[MemberStats])
    minutes: list[int] = field(default_factory=list[int])
    lost_shards: int = 0
    unreachable_nodes: int = 0
    shares: list[CounterShare] = field(default_factory=list[CounterShare])


@dataclass(slots=True)
class ScheduleInfo:
    """A snapshot of a periodic task's schedule, for listings.

    Attributes:
        due_in_ms: The time until the next run. None if a job of the task is running, if the schedule is stopped, or if
            the task is no longer periodic.
        cron: The task's cron expression; empty if it has none.
        next_at_ms: The scheduled time of the next run of a cron task, in ms since the epoch; 0 if there is none.
    """

    task: str
    frequency_ms: int
    number: int
    due_in_ms: int | None
    stopped: bool
    cron: str = ""
    next_at_ms: int = 0


@dataclass(slots=True)
class MemberStatus:
    """The status of one member, as seen by the node that reports it.

    Attributes:
        slots: How many jobs the member can run at once.
        busy: How many jobs are currently assigned to the member.
        join_number: The member's position in the order in which the members joined.
        lagging: The member is alive, but its event loop is blocked.
        silent_ms: The time since the last message from the member.
        is_self: The member is the reporting node.
        degraded: The number of the member's jobs that have too few replicas.
        fenced: The member cannot reach a majority, and starts no jobs.
        pools: The number of slots in each of the member's slot pools, by name.
        slow, slow_task: See `Heartbeat`.
        used_slots: The number of slots in which jobs are running. Only the member itself reports it.
    """

    member: MemberInfo
    owner: bool
    slots: int
    busy: int
    tasks: list[str]
    state: MemberState = MemberState.ALIVE
    join_number: int = 1
    lagging: bool = False
    silent_ms: int = 0
    is_self: bool = False
    degraded: int = 0
    fenced: bool = False
    pools: dict[str, int] = field(default_factory=dict[str, int])
    slow: bool = False
    slow_task: str = ""
    used_slots: int | None = None

    @property
    def busy_slots(self) -> int:
        """`used_slots`, or else an estimate from the assigned jobs, which include prefetched jobs and batch items."""
        return min(self.busy, self.slots) if self.used_slots is None else self.used_slots


@dataclass(slots=True)
class ClusterStatus:
    """The answer to `GetStatus`: a snapshot of the cluster.

    Attributes:
        missing: The names of the tasks that have waiting jobs but are not defined on any member.
        mixed: The names of the tasks whose definition differs between members.
        pauses: The rules that currently pause jobs.
        waits_ms: How long the oldest ready job has been waiting; 0 if no job is waiting.
        limited: For each concurrency or rate limit, by name, the number of jobs that the limit blocks. The numbers can
            be too high, but never too low.
        losses: The shards that have recently died with their primaries, and have not returned.
        unreachable_nodes: The nodes that send join requests but receive no reply.
        held: The number of jobs in the state HELD.
        full_disks: The names of the members whose journal disk is full.
        limits: The current use of each limit.
        named_queues: The jobs of each named queue.
        failed_journals: The names of the members that cannot write their journal because of a disk error.
        health: The report of each member's runtime.
        unfinished_runs: The runs for which schedules are waiting.
        lacking_ms: How long each `GetStatus.needed_task` has been needed while no member has defined it.
        override_count: The number of active overrides of limits.
        ignoring_overrides: Unused. It keeps its position in the wire format.
        orphaned_overrides: The names of the limits whose overrides apply to no job, because the code has changed.
        deaths: The members that have recently died, oldest first.
        silent_seeds: The addresses in `join` whose hosts have no member.
    """

    members: list[MemberStatus]
    queues: dict[str, int]
    dead: int
    schedules: list[ScheduleInfo]
    missing: list[str]
    uptime_ms: int
    unreachable: list[str] = field(default_factory=list[str])
    mixed: list[str] = field(default_factory=list[str])
    pauses: list[Pause] = field(default_factory=list[Pause])
    waits_ms: int = 0
    limited: dict[str, int] = field(default_factory=dict[str, int])
    losses: list[ShardLoss] = field(default_factory=list[ShardLoss])
    unreachable_nodes: list[MemberInfo] = field(default_factory=list[MemberInfo])
    held: int = 0
    full_disks: list[str] = field(default_factory=list[str])
    limits: list[LimitUsage] = field(default_factory=list[LimitUsage])
    named_queues: dict[str, QueueStatus] = field(default_factory=dict[str, QueueStatus])
    failed_journals: list[str] = field(default_factory=list[str])
    health: list[NodeHealth] = field(default_factory=list[NodeHealth])
    unfinished_runs: list[UnfinishedRun] = field(default_factory=list[UnfinishedRun])
    lacking_ms: dict[str, int] = field(default_factory=dict[str, int])
    override_count: int = 0
    ignoring_overrides: list[str] = field(default_factory=list[str])
    orphaned_overrides: list[str] = field(default_factory=list[str])
    deaths: list[Death] = field(default_factory=list[Death])
    silent_seeds: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class LeaveResult:
    """The answer to `Leave`, sent when the graceful shutdown has finished or has reached its deadline.

    `lost` is the number of unfinished jobs that are lost because of the shutdown.
    """

    lost: int


Answer = (
    Refused
    | Accepted
    | EnqueueResults
    | ActionResult
    | JobResult
    | JobList
    | JobCounts
    | Stats
    | ClusterStatus
    | LeaveResult
    | ExportState
    | ExportPage
    | RestoreState
    | HistoryReplies
    | OverrideList
    | MailPage
    | ErasureState
)

# --- messages that carry calls and answers ----------------------------------------------------------------------------


@dataclass(slots=True)
class ClientRequest:
    """A call that a client sends to a node. `ref` is the request id, which the response repeats.

    `packed` can hold an enqueue call that does not fit into a frame (`_model/codec/packed_calls.py`). `call` then has
    no jobs.
    """

    ref: int
    call: Call
    packed: bytes = b""


NOTIFICATION_REF = 0
"""The request id (`ref`) that marks a node's message to a client as a notification instead of a reply.

Clients never use this id for a request.
"""


@dataclass(slots=True)
class ClientResponse:
    """A node's answer to the client request with the id `ref`.

    `more` is True if another part of the answer follows. If `ref` is `NOTIFICATION_REF`, the message is not an answer.
    It notifies the client that the node is shutting down.

    `compressed` can hold a response that does not fit into a frame (`_model/codec/compressed.py`). `answer` is then
    only a placeholder.
    """

    ref: int
    answer: Answer
    more: bool = False
    compressed: bytes = b""


@dataclass(slots=True)
class AbandonRequest:
    """A notice that the caller no longer waits for the answer to request `ref`. The requested work continues."""

    ref: int


@dataclass(slots=True)
class Hello:
    """The first message from a client. The node replies with `Welcome`.

    Attributes:
        can_fetch_payloads: Always True. It keeps its position in the wire format.
        release: The client's version of zhero. A node refuses a client that states none.
    """

    can_fetch_payloads: bool = False
    release: str = ""


@dataclass(slots=True)
class Welcome:
    """Reply to `Hello`: the identity of the node.

    Attributes:
        payload_max_bytes: The maximum size of a job's arguments in this cluster.
        now_ms: The current time on the node's clock; 0 if it is not given.
        suggested: The member that this client should use if its own host has none, so that clients spread over all
            members.
        is_joining: Whether the node has not joined the cluster yet, so that a client should prefer any other.
    """

    member: MemberInfo
    payload_max_bytes: int
    now_ms: int = 0
    suggested: MemberInfo | None = None
    is_joining: bool = False


@dataclass(slots=True)
class PeerRequest:
    """A call that a member forwards to one peer or to all peers.

    `ref` is the request id, which each response repeats.
    """

    ref: int
    call: Call


@dataclass(slots=True)
class PeerResponse:
    """A member's answer to the peer request `ref`. `more` means that another part of the answer follows."""

    ref: int
    answer: Answer
    more: bool = False


RequestMessage = ClientRequest | ClientResponse | AbandonRequest | Hello | Welcome | PeerRequest | PeerResponse


def estimate_answer_bytes(answer: Answer) -> int:
    """Estimate the encoded size of an answer, in bytes."""
    if isinstance(answer, JobList):
        return sum(map(estimate_job_bytes, answer.jobs)) + len(answer.stack) + 64
    if isinstance(answer, Stats):
        return 100 * len(answer.tasks) + 200 + sum(250 * len(member.tasks) + 200 for member in answer.members)
    if isinstance(answer, JobResult):
        return len(answer.outcome.result) + len(answer.output) + 500
    if isinstance(answer, HistoryReplies):
        return sum(len(reply.data) + 500 for reply in answer.replies) + 200
    if isinstance(answer, EnqueueResults):
        return 20 * len(answer.jobs) + sum(len(refused.detail) + 30 for _, refused in answer.refusals) + 64
    if isinstance(answer, OverrideList):
        return sum(3 * estimate_override_bytes(item.override) for item in answer.overrides) + 64
    if isinstance(answer, MailPage):
        return sum([letter.size for letter in answer.letters]) + 64
    if isinstance(answer, ExportPage):
        return LINK_FRAME_BYTES  # A page has a frame of its own.
    return 1_000


def estimate_job_bytes(info: JobInfo) -> int:
    """Estimate the encoded size of one job in a listing, in bytes."""
    failure = info.outcome.failure if info.outcome is not None else None
    failure_bytes = 0 if failure is None else len(failure.message) + len(failure.traceback)
    # A step lists each dependency among its needs, and possibly again among its inputs.
    step_bytes = 0 if info.step is None else 6 * len(info.step.needs)
    return len(info.params) + len(info.checkpoint) + failure_bytes + step_bytes + 512
