"""Values that describe tasks, jobs, runs and their outcomes.

A task is a function that can run in the background, a job is one request to call it, and a run is one attempt at that
job. Jobs that are enqueued with the same options share one `Header`, so a queued job takes only 16 bytes more than its
arguments.
"""

from __future__ import annotations

from dataclasses import field, replace
from enum import Enum
from hashlib import blake2b
from operator import attrgetter
from typing import Literal, NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .batching import Batching
from .constraints import LimitSpec, UniqueKey, UniqueRule
from .definitions import parse_definition
from .ids import JobId
from .members import Incarnation
from .payloads import ENCODED_NONE, NO_PARAMS, CarriedHeaders, carried_size
from .queues import DEFAULT_QUEUE
from .tags import are_labels
from .timestamps import NO_VERSION, Version
from .waits import MemoryWait, Wait
from .workflows import StepSpec

Scope = Literal["any", "all"]

WorkKey = tuple[str, str, str, int]
"""The task name, code version, queue and depth of a job, which determine the workers that can run it.

`definitions.py` describes the code version. If the version is empty, a worker with any version of the task can run the
job.
"""


SortKey = tuple[int, JobId]
"""The position of a job in listings; see `JobInfo.sort_key`."""


FAILURE_PARAMETERS = ("job_id", "task", "arguments", "error", "traceback")
"""The parameters that an `on_failure` task can have."""


class FailureHandler(NamedTuple):
    """The name of an `on_failure` task, and those of `FAILURE_PARAMETERS` that its function has."""

    task: str
    parameters: tuple[str, ...]


NODE_DIED = "NodeDied"
"""The value of `Failure.kind` for a run whose node died."""
CANNOT_START = "CanNotBegin"
"""The value of `Failure.kind` for a workflow step that cannot start because earlier steps returned invalid results."""
RESULT_UNUSABLE = "ResultUnusable"
"""The value of `Failure.kind` for a workflow step whose result is needed, but cannot be sent or stored."""


def was_failed_by_primary(failure: Failure | None) -> bool:
    """Return whether `failure` was created by the primary of a workflow step, and not raised by the step's task."""
    # Task code could raise an exception with one of these names. Only such a failure has a traceback.
    return failure is not None and failure.kind in (CANNOT_START, RESULT_UNUSABLE) and not failure.traceback


