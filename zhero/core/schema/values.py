"""Values that describe tasks, jobs, runs and their outcomes.

A task is a function that can run in the background, a job is one request to call it, and a run is one attempt at that
job. Jobs that are enqueued with the same options share one `Header`, so a queued job takes only 16 bytes more than its
arguments.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from hashlib import blake2b
from operator import itemgetter
from typing import Literal, NamedTuple, NewType, cast

from ..lazy_dataclass import dataclass
from .definitions import parse_definition

JobId = NewType("JobId", int)
"""A 128-bit integer that identifies a job."""
NodeId = NewType("NodeId", bytes)
"""The identity of a node: 16 random bytes."""

Scope = Literal["any", "all"]
ShardName = Literal["own", "delayed"]
"""The kind of a shard. The codec rejects other values, because members remember shard ids for a long time."""

CarriedHeaders = tuple[tuple[str, str], ...]
"""Name-value pairs that travel with a job in addition to its arguments, such as a trace context."""

WorkKey = tuple[str, str]
"""A task name and the definition that its jobs were enqueued for (see `definitions.py`); "" means any definition."""

NO_JOB = JobId(0)
ENCODED_NONE = b"\xc0"
"""The encoded form of `None`."""
NO_PARAMS = b"\x80"
"""The encoded form of an empty set of arguments."""


class Incarnation(NamedTuple):
    """One period of a node's membership in the cluster. Members always address each other by incarnation.

    A node gets a new incarnation when it restarts, and when it rejoins after its peers declared it dead.

    Attributes:
        node: The id of the node.
        boot: When the process started, in ms since the epoch. Increases with every restart.
        rejoin_count: How often this process has rejoined.
    """

    node: NodeId
    boot: int
    rejoin_count: int


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """The identity and addresses of a member, as its peers see them.

    Attributes:
        endpoint: The address at which the member accepts connections.
        heartbeat_endpoint: The address at which it publishes heartbeats; empty if no other node can join it.
        is_advertised: The user configured the endpoints (for example, a proxy or a container's host), so a refused
            connection does not prove that the process is gone.
        secret_id: Identifies which of the cluster's secrets the member listens with; empty if it uses none.
    """

    incarnation: Incarnation
    name: str
    endpoint: str
    pid: int
    version: str
    heartbeat_endpoint: str = ""
    is_advertised: bool = False
    secret_id: str = ""


class MemberState(Enum):
    """The state of a member according to the failure detector. DEAD and LEFT are final for an incarnation."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


class ProbeResult(Enum):
    """The result of opening a plain TCP connection to a member's address.

    Attributes:
        UNKNOWN: Inconclusive: the connection was accepted, or it timed out.
        REFUSED: The connection was refused. Either no process listens there, or a firewall rejects it.
        GONE: No process listens there. This is certain, because the address belongs to the local host.
    """

    UNKNOWN = "unknown"
    REFUSED = "refused"
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class MemberUpdate:
    """A gossip statement about the state of one member, which may be the sender itself.

    Attributes:
        refute_count: How often the member has refuted a suspicion. Only the member itself may increase the count, and a
            higher count overrides only a suspicion, never a death.
        join_number: The member's position in the order of joining, from 1 (the oldest); 0 if it has not joined yet.
        is_confirmed: For a dead member: its process ended while it was still reachable, so it cannot have done work
            that its peers do not know of.
    """

    member: MemberInfo
    state: MemberState
    refute_count: int
    join_number: int
    is_confirmed: bool = False


class ShardId(NamedTuple):
    """The identity of a shard under one primary. A shard is fenced as a whole, by this id.

    Attributes:
        name: "own" for a member's own shard, or "delayed" for the shard whose primary is elected.
        primary: The member that appends to the shard's log.
        term: For the delayed shard, increases with each new owner. For a member's own shard, increases each time the
            member hands its shard off within one incarnation.
    """

    name: ShardName
    primary: Incarnation
    term: int


class IdSource:
    """A generator of job ids: a random origin in the upper 64 bits and a counter in the lower 64 bits."""

    __slots__ = ("_next",)

    def __init__(self, origin: int) -> None:
        self._next = (origin & 0xFFFF_FFFF_FFFF_FFFF) << 64 | 1

    def take(self) -> JobId:
        return self.take_many(1)[0]

    def take_many(self, count: int) -> list[JobId]:
        """Return `count` new, consecutive ids."""
        first = self._next
        self._next += count
        return cast("list[JobId]", list(range(first, first + count)))


SortKey = tuple[int, JobId]
"""The position of a job in listings; see `JobInfo.sort_key`."""


def format_job_id(job: JobId) -> str:
    """Format a job id as 32 hexadecimal digits."""
    return f"{job:032x}"


def parse_job_id(text: str) -> JobId | None:
    """Parse the output of `format_job_id`. Return None if the text is not a job id."""
    if len(text) != 32 or any(c not in "0123456789abcdef" for c in text):
        return None
    return JobId(int(text, 16))


def _digest(kind: bytes, *parts: bytes) -> JobId:
    hashed = blake2b(kind, digest_size=16)
    for part in parts:
        hashed.update(len(part).to_bytes(4))
        hashed.update(part)
    return JobId(int.from_bytes(hashed.digest()))


def occurrence_id(task: str, number: int) -> JobId:
    """Return the job id of a periodic task's occurrence `number`. Every node computes the same id."""
    return _digest(b"round", task.encode(), number.to_bytes(8))


SCHEDULE_TASK = "runPlan"
"""The built-in task that implements schedules created at runtime.

Each such schedule is one live job whose `key` is the schedule's name. The job runs at the scheduled time and enqueues
its own successor.
"""

TIMESTAMP_NUMBER_MIN = 1 << 40
"""Occurrence numbers from this value up are timestamps, in ms since the epoch. Interval counts stay far below it."""
CRON_FREQUENCY_MS = 1
"""The `frequency_ms` that marks a cron schedule.

No real interval is this short. A member whose version has no cron support keeps such a schedule but never runs it.
"""


def scheduled_at_ms(number: int) -> int:
    """Return the scheduled time of a cron occurrence, in ms since the epoch, or 0 for an interval occurrence."""
    return number if number >= TIMESTAMP_NUMBER_MIN else 0


def display_id(job: JobId, key: str) -> str:
    """Return the id to show to users: the custom id if the job has one, or else its 32 hexadecimal digits."""
    return key or format_job_id(job)


def keyed_id(task: str, key: str) -> JobId:
    """Return the job id for a custom id (`options(id=...)`). Each task has its own namespace of custom ids."""
    return _digest(b"keyed", task.encode(), key.encode())


def child_job_id(parent: JobId, node: NodeId) -> JobId:
    """Return the id of the child job that `node` runs for the broadcast job `parent`."""
    return _digest(b"part", parent.to_bytes(16), node)


WORKFLOW_TASK = "runFlow"
"""The built-in task that represents workflows.

Each workflow is one delayed job of this task. The job finishes when none of the workflow's steps can run any more.
"""

FAR_FUTURE_MS = 1 << 47
"""The delay that parks a step indefinitely, while it waits for other steps or holds its result for them."""


def step_id(flow: JobId, number: int, element: int = -1) -> JobId:
    """Return the job id of a workflow step, or of one `element` of a step that maps over a list."""
    return _digest(b"step", flow.to_bytes(16), number.to_bytes(4), (element + 1).to_bytes(4))


def deadline_after(now_ms: int, duration_ms: int) -> int:
    """Return the first timestamp at which `duration_ms` has certainly passed.

    The clock is rounded down to whole milliseconds, so the result includes one extra millisecond.
    """
    return now_ms + duration_ms + 1


def earliest(*timestamps: int | None) -> int | None:
    """Return the earliest timestamp, ignoring None. Return None if there is no timestamp."""
    least: int | None = None
    for at_ms in timestamps:
        if at_ms is not None and (least is None or at_ms < least):
            least = at_ms
    return least


def time_until(now_ms: int, at_ms: int) -> int:
    """Return the time left until a deadline made by `deadline_after`, without its extra millisecond."""
    return max(0, at_ms - now_ms - 1)


_PARAMS = itemgetter(1)


def params_bytes(jobs: Iterable[tuple[JobId, bytes]]) -> int:
    """Return the total size of the jobs' encoded arguments, in bytes."""
    return sum(map(len, map(_PARAMS, jobs)))


def carried_size(carried: CarriedHeaders) -> int:
    """Return the total size of the names and values of the carried headers, in bytes."""
    return sum([len(text.encode(errors="replace")) for header in carried for text in header])


@dataclass(frozen=True, slots=True)
class LimitSpec:
    """A cluster-wide concurrency limit or rate limit. All jobs with a limit of the same name share it.

    Do not rename the fields: they are part of the task table hash that members exchange.

    Attributes:
        name: The name of the limit. A limit private to one task has brackets in its name, so that it cannot collide
            with a shared limit.
        running: The maximum number of jobs that run at once; 0 means unlimited.
        by: The name of a parameter. Each of its values is limited separately. Empty means one limit for all jobs.
        default: The encoded value to use for a job that omits the `by` argument.
        in_order: Strict FIFO: a job that waits for a retry blocks later jobs.
        starts: The maximum number of jobs that start within `per_ms`; 0 means unlimited.
        burst: How many of those jobs may start at the same time.
    """

    name: str
    running: int = 0
    by: str = ""
    default: bytes = b""
    in_order: bool = False
    starts: int = 0
    per_ms: int = 0
    burst: int = 1

    def __repr__(self) -> str:
        # The task table hash includes this text, so it must stay the same across versions.
        fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.__match_args__)
        return f"Limit({fields})"