@dataclass(frozen=True, slots=True)
class Header:
    """The task name and options of a job. Jobs that are enqueued with the same options share one instance.

    Jobs that differ only in their keys, deadlines or carried headers share it in entries and messages (`columns.py`).

    Attributes:
        scope: "any" if one member runs the job; "all" if every member runs it (a broadcast).
        priority: From -100 to 100. Jobs with a higher priority are assigned first.
        announce: Whether to log when the job starts and finishes. Errors are always logged.
        result_ttl_ms: How long the outcome stays available after the job has finished.
        backups: How many replicas must exist before the job may start; None means the node's default.
        once: Whether the job must run at most once.
        sensitive: The names of the parameters whose values are redacted.
        key: The id that the application chose for the job. Empty if there is none, or if the id is longer than
            `KEY_MAX_LENGTH`.
        function: The name of the function that must run the job. It matters only if several functions have the same
            task name. If empty, any of these functions can run the job.
        carried: Name-value pairs that are stored with the job, such as a trace context.
        limits: The concurrency limits and rate limits that the task had when the job was enqueued; see `policies.py`.
        unique: The job's deduplication key, or None.
        step: The job's position in a workflow, or None.
        definition: The version of the task's code in the process that enqueued the job (`Definition.text`). Empty if
            zhero 0.2.0 or earlier stored the job.
        inherits_priority: Whether the caller chose no priority, so that the job follows the priority of its task.
        queue: The name of the job's queue when the job was enqueued.
        has_own_queue: Whether the caller chose the queue. Otherwise the job follows the queue of its task.
        expires_ms: How long after its due time the job may still start; 0 means no limit. A negative value means that
            the deadline had passed when the job was enqueued.
        due_after_ms: For a job that expires, its first due time minus the time at which it was enqueued.
        on_failure: The task's failure handler when the job was enqueued, or None.
        call_id: For a job with a `key`, and for its steps or child jobs, the call that has created it. Otherwise, and
            if zhero 0.5.0 or earlier has handled the call, it is 0.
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
    # Only the delayed shard enforces these limits.
    limits: tuple[LimitSpec, ...] = ()
    unique: UniqueKey | None = None
    step: StepSpec | None = None
    definition: str = ""
    inherits_priority: bool = False
    queue: str = DEFAULT_QUEUE
    has_own_queue: bool = False
    expires_ms: int = 0
    due_after_ms: int = 0
    on_failure: FailureHandler | None = None
    call_id: int = 0

    @property
    def is_unshared(self) -> bool:
        """Whether this header belongs to a single enqueue call and cannot be reused for other calls."""
        # These fields differ from one enqueue call to the next. Jobs of one call can still share a header, such as the
        # jobs of a workflow step that runs once for each item of a list.
        if self.key or self.unique or self.step or self.has_own_queue or self.expires_ms:
            return True
        return bool(self.carried) and not are_labels(self.carried)

    def with_key(self, key: str, call_id: int = 0) -> Header:
        """Return a copy for a job with a custom id."""
        return replace(self, key=key, call_id=call_id if key else 0)

    def with_carried(self, carried: CarriedHeaders) -> Header:
        """Return a copy for a job with carried headers."""
        return self._with_value(_CARRIED_INDEX, carried)

    def with_unique(self, unique: UniqueKey) -> Header:
        """Return a copy for a job with a deduplication key."""
        return self._with_value(_UNIQUE_INDEX, unique)

    def _with_value(self, index: int, value: object) -> Header:
        values = [*_header_values(self)]  # `replace` is four times as slow
        values[index] = value
        return Header(*values)

    @property
    def carried_bytes(self) -> int:
        """The size in bytes of the name-value pairs in `carried`, such as a trace context."""
        # This size is added to the size of every job that uses this header.
        return carried_size(self.carried) if self.carried else 0


_header_values = attrgetter(*Header.__match_args__)
_CARRIED_INDEX, _UNIQUE_INDEX = map(Header.__match_args__.index, ("carried", "unique"))


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """The description of a task that a member advertises to its peers.

    Attributes:
        frequency_ms: The interval of a periodic task; 0 if the task has no interval.
        fixed_rate: Whether the interval counts from the previous due time instead of from the end of the previous run.
        run_on_start: Whether the first run is due immediately instead of after one interval or at the next cron time.
        reenqueue_on_error: Whether the schedule continues after a run fails.
        sensitive: The names of the parameters whose values are redacted.
        version: If members define the task differently, the cluster uses the definition with the highest version.
        function: The module and name of the task's function; empty if unknown. It distinguishes tasks that have the
            same name in different programs.
        cron: A cron expression with its time zone, such as `0 9 * * mon-fri Europe/Berlin`, or empty.
        jitter_ms: The maximum pseudo-random delay that is added to each run of a cron task.
        max_late_ms: How long after its scheduled time a run can still start. A later run is skipped. 0 means no limit.
        limits: The concurrency limits and rate limits of the task's jobs.
        unique: The deduplication rule, or None.
        definition: The version of the task's code and parameters (`Definition.text`).
        queue: The name of the queue of the task's jobs.
        expires_ms: How long after its due time a job may still start; 0 means no limit.
        on_failure: The task that is enqueued when a job has failed for good, or None.
        history: Whether finished jobs are written to the history file.
        renamed_to: The task's current name if `name` is an earlier one, and otherwise empty.
        interruptible: Whether a job that a shutdown has interrupted can run again, unless `once` forbids it.
        in_child: Whether the member runs the jobs in child processes.
        batch_size: For a batch task, the number of jobs in a full call; otherwise 0.
        batch_wait_ms: See `Batching.wait_ms`.
        shape: The encoded types of the parameters, by which arguments are converted before they are compared as keys.
        batch_waiting_count: If calls wait for a rate, how many items the member wants beyond a full call for each slot.
    """

    # Do not rename the fields: members compare their task definitions by a hash that includes the field names.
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
    # Only the `calendar` function that is passed to the engine interprets the expression.
    cron: str = ""
    # The actual delay is derived from a hash.
    jitter_ms: int = 0
    max_late_ms: int = 0
    limits: tuple[LimitSpec, ...] = ()
    unique: UniqueRule | None = None
    definition: str = ""
    queue: str = DEFAULT_QUEUE
    expires_ms: int = 0
    on_failure: FailureHandler | None = None
    history: bool = True
    renamed_to: str = ""
    interruptible: bool = True
    in_child: bool = False
    batch_size: int = 0
    batch_wait_ms: int = 0
    shape: bytes = b""
    batch_waiting_count: int = 0

    @property
    def is_periodic(self) -> bool:
        """Whether the task has an interval or a cron schedule."""
        return self.frequency_ms > 0 or self.cron != ""

    def header(self) -> Header:
        """Return the `Header` for jobs of this task that use the task's default options."""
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
            inherits_priority=True,
            queue=self.queue,
            expires_ms=self.expires_ms,
            on_failure=self.on_failure,
        )