DuplicatePolicy = Literal["keep", "replace", "again", "raise"]
"""The action to take when a new job duplicates an existing one; see `UniqueRule.then`."""


@dataclass(frozen=True, slots=True)
class UniqueRule:
    """A task's deduplication rule: which jobs are duplicates, and what happens to them.

    Do not rename the class or its fields: they are part of the task table hash that members exchange.

    Attributes:
        by: The names of the parameters to compare; empty means all.
        then: "keep" returns the existing job. "replace" gives a waiting job the new arguments. "again" does that too,
            and enqueues a follow-up job if the existing one is running. "raise" refuses the new job.
        per_ms: How long after its enqueue a job blocks duplicates, even after it has succeeded; 0 means until it
            finishes.
        max_wait_ms: A job runs at most this long after its enqueue, however often it is replaced; 0 means no limit.
        defaults: The encoded default values of the compared parameters that a caller may omit.
    """

    by: tuple[str, ...] = ()
    then: DuplicatePolicy = "keep"
    per_ms: int = 0
    max_wait_ms: int = 0
    defaults: bytes = NO_PARAMS


@dataclass(frozen=True, slots=True)
class UniqueKey:
    """The deduplication key of one job. Jobs with equal keys are duplicates.

    Attributes:
        key: A hash of the task name and the compared arguments.
        per_ms: A copy of `UniqueRule.per_ms`.
        is_sequential: The job does not start until the previous job with this key has finished.
    """

    key: bytes
    per_ms: int = 0
    is_sequential: bool = False