class Status(Enum):
    """The final status of a job or of one attempt, such as succeeded or failed."""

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
    """An exception converted to text. Exceptions are sent to other processes only in this form."""

    kind: str
    message: str
    traceback: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a run. `result` holds the encoded return value, and the output (see `stored_output.py`)."""

    status: Status
    result: bytes = b""
    failure: Failure | None = None

    @property
    def size(self) -> int:
        """The approximate size of the result and of the error text, in bytes."""
        failure = self.failure
        return len(self.result) + (0 if failure is None else len(failure.message) + len(failure.traceback))

    @property
    def is_success(self) -> bool:
        """Whether the job has succeeded, and its result is available."""
        return self.status is Status.SUCCEEDED and self.failure is None

    @property
    def is_abandoned(self) -> bool:
        """Whether the job was cancelled or has expired, so that its work was not done."""
        return self.status is Status.CANCELLED or self.is_expired

    @property
    def is_expired(self) -> bool:
        """Whether the job did not start by its deadline."""
        return self.status is Status.SKIPPED and self.failure is not None and self.failure.kind == JOB_EXPIRED

    @property
    def status_name(self) -> str:
        """The status as users see it, such as "succeeded" or "expired"."""
        return "expired" if self.is_expired else self.status.value


SUMMARY_MAX_BYTES = 100
"""The approximate size of the error text in a report that had to be shortened."""
RESULT_EVICTED = "ResultEvicted"
"""The `Failure.kind` of a job that has succeeded, and whose result was evicted to stay within `max_bytes`."""
JOB_EXPIRED = "JobExpired"
"""The `Failure.kind` of an expired job. Its status is SKIPPED, because the format has no status for expiry."""
EXPIRED = Outcome(Status.SKIPPED, failure=Failure(JOB_EXPIRED, "the job did not start in time (expires)"))
JOB_LOST = Failure("JobLost", "the job's node died or stopped, and the job cannot run on another node")
CHILD_WAIT_PREFIX = "waiting for the child "
"""The beginning of the text of a wait for a child job, which is otherwise stored like a wait for a message."""
JOB_SLEEPING, JOB_WAITING = SUSPENSION_KINDS = "JobSleeping", "JobWaiting"
"""The `Failure.kind` of a run that was suspended until a time, or until a message arrives. The message has details."""
SNOOZE_KINDS = ("Snooze", "TooMany", *SUSPENSION_KINDS)
"""The `Failure.kind` of a run that has postponed its job. Its status is FAILED, although it is no failure."""
STEP_RECORD_PREFIX = b"\xc1zs\x02"
"""The start of a checkpoint that records durable steps. No encoded value begins so. The last byte is the version."""
OLD_STEP_RECORD_PREFIX = b"\xc1zs\x01"
"""The start of a step record that zhero 0.5.0 can continue. `_model/codec/step_record.py` describes the differences."""
STEP_RECORD_PREFIXES = (STEP_RECORD_PREFIX, OLD_STEP_RECORD_PREFIX)
OVERLAP_BYTES = 4
"""How many stored bytes an append to a checkpoint must repeat. In a step record, they are a checksum or the prefix."""
_RETRY_EXPIRED = "the retry did not start in time (expires)"


def expired_retry(failed: Outcome) -> Outcome:
    """Return the outcome of a job whose last run has `failed`, and whose retry has expired."""
    cause = failed.failure or Failure(failed.status.value, "")
    message = f"{_RETRY_EXPIRED}; the last error was {cause.kind}: {cause.message}"
    return Outcome(Status.FAILED, failure=Failure(JOB_EXPIRED, message, cause.traceback))


def is_expired_retry(outcome: Outcome) -> bool:
    """Return whether `expired_retry` has made the outcome. A task can also raise the `JobExpired` of another job."""
    failure = outcome.failure
    return failure is not None and failure.kind == JOB_EXPIRED and failure.message.startswith(_RETRY_EXPIRED)


@dataclass(frozen=True, slots=True)
class Pause:
    """A rule that stops jobs of a task from starting. New jobs can still be enqueued.

    Attributes:
        where: Encoded arguments. Only jobs with these values are paused; `NO_PARAMS` matches every job.
        at_ms: When the rule was issued, in ms since the epoch. If two rules apply to the same jobs, the later rule
            wins.
        until_ms: When the pause expires, in ms since the epoch; 0 means never.
        is_lifted: The pause was lifted, and the jobs may start again.
        limit: In the cluster's status, the name of a limit that `TooMany` has paused. Empty for a user's rule.
        defaults: The names in `where` that have their parameter's default value. A job that omits them matches too.
    """

    task: str
    where: bytes = NO_PARAMS
    at_ms: int = 0
    until_ms: int = 0
    is_lifted: bool = False
    limit: str = ""
    defaults: tuple[str, ...] = ()


SUCCEEDED = Outcome(Status.SUCCEEDED, ENCODED_NONE)
"""The outcome of a job that returned None. All such jobs share this instance, which avoids an allocation."""
LOST = Outcome(Status.LOST)
"""The outcome of a job that may not run again, and whose result is unknown."""


class Disposition(Enum):
    """What the primary must do with a job after an attempt has ended, for example retry the job or mark it as done.

    The worker that ran the job chooses the value, because the primary might not have the task's code.
    """

    DONE = "done"
    RETRY = "retry"
    SNOOZE = "snooze"
    DEAD = "dead"
    CANCELLED = "cancelled"


@dataclass(slots=True)
class Run:
    """One attempt at a job, with the data that the executor needs to run it.

    Attributes:
        attempt: The number of this attempt, starting at 1. Together with `epoch`, it forms the run's fencing token.
        tries: How many attempts count against the task's `retries` option, including this attempt.
        number: For a periodic task, the number of the scheduled run; otherwise 0.
        checkpoint: The encoded state that the job saved most recently; empty if the job has saved none.
        expires_in_ms: How long after its assignment the run may still start, or None if there is no limit.
        pool: The name of the worker's slot pool in which the run takes place.
        batching: For a job of a batch task, how it may share a call. None if it must run alone.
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
    expires_in_ms: int | None = None
    pool: str = ""
    batching: Batching | None = None


@dataclass(slots=True)
class RunReport:
    """The result of one attempt at a job, as reported by the executor.

    Attributes:
        delay_ms: If the job must run again (RETRY or SNOOZE), how long to wait before the next run.
        pauses_limits: Whether other jobs must also wait for `delay_ms`. This affects the jobs that share a concurrency
            or rate limit with this job. Used only if the job postponed itself (SNOOZE).
        ran_ms: The duration of the run, for display, or 0. A job that blocks the event loop reports its start late.
        progress: The last progress of a run that was suspended, if it has reported any.
    """

    job: JobId
    attempt: int
    disposition: Disposition
    outcome: Outcome
    delay_ms: int = 0
    pauses_limits: bool = False
    ran_ms: int = field(default=0, compare=False)
    progress: ProgressReport | None = None

    def summarized(self, reason: str) -> RunReport:
        """Return this report without its result or traceback. `reason` explains to the user why a result is missing."""
        outcome = self.outcome
        if outcome.failure is not None:
            summary = Failure(outcome.failure.kind[:SUMMARY_MAX_BYTES], outcome.failure.message[:SUMMARY_MAX_BYTES])
        else:
            summary = Failure("ResultTooLarge", f"the result has {len(outcome.result)} bytes, and {reason}")
        return replace(self, outcome=Outcome(outcome.status, outcome.result and ENCODED_NONE, summary))


@dataclass(slots=True)
class FinalReport:
    """What had become of a worker's last assignments when it left the cluster.

    Attributes:
        unstarted: The assigned jobs that the worker never started.
        reports: The results that no primary had acknowledged.
    """

    worker: Incarnation
    unstarted: list[JobId]
    reports: list[RunReport]

    @property
    def size(self) -> int:
        """The approximate size of the encoded report, in bytes."""
        return 20 * len(self.unstarted) + sum(100 + report.outcome.size for report in self.reports)


def expired_report(run: Run) -> RunReport:
    """Return the report for a job whose time to start has run out while it waited on its worker."""
    return RunReport(run.job, run.attempt, Disposition.CANCELLED, EXPIRED)


def interrupted_report(run: Run, *, has_started: bool) -> RunReport:
    """Return the report for a job that was interrupted because its node is stopping.

    The job is requeued without using up a retry. But an at-most-once job that has already started must not run again,
    so such a job is reported as lost.
    """
    if has_started and run.header.once:
        return RunReport(run.job, run.attempt, Disposition.CANCELLED, Outcome(Status.LOST, failure=JOB_LOST))
    return RunReport(
        run.job, run.attempt, Disposition.SNOOZE, Outcome(Status.CANCELLED if has_started else Status.SKIPPED)
    )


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