class RateLimiterState(NamedTuple):
    """The time up to which a rate limit's starts are used up, or its jobs are snoozed.

    Attributes:
        name: The name of the limit.
        value: The value of the limit's `by` argument.
        until_ms: A timestamp on the primary's clock.
    """

    name: str
    value: bytes
    until_ms: int


@dataclass(frozen=True, slots=True)
class StepInput:
    """An argument of a workflow step whose value is the result of other steps.

    Attributes:
        name: The name of the parameter.
        steps: The numbers of the steps that produce the value.
        is_list: The value is the list of those steps' results, not a single result.
    """

    name: str
    steps: tuple[int, ...]
    is_list: bool = False


@dataclass(frozen=True, slots=True)
class StepSpec:
    """The role of a job in its workflow.

    Attributes:
        flow: The job that represents the whole workflow. That job is step 0, and its input is the workflow's result.
        number: The position of the step. A step can depend only on steps with lower numbers.
        needs: The steps that must finish before this one starts.
        inputs: The arguments that receive the results of those steps.
        each: For a step that maps over a list, the parameter that receives one element; otherwise empty.
        is_element: This job processes one element of such a list.
        always: The step runs even if a dependency has failed. It then receives None in place of that result.
        retries: Overrides the task's `retries` option, unless None.
        delay_ms: How long the step waits after its dependencies have finished.
    """

    flow: JobId
    number: int
    needs: tuple[int, ...] = ()
    inputs: tuple[StepInput, ...] = ()
    each: str = ""
    is_element: bool = False
    always: bool = False
    retries: int | None = None
    delay_ms: int = 0


@dataclass(frozen=True, slots=True)
class Header:
    """The options of a job. Jobs that are enqueued with the same options share one instance.

    Attributes:
        task: The name of the task.
        scope: "any" if one member runs the job; "all" if every member does (a broadcast).
        priority: From -100 to 100. Jobs with a higher priority are assigned first.
        announce: Whether to log the start and the finish. Errors are always logged.
        result_ttl_ms: How long the outcome stays available after the job has finished.
        backups: How many replicas must exist before the job is accepted; None means the node's default.
        once: The job runs at most once: a run that may have started is never repeated.
        sensitive: The names of the parameters whose values are redacted.
        key: The job's custom id; empty if it has none, or if the id is longer than `KEY_MAX_LENGTH`. A job with a key
            has its own header.
        function: The function that the job was enqueued for, if several share the task name; empty means any.
        carried: Name-value pairs that travel with the job. They differ between calls, so only the jobs of one call
            share such a header.
        limits: The limits that apply to the job. They are enforced only in the delayed shard.
        unique: The deduplication key, or None. A job with such a key has its own header.
        step: The job's role in a workflow, or None. Only the elements of one step share such a header.
        definition: The code that enqueued the job, as `Definition.text`; empty if zhero 0.2.0 or earlier stored it.
    """

    task: str
    scope: Scope = "any"
    priority: int = 0
    announce: bool = True
    result_ttl_ms: int = 60_000
    backups: int | None = None
    once: bool = False
    sensitive: tuple[str, ...] = ()
    key: str = ""
    function: str = ""
    carried: CarriedHeaders = ()
    limits: tuple[LimitSpec, ...] = ()
    unique: UniqueKey | None = None
    step: StepSpec | None = None
    definition: str = ""

    @property
    def is_unshared(self) -> bool:
        """Whether this header belongs to a single enqueue call and cannot be reused for other calls."""
        return bool(self.key or self.carried or self.unique or self.step)

    @property
    def carried_bytes(self) -> int:
        """The size of the carried headers, which counts towards the size of each job."""
        return carried_size(self.carried) if self.carried else 0

    @property
    def work_key(self) -> WorkKey:
        """The task and the definition that a worker needs in order to run these jobs."""
        return self.task, self.definition or self.function


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """The description of a task that a member advertises to its peers.

    Do not rename the fields: they are part of the task table hash that members exchange.

    Attributes:
        frequency_ms: The interval of a periodic task; 0 if the task has no interval.
        fixed_rate: The interval counts from the previous due time, not from the end of the previous run.
        run_on_start: The first occurrence is due immediately, not after one interval.
        reenqueue_on_error: The schedule continues after an occurrence fails.
        sensitive: The names of the parameters whose values are redacted.
        version: If members define the task differently, the definition with the highest version wins.
        function: The module and name of the task's function; empty if unknown. Two programs may use one task name.
        cron: A cron expression with its time zone, such as `0 9 * * mon-fri Europe/Berlin`, or empty. Only the
            `calendar` function that is passed to the engine interprets it.
        jitter_ms: The maximum delay added to each cron occurrence. The actual delay is derived from a hash.
        max_late_ms: An occurrence that is later than this is skipped; 0 means that none is skipped.
        limits: The concurrency limits and rate limits of the task's jobs.
        unique: The deduplication rule, or None.
        definition: The code and parameters, as `Definition.text`; empty on members of zhero 0.2.0 or earlier.
    """

    name: str
    scope: Scope = "any"
    frequency_ms: int = 0
    fixed_rate: bool = False
    run_on_start: bool = False
    announce: bool = True
    priority: int = 0
    result_ttl_ms: int = 60_000
    reenqueue_on_error: bool = True
    backups: int | None = None
    once: bool = False
    sensitive: tuple[str, ...] = ()
    version: int = 0
    function: str = ""
    cron: str = ""
    jitter_ms: int = 0
    max_late_ms: int = 0
    limits: tuple[LimitSpec, ...] = ()
    unique: UniqueRule | None = None
    definition: str = ""

    @property
    def is_periodic(self) -> bool:
        """Whether the task has an interval or a cron schedule."""
        return self.frequency_ms > 0 or self.cron != ""

    def header(self) -> Header:
        """Return the header for jobs of this task that override no option."""
        # A scheduled run has no arguments, so every version of the program can run it.
        program = parse_definition(self.definition)._replace(version=0, has_signature=False)
        return Header(
            self.name,
            self.scope,
            self.priority,
            self.announce,
            self.result_ttl_ms,
            self.backups,
            self.once,
            self.sensitive,
            function=self.function,
            limits=self.limits,
            definition=program.text if self.definition else "",
        )