@dataclass(frozen=True, slots=True)
class ProgressReport:
    """The fields of a job's `Progress`, and its wait.

    Attributes:
        wait: What the job waits for in memory, or None.
        has_progress: False if the job has reported no progress, so that only `wait` applies.
    """

    done: int
    total: int = 0
    text: str = ""
    wait: MemoryWait | None = None
    has_progress: bool = True

    @property
    def max_bytes(self) -> int:
        """An upper estimate of the encoded size."""
        return 60 + 4 * (len(self.text) + (len(self.wait.text) + len(self.wait.obstacle) if self.wait else 0))


class JobState(Enum):
    """The state of a job. `shard/transitions.py` lists the allowed transitions.

    HELD is the state of a held job, which does not start because another node may have run or cancelled it.

    WAITING and COMPLETED apply only to the jobs of a workflow. A WAITING job waits for other steps. A COMPLETED step
    has succeeded, and keeps its result for later steps until the workflow finishes.
    """

    DELAYED = "delayed"
    READY = "ready"
    ASSIGNED = "lent"
    RUNNING = "running"
    BROADCAST = "spread"
    DEAD = "dead"
    ABSENT = "absent"
    HELD = "doubtful"  # The value is stored and shown, so it keeps its released spelling.
    WAITING = "waiting"
    COMPLETED = "completed"

    # Enum members are singletons, and `Enum.__hash__` is Python code that would slow down every job.
    __hash__ = object.__hash__


class Queue(Enum):
    """The group of states under which a job is counted.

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
    JobState.HELD: Queue.DELAYED,
    JobState.WAITING: Queue.DELAYED,
    JobState.RUNNING: Queue.PROCESSING,
}
UNFINISHED_STATES = frozenset(state.value for state in QUEUE_BY_STATE)
"""The values of `JobView.state` for a job that waits or runs."""


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A snapshot of a job, for listings. Timestamps are in ms on the primary's clock; 0 means "not yet".

    Attributes:
        node: The member to which the job is assigned.
        parent: The id of the broadcast or workflow that the job belongs to; otherwise 0.
        number: For a periodic task, the number of the scheduled run; otherwise 0.
        outcome: The failure of the last finished attempt, if the job was retried or is a failed job.
        sensitive: The names of the parameters whose values must be redacted.
        key: The id that the application chose for the job; empty if there is none.
        ended_at_ms: For a failed job, when its last run finished.
        progress: The progress of the current run, or else the one with which the job was suspended, or None.
        waits_for: The task names of the workflow steps that this job is waiting for. If the job represents a whole
            workflow, these are the workflow's active steps.
        carried: The name-value headers that were stored with the job, such as a trace context.
        omitted_params_bytes: The size of the arguments if a listing has left them out, and otherwise 0.
        wait: Why the job has not started, unless its state and its due time show that.
        step: The job's position in its workflow. Set only in a listing of that workflow.
        queue: The name of the job's named queue.
        expires_at_ms: The time by which the job must start.
        params_version: The log position at which the job's arguments were last replaced.
        checkpoint: The job's step record, if a lookup has asked for it.
        is_cancel_requested: Whether the job was cancelled, but its run has not ended yet.
        output: The stored output of the job's last run, if a lookup has asked for it.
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
    progress: ProgressReport | None = None
    waits_for: tuple[str, ...] = ()
    carried: CarriedHeaders = ()
    wait: Wait | None = None
    step: StepSpec | None = None
    queue: str = DEFAULT_QUEUE
    expires_at_ms: int = 0
    omitted_params_bytes: int = 0
    params_version: Version = NO_VERSION
    checkpoint: bytes = b""
    is_cancel_requested: bool = False
    output: bytes = b""

    @property
    def mark(self) -> int:
        """A positive hash of the job's state, its run and its progress. It has no times, because clocks differ."""
        facts = self.state.value, self.attempt, self.priority, self.params_version, self.is_cancel_requested
        text = ascii((facts, self.progress, self.waits_for))
        return 1 + int.from_bytes(blake2b(text.encode(), digest_size=6).digest())

    @property
    def sort_key(self) -> SortKey:
        """The sort key for job listings.

        Unfinished jobs are sorted by due time, and failed jobs from newest to oldest.
        """
        if self.state is JobState.DEAD:
            return -self.ended_at_ms, self.job
        return self.run_at_ms or self.enqueued_at_ms, self.job