class Status(Enum):
    """The way in which a run, or a whole job, finished."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    TIMED_OUT = "timed_out"
    CRASHED = "crashed"
    DISCARDED = "discarded"
    CANCELLED = "cancelled"
    LOST = "lost"
    SKIPPED = "skipped"


@dataclass(frozen=True, slots=True)
class Failure:
    """An exception converted to text. Exceptions leave their process only in this form."""

    kind: str
    message: str
    traceback: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a run. `result` holds the encoded return value, and is set only if the run succeeded."""

    status: Status
    result: bytes = b""
    failure: Failure | None = None


@dataclass(frozen=True, slots=True)
class Pause:
    """A rule that stops jobs of a task from starting. The jobs are still accepted.

    Attributes:
        where: Encoded arguments. Only jobs with these values are paused; `NO_PARAMS` matches every job.
        at_ms: When the rule was issued, in ms since the epoch. Of two rules for the same jobs, the later one wins.
        until_ms: When the pause expires, in ms since the epoch; 0 means never.
        is_lifted: The pause was lifted, and the jobs may start again.
    """

    task: str
    where: bytes = NO_PARAMS
    at_ms: int = 0
    until_ms: int = 0
    is_lifted: bool = False


SUCCEEDED = Outcome(Status.SUCCEEDED, ENCODED_NONE)
"""The outcome of a run that returns None. All such runs share this instance, to avoid an allocation."""


class Disposition(Enum):
    """The worker's decision on what happens to a job after a run. The primary can apply it without the task's code."""

    DONE = "done"
    RETRY = "retry"
    SNOOZE = "snooze"
    DEAD = "dead"
    CANCELLED = "cancelled"


@dataclass(slots=True)
class Run:
    """One attempt at a job, in the form that the executor receives.

    Attributes:
        attempt: The number of this attempt, from 1. It always increases, so (epoch, attempt) is a fencing token.
        tries: How many attempts count against `retries`, including this one.
        number: The occurrence number for a periodic task; otherwise 0.
        checkpoint: The encoded state that this run or an earlier one saved last; empty if there is none.
    """

    job: JobId
    header: Header
    params: bytes
    attempt: int
    tries: int
    epoch: int
    enqueued_at_ms: int
    number: int = 0
    checkpoint: bytes = b""


@dataclass(slots=True)
class RunReport:
    """The executor's report of a finished run.

    Attributes:
        delay_ms: For RETRY and SNOOZE, how long to wait before the next run.
        pauses_limits: For SNOOZE, all jobs that share this job's limits wait for `delay_ms` as well.
    """

    job: JobId
    attempt: int
    disposition: Disposition
    outcome: Outcome
    delay_ms: int = 0
    pauses_limits: bool = False


def interrupted_report(run: Run, *, has_started: bool) -> RunReport:
    """Return the report of a run that was cut short because its node is stopping.

    The job is requeued without using a retry. An at-most-once job that has started cannot run again, and is lost.
    """
    if has_started and run.header.once:
        return RunReport(run.job, run.attempt, Disposition.CANCELLED, Outcome(Status.LOST))
    return RunReport(run.job, run.attempt, Disposition.SNOOZE, Outcome(Status.CANCELLED))


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress that a running job has reported.

    Attributes:
        done: The amount of work that is complete.
        total: The total amount of work, or 0 if it is unknown.
        text: A short description of what the job is doing.
    """

    done: int
    total: int = 0
    text: str = ""


class JobState(Enum):
    """The state of a job. `jobs/transitions.py` lists the allowed transitions.

    A job is DOUBTFUL if it may run at most once and its primary became unreachable, so that no member knows whether the
    job has started.
    """

    DELAYED = "delayed"
    READY = "ready"
    ASSIGNED = "lent"
    RUNNING = "running"
    BROADCAST = "spread"
    DEAD = "dead"
    ABSENT = "absent"
    DOUBTFUL = "doubtful"

    # Enum members are singletons, and `Enum.__hash__` is Python code that would slow down every job.
    __hash__ = object.__hash__


class Queue(Enum):
    """The queue in which a job appears in listings and counts.

    Attributes:
        GLOBAL: The job is ready and waits for a worker.
        LOCAL: The job is assigned to a node, but is not known to have started.
        DELAYED: The job waits for its due time, a retry, other steps of its workflow, or a manual decision.
        PROCESSING: The job is running.
    """

    GLOBAL = "global"
    LOCAL = "local"
    DELAYED = "delayed"
    PROCESSING = "processing"


QUEUE_BY_STATE: dict[JobState, Queue] = {
    JobState.READY: Queue.GLOBAL,
    JobState.ASSIGNED: Queue.LOCAL,
    JobState.DELAYED: Queue.DELAYED,
    JobState.DOUBTFUL: Queue.DELAYED,
    JobState.RUNNING: Queue.PROCESSING,
}


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A snapshot of a job, for listings. Timestamps are in ms on the primary's clock; 0 means "not yet".

    Attributes:
        node: The member to which the job is assigned.
        parent: The broadcast job of a child job, or the workflow of a step; otherwise 0.
        number: The occurrence number for a periodic task; otherwise 0.
        outcome: The outcome of the last finished run: the failure that caused a retry or a dead letter.
        sensitive: The names of the parameters whose values must be redacted.
        key: The job's custom id; empty if it has none.
        ended_at_ms: For a dead letter, when its last run finished.
        progress: The progress of the current run, or None if it has reported none.
        waits_for: For a waiting step, the task names of its dependencies. For a workflow, those of its active steps.
        carried: The headers that the job was enqueued with.
    """

    job: JobId
    task: str
    scope: Scope
    state: JobState
    priority: int
    params: bytes
    attempt: int
    tries: int
    enqueued_at_ms: int
    run_at_ms: int
    started_at_ms: int
    primary: Incarnation
    node: Incarnation | None
    parent: JobId
    number: int
    outcome: Outcome | None
    sensitive: tuple[str, ...] = ()
    key: str = ""
    ended_at_ms: int = 0
    progress: Progress | None = None
    waits_for: tuple[str, ...] = ()
    carried: CarriedHeaders = ()

    @property
    def sort_key(self) -> SortKey:
        """The key that orders listings: live jobs by due time, and dead letters newest first."""
        if self.state is JobState.DEAD:
            return -self.ended_at_ms, self.job
        return self.run_at_ms or self.enqueued_at_ms, self.job
