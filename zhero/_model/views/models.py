"""Public snapshots of jobs, members, schedules, lost shards and the cluster, and their conversion to JSON.

A *view* is an immutable snapshot; each query returns a new one. In a view, ids are strings, timestamps are aware
datetimes in UTC, arguments are decoded, and a value that does not apply is None.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import field, fields, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, Self, cast

from zhero._system.errors import TaskInvalid
from zhero._system.lazy_dataclass import dataclass

from ..codec.sensitive import is_sensitive_job
from ..codec.values import decode_dict
from ..cron.expressions import in_zone, split_zone
from ..rules.search import is_suspension
from ..schema.cleanups import cancelled_job_of
from ..schema.health import ShardLoss
from ..schema.ids import NO_JOB, display_id, format_job_id
from ..schema.members import Incarnation, MemberState
from ..schema.queues import DEFAULT_QUEUE
from ..schema.records import failure_of
from ..schema.requests import ClusterStatus, MemberStatus, ScheduleInfo, Stats
from ..schema.schedules import CRON_FREQUENCY_MS
from ..schema.stored_as_jobs import SCHEDULE_TASK
from ..schema.tags import tags_of
from ..schema.values import (
    JOB_LOST,
    SNOOZE_KINDS,
    Failure,
    JobInfo,
    JobState,
    Outcome,
    Progress,
    Scope,
)
from ..schema.waits import MemoryWait
from ..schema.workflows import StepSpec, is_never
from .durable_steps import DurableStepView, step_views
from .health import (
    DeathView,
    OverdueThreadView,
    StalledScheduleView,
    overdue_thread_views,
    stalled_schedule_views,
    to_death_view,
)
from .limits import LimitOverrideView, LimitValues, LimitView, to_limit_view
from .outboxes import OutboxView
from .queues import PauseView, QueueView, queue_views, to_pause_view
from .reasons import OBSTACLE_PREFIX, WaitReason, due_at_ms, kind_of_wait, reason_of
from .redaction import HIDDEN, Redactor, redact_params, safe_repr
from .stages import JobStage, stage_of_view

QueueName = Literal["global", "local", "delayed", "processing"]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_ACTIVE_STATES = (MemberState.ALIVE, MemberState.SUSPECT)
_QUEUED_OR_RUNNING = (JobState.DELAYED, JobState.READY, JobState.ASSIGNED, JobState.RUNNING)
_INT_MAX_BITS = 2_000  # Python refuses to convert very long integers, both here and in the JSON's reader.
_MAX_DEPTH = 100
"""The maximum nesting depth that `to_json_value` converts. A deeper list or dict is replaced by the string "..."."""


@dataclass(frozen=True, slots=True)
class AttemptView:
    """One finished run of a job.

    Attributes:
        number: The number of the attempt, starting at 1.
        node: The name of the node that ran the attempt.
        started_at: The start time, on the clock of that node.
        ended_at: The end time, on the clock of that node.
        duration_ms: The run time.
        status: The outcome, such as "succeeded", "failed", "timed_out", "suspended" or "snoozed". It is "continued"
            after `Continue`, "interrupted" if the node stopped or died, "not_started" if a stopping node returned the
            job, and "unknown" if the history has no record of the attempt.
        error: The error type and message, or None.
        traceback: The traceback of that error, or None.
        log: The last lines that the job logged during the attempt.
        reason: Why the attempt ended, if neither the task's code nor an error has ended it.
    """

    number: int
    node: str | None
    started_at: datetime | None
    ended_at: datetime | None
    duration_ms: float | None
    status: str
    error: str | None = None
    traceback: str | None = None
    log: tuple[str, ...] = ()
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class StepView:
    """The position of a job in a workflow.

    Attributes:
        number: The number of the step. The job that represents the whole workflow has the number 0.
        needs: The numbers of the steps that must finish first.
        each: If the step runs once for each item of a list, the name of the parameter that receives the item.
        is_element: Whether the job processes one item of that list.
        is_cleanup: Whether the step also runs if other steps have failed.
    """

    number: int
    needs: tuple[int, ...] = ()
    each: str = ""
    is_element: bool = False
    is_cleanup: bool = False


def to_step_view(step: StepSpec) -> StepView:
    return StepView(step.number, step.needs, step.each, step.is_element, step.is_cleanup)


@dataclass(frozen=True, slots=True)
class JobView:
    """A snapshot of a job.

    Attributes:
        id: The id that the application gave the job with `options(id=...)`, or else 32 hexadecimal digits.
        name: The name of the job's task.
        scope: "any" if one member runs the job, or "all" if it is a broadcast that every member runs.
        params: The arguments as they were enqueued, with "(hidden)" in place of `sensitive` values. Empty if this
            process cannot decode them.
        state: The job's internal state, such as "ready", "lent" or "dead". For a job from the history, it equals
            `status`. Prefer `stage`, which has the same value wherever the job was found.
        priority: The priority, from -100 to 100. Higher values run first.
        attempt: The number of the latest run, or 0 if the job has never started.
        tries: The number of finished runs that count against `retries`.
        enqueued_at: The time at which the job was enqueued.
        run_at: The earliest time at which the job may start, or None if it has no start time.
        started_at: The start time of the latest run.
        node: The name of the member to which the job is assigned. If that name is unknown, a prefix of the member's id.
        parent: The id of the broadcast or workflow that the job belongs to, if any.
        number: For a job of a periodic task, the sequence number of the scheduled run. For other jobs, 0.
        status: The outcome of the last finished run, such as "failed" or "snoozed", or None if there is none. It is
            "suspended" if that run has ended for a sleep or a wait for a message. `reason` then has the details.
        error: The error type and message of the last finished run.
        traceback: The traceback of that error, from the process that ran the job.
        ended_at: The time at which the last run finished. Set only if the job has finished.
        progress: The progress that a running or suspended job reported with `zhero.current().progress(...)`, or None.
        waits_for: The task names of the workflow steps that this job waits for. If the job is a step, up to three of
            its dependencies are listed. If the job represents a whole workflow, its running or ready steps are listed.
        queue_name: The name of the job's named queue.
        expires_at: The time by which a waiting job must start, or None if it does not expire.
        reason: Why the job waits, or None if it works or has finished. A "running" job has a reason while it waits in
            memory, because it cannot be suspended.
        omitted_params_bytes: The size of the arguments if they are too large for a listing, and otherwise 0. `params`
            is then empty. Look the job up by its id to get them.
        step: The job's position in its workflow, if it is known.
        attempts: The finished attempts, oldest first. Empty in lists of jobs, and for a job that only represents
            others: a workflow, a mapped step or a broadcast.
        enqueued_by: The id of the job that enqueued this job, if the history has recorded one. It does so for the first
            1,000 jobs that an attempt enqueues. None in lists of jobs.
        schedule: For a finished job, the name of its periodic task, or "plan:" and the name of its dynamic schedule.
        result: The return value of a finished job, with "(hidden)" in place of `sensitive` values. See `has_result`.
        is_truncated: Whether the history has shortened the arguments or the result of a finished job.
        can_run_again: Whether the job has finished, and the history has the arguments that `run_again` needs.
        steps: The job's durable steps, sleeps and messages, oldest first. Only `Job.view` and `Hub.job` list them. The
            history keeps the first 50 and the last 150 of a finished job.
        is_cancel_requested: Whether the job was cancelled, but its run has not ended yet.
        is_overdue: Whether the job's thread is still running after its timeout. False in lists of jobs.
        silent: The names of members that did not reply to the lookup of an unfinished job. Empty in lists of jobs.
        has_result: Whether the job has succeeded and the history has its `result`. That of a workflow is the result of
            a step, and is missing in lists of jobs. A broadcast has a result only in the job of each member.
        children: The number of the job's children in each `stage`, such as `{"running": 2, "succeeded": 58}`. A child
            that no member reports is "unknown". Only `Job.view` and `Hub.job` count them, if `steps` has all calls
            of the job.
        cleanup_of: For a cleanup job, the id of the cancelled job whose cleanup it runs.
        tags: The job's tags, including those that it has inherited.
    """

    id: str
    name: str
    scope: Scope = "any"
    params: Mapping[str, Any] = field(default_factory=dict[str, Any])
    state: str = ""
    priority: int = 0
    attempt: int = 0
    tries: int = 0
    enqueued_at: datetime | None = None
    run_at: datetime | None = None
    started_at: datetime | None = None
    node: str | None = None
    parent: str | None = None
    number: int = 0
    status: str | None = None
    error: str | None = None
    traceback: str | None = None
    ended_at: datetime | None = None
    progress: Progress | None = None
    waits_for: tuple[str, ...] = ()
    reason: WaitReason | None = None
    queue_name: str = DEFAULT_QUEUE
    expires_at: datetime | None = None
    omitted_params_bytes: int = 0
    step: StepView | None = None
    attempts: tuple[AttemptView, ...] = ()
    enqueued_by: str | None = None
    schedule: str | None = None
    result: Any = None
    is_truncated: bool = False
    can_run_again: bool = False
    steps: tuple[DurableStepView, ...] = ()
    is_cancel_requested: bool = False
    is_overdue: bool = False
    silent: tuple[str, ...] = ()
    has_result: bool = False
    children: Mapping[str, int] = field(default_factory=dict[str, int])
    cleanup_of: str | None = None
    tags: Mapping[str, str] = field(default_factory=dict[str, str])

    @property
    def stage(self) -> JobStage:
        """The job's state in the words of the manual, such as "waiting", "retrying" or "failed".

        `reason` explains why an unfinished job waits, and `status` how a failed one has ended.
        """
        return stage_of_view(self.name, self.state, self.status, self.attempt)

    @property
    def is_suspended(self) -> bool:
        """Whether the job has ended its run to sleep or to wait for a message."""
        return self.stage == "suspended"

    def to_dict(self) -> dict[str, Any]:
        """Return the job as a JSON-compatible dict.

        Timestamps become ISO 8601 strings. Values that JSON cannot represent, such as bytes or a `Decimal`, become
        their `repr`.
        """
        return _fields_to_dict(self)


def to_job_view(info: JobInfo, names: Mapping[Incarnation, str] | None = None) -> JobView:
    failure = info.outcome.failure if info.outcome is not None else None
    params, report = decode_dict(info.params) or {}, info.progress
    progress = Progress(report.done, report.total, report.text) if report and report.has_progress else None
    wait = report.wait if report and info.state is JobState.RUNNING else None
    # The sensitive arguments of a dynamic schedule are those of the jobs that it enqueues.
    arguments = _schedule_arguments(params) if info.task == SCHEDULE_TASK else params
    if is_sensitive_job(info.params, info.sensitive):
        failure, progress, wait = _redact_texts(arguments, info.sensitive, failure, progress, wait)
        arguments.update(redact_params(arguments, info.sensitive))
    return JobView(
        id=display_id(info.job, info.key),
        name=info.task,
        scope=info.scope,
        params=params,
        state=info.state.value,
        priority=info.priority,
        attempt=info.attempt,
        tries=info.tries,
        enqueued_at=to_datetime(info.enqueued_at_ms),
        run_at=None if is_never(info.run_at_ms) else to_datetime(due_at_ms(info)),
        started_at=to_datetime(info.started_at_ms),
        node=None if info.node is None else _node_name(info.node, names or {}),
        parent=format_job_id(info.parent) if info.parent != NO_JOB else None,
        number=info.number,
        status=_last_status(info),
        **error_fields(failure),
        ended_at=to_datetime(info.ended_at_ms),
        progress=progress,
        waits_for=info.waits_for,
        reason=reason_of(info, failure) if wait is None else _reason_in_memory(wait),
        step=None if info.step is None else to_step_view(info.step),
        queue_name=info.queue,
        expires_at=to_datetime(info.expires_at_ms),
        omitted_params_bytes=info.omitted_params_bytes,
        is_cancel_requested=info.is_cancel_requested,
        cleanup_of=cancelled.job_id if (cancelled := cancelled_job_of(info.carried)) else None,
        tags=dict(tags_of(info.carried)),
    )


def _redact_texts(
    arguments: dict[str, Any],
    sensitive: tuple[str, ...],
    failure: Failure | None,
    progress: Progress | None,
    wait: MemoryWait | None,
) -> tuple[Failure | None, Progress | None, MemoryWait | None]:
    """Hide the values of the sensitive arguments in the texts that a job has produced."""
    if failure is None and progress is None and wait is None:
        return None, None, None
    # The worker has not redacted these texts if a deploy marked the argument as sensitive after they were made.
    redact = Redactor(arguments, sensitive).redact
    if failure is not None:
        failure = Failure(failure.kind, redact(failure.message), redact(failure.traceback))
    if progress is not None:
        progress = Progress(progress.done, progress.total, redact(progress.text))
    if wait is not None:
        wait = replace(wait, text=redact(wait.text))
    return failure, progress, wait


def _node_name(incarnation: Incarnation, names: Mapping[Incarnation, str]) -> str:
    return names.get(incarnation) or incarnation.node.hex()[:8]


def stage_of_info(info: JobInfo) -> JobStage:
    """Return the stage of a listed job, which can be one of which only the outcome is stored."""
    status = _last_status(info)
    state = status if info.state is JobState.ABSENT and status else info.state.value
    return stage_of_view(info.task, state, status, info.attempt)


def _last_status(info: JobInfo) -> str | None:
    if info.outcome is None:
        return None
    status = status_of(info.outcome)
    if info.state not in _QUEUED_OR_RUNNING:
        return status
    if status == "failed" and failure_of(info.outcome).kind in SNOOZE_KINDS:
        return "snoozed"
    # A stopping node reports a run that it has interrupted as cancelled; see `interrupted_report`.
    return "interrupted" if status == "cancelled" else status


def _reason_in_memory(wait: MemoryWait) -> WaitReason:
    text = f"{wait.text}{OBSTACLE_PREFIX}{wait.obstacle})"
    return WaitReason(kind_of_wait(text, wait.is_for_message), text, to_datetime(wait.until_ms))


def steps_of(info: JobInfo, now_ms: int) -> tuple[DurableStepView, ...]:
    """Return the field `steps` of a job that was looked up with its step record."""
    is_sensitive = is_sensitive_job(info.params, info.sensitive)
    params = decode_dict(info.params) if is_sensitive else {}
    redactor = Redactor(params or {}, info.sensitive)

    def redact(text: str) -> str:
        # Without the arguments, their values cannot be recognized in other texts.
        return HIDDEN if params is None else redactor.redact(text)

    at_ms, has_finished = info.ended_at_ms or now_ms, info.state is JobState.DEAD
    return step_views(info.checkpoint, redact, at_ms, has_finished=has_finished, is_job_sensitive=is_sensitive)


def status_of(outcome: Outcome) -> str:
    """Return the field `status` of a job or an attempt."""
    return "suspended" if is_suspension(outcome.failure) else outcome.status_name


def as_finished(view: JobView, status: str, failure: Failure | None) -> JobView:
    """Return the view of a job that has ended with this outcome, without what applies only to unfinished jobs."""
    unset: dict[str, Any] = dict.fromkeys(("run_at", "expires_at", "progress", "reason"))
    failure = failure or (JOB_LOST if status == "lost" else None)
    return replace(view, state=status, status=status, waits_for=(), **unset, **error_fields(failure))


def error_fields(failure: Failure | None) -> dict[str, Any]:
    """Return the fields `error` and `traceback` of a job or an attempt."""
    if failure is None or is_suspension(failure):
        return {"error": None, "traceback": None}
    return {"error": f"{failure.kind}: {failure.message}", "traceback": failure.traceback or None}


class JobViews(dict[str, JobView]):
    """One page of jobs, as a dict from job id to `JobView`.

    Attributes:
        silent: The names of members that did not reply. Their jobs may be missing.
        total: The number of matching jobs on all pages.
        more: The cursor to pass as `after` to get the next page, or None on the last page.
        kept_since: If a search has read the history for this page, its `HistoryPage.kept_since`. Otherwise None.
    """

    kept_since: datetime | None = None

    def __init__(
        self, jobs: Iterable[JobView] = (), silent: Iterable[str] = (), total: int = 0, more: str | None = None
    ) -> None:
        super().__init__((job.id, job) for job in jobs)
        self.silent = tuple(silent)
        self.total = max(total, len(self))
        self.more = more


class QueueLength(int):
    """The number of jobs in a queue, as an `int`.

    Attributes:
        silent: The names of members that did not reply. Their jobs are not counted.
    """

    silent: tuple[str, ...]

    def __new__(cls, count: int, silent: Iterable[str] = ()) -> Self:
        length = super().__new__(cls, count)
        length.silent = tuple(silent)
        return length


@dataclass(frozen=True, slots=True)
class MemberView:
    """A snapshot of a cluster member.

    Attributes:
        id: The node id, as 32 hexadecimal digits. Without a journal, it changes at each start.
        name: The node's name.
        endpoint: The network address at which other members reach the node.
        pid: The id of the node's process.
        version: The version of zhero that the node runs.
        owner: Whether the member is the owner, which manages the delayed queue.
        slots: The number of jobs that the member can run concurrently.
        busy: The number of slots in which jobs are running. It is an estimate if the member has not reported it.
        tasks: The names of the tasks that the member can run.
        standing: The member's state: "alive", "suspect", "dead" or "left".
        joined: The member's position in the order of joining. The oldest member has the lowest number.
        lagging: Whether the member is alive but its event loop is delayed.
        silent_ms: The time since the member was last seen.
        is_me: Whether the member is the local node on which the query was called.
        degraded: The number of the member's jobs that are under-replicated.
        fenced: Whether the member neither starts nor accepts jobs, because it uses `partition="majority"` and cannot
            reach a majority of the members.
        answered: Whether the member replied to the query. If not, other members supplied this snapshot's data.
        queues: The slots of each queue that the member serves. "*" stands for all queues that are not listed.
        slow: Whether the member's process is so busy that the cluster prefers other members for its work.
        slow_task: The task whose jobs make the member slow, or None if no task is the cause.
        has_journal: Whether the member has a working journal. None if it has not reported that, or outside `status`.
    """

    id: str
    name: str
    endpoint: str
    pid: int
    version: str
    owner: bool
    slots: int
    busy: int
    tasks: tuple[str, ...]
    standing: str = "alive"
    joined: int = 1
    lagging: bool = False
    silent_ms: int = 0
    is_me: bool = False
    degraded: int = 0
    fenced: bool = False
    answered: bool = True
    queues: Mapping[str, int] = field(default_factory=dict[str, int], hash=False)
    slow: bool = False
    slow_task: str | None = None
    has_journal: bool | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the member as a JSON-compatible dict."""
        return _fields_to_dict(self)


def to_member_view(status: MemberStatus, me: Incarnation | None = None, silent: Collection[str] = ()) -> MemberView:
    """Describe a member. `me` is the local node, if any, and `silent` names the members that did not reply."""
    member = status.member
    return MemberView(
        id=member.incarnation.node.hex(),
        name=member.name,
        endpoint=member.endpoint,
        pid=member.pid,
        version=member.version,
        owner=status.owner,
        slots=status.slots,
        busy=status.busy_slots,
        tasks=tuple(status.tasks),
        standing=status.state.value,
        joined=status.join_number,
        lagging=status.lagging,
        silent_ms=status.silent_ms,
        is_me=member.incarnation == me,
        degraded=status.degraded,
        fenced=status.fenced,
        answered=member.name not in silent,
        queues={name or "*": slots for name, slots in (status.pools or {"": status.slots}).items() if slots},
        slow=status.slow,
        slow_task=status.slow_task or None,
    )


@dataclass(frozen=True, slots=True)
class PlanView:
    """A snapshot of the schedule of a periodic task.

    Attributes:
        name: The name of the task.
        frequency_ms: The interval between runs, or 0 for a cron schedule.
        number: The sequence number of the latest scheduled run.
        due_in_ms: The time until the next run, or None while a run is unfinished or the task is stopped or paused.
        stopped: Whether the schedule is stopped.
        cron: The cron expression, or None for an interval schedule.
        tz: The time zone of the cron expression, or None for an interval schedule.
        next_at: The time of the next cron run in that time zone. None for an interval schedule, or if no run is due.
    """

    name: str
    frequency_ms: int
    number: int
    due_in_ms: int | None
    stopped: bool
    cron: str | None = None
    tz: str | None = None
    next_at: datetime | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the schedule as a JSON-compatible dict."""
        return _fields_to_dict(self)


def to_plan_view(info: ScheduleInfo) -> PlanView:
    is_cron = info.frequency_ms == CRON_FREQUENCY_MS
    cron, zone = split_zone(info.cron) if is_cron else (None, None)
    return PlanView(
        name=info.task,
        frequency_ms=0 if is_cron else info.frequency_ms,
        number=info.number,
        due_in_ms=info.due_in_ms,
        stopped=info.stopped,
        cron=cron,
        tz=zone,
        next_at=_to_zoned_datetime(info.next_at_ms, zone) if info.next_at_ms and zone else None,
    )


@dataclass(frozen=True, slots=True)
class LossView:
    """The jobs that a dead node stored, and of which no live node has a replica.

    Attributes:
        node: The name of the dead node.
        shard: "own" for the jobs that the node had accepted, or "delayed" for the cluster's delayed queue.
        jobs: The number of unfinished jobs, failed jobs and dynamic schedules at the node's last heartbeat. None if the
            number is unknown.
        at: The time at which the loss was detected.
        awaits_journal: Whether the jobs are on a durable disk, and continue when a node starts with that disk.
        is_journal_damaged: Whether `node` has not died, but has found a damaged journal. Jobs of any shard may then be
            missing.
        is_given_up: Whether the jobs with `in_order` limits no longer wait for the durable disk.
    """

    node: str
    shard: Literal["own", "delayed"]
    jobs: int | None
    at: datetime
    awaits_journal: bool
    is_journal_damaged: bool = False
    is_given_up: bool = False

    @property
    def explanation(self) -> str:
        """What has happened, and what an operator can expect."""
        if self.is_journal_damaged:
            return "the jobs and dynamic schedules in its unreadable part are lost unless another node had a replica"
        if self.shard == "own":
            what = "no live node has a replica of its jobs"
        else:
            what = (
                "no live node has a replica of the delayed queue (delayed, limited and unique jobs, workflows and "
                "dynamic schedules), so that queue starts empty"
            )
        if self.jobs == 0:
            what += "; the shard was empty at the last heartbeat, so this affects only jobs that were accepted since"
        if self.awaits_journal:
            what += "; the jobs continue if a dead node returns with its durable disk, and are lost otherwise"
            order = "; new jobs with `in_order` limits wait for them, until you run `zhero retry ID` for one such job"
            return what if self.shard == "own" or self.is_given_up else what + order
        return f"{what}; the jobs are lost unless the node returns with its memory or its journal"


def to_loss_view(loss: ShardLoss) -> LossView:
    at = _EPOCH + timedelta(milliseconds=loss.at_ms)
    return LossView(
        loss.name, loss.shard_id.name, loss.jobs, at, loss.awaits_journal, loss.is_journal_damaged, loss.is_given_up
    )


@dataclass(frozen=True, slots=True)
class ClusterView:
    """A snapshot of the cluster.

    Attributes:
        members: The members of the cluster.
        queues: The number of jobs that are ready ("global"), assigned ("local"), "delayed" or "processing".
        dead: The number of jobs that failed permanently.
        plans: The schedules of the periodic tasks.
        missing: The tasks that have waiting jobs but that no member defines.
        uptime_ms: The uptime of the node that served the query.
        degraded: The number of under-replicated jobs on all members.
        silent: The names of members that did not reply. Their jobs are not counted.
        mixed: The tasks whose definitions differ between members.
        pauses: The tasks that are currently paused with `pause`.
        waits_ms: The longest time that any ready job has been waiting, or 0 if none is waiting.
        limited: The number of jobs that each rate limit or concurrency limit blocks, by limit name. A limit that is set
            in a task's options has the task's name followed by parentheses, such as `sync()`.
        losses: The jobs that have died with their nodes within the last 24 hours, and have not returned.
        unreachable_nodes: The endpoint of each node that connects to the cluster but cannot be reached, by node name.
        held: The number of jobs that may already have run, and wait until an operator retries or discards them.
        full_disks: The names of the members whose journal disk is full. Such a member refuses jobs.
        limits: The concurrency limits and rate limits, with their current use.
        named_queues: The named queues, by name.
        failed_journals: The names of the members that refuse jobs, because their journal disk has failed.
        outboxes: The transactional outboxes whose periodic task a member has, or for which a process has missed it.
        overdue_threads: The threads that are still running after the timeouts of their jobs.
        stalled_schedules: The schedules that miss their runs, because an earlier run does not finish.
        exhausted_descriptors: The limit on open files of each member that has almost reached it, by member name.
        failed_percent: The share of `max_jobs` or `max_bytes` that failed jobs use, by member name, if 1 or more.
        limit_overrides: The number of overrides of limits. `Hub.limit_overrides` lists them.
        orphaned_overrides: The names of the limits whose overrides apply to no job, because the code has changed.
        deaths: The last 20 members that have died within 24 hours, oldest first, as far as a live member has seen that.
    """

    members: tuple[MemberView, ...]
    queues: Mapping[QueueName, int]
    dead: int
    plans: tuple[PlanView, ...]
    missing: tuple[str, ...]
    uptime_ms: int
    degraded: int = 0
    silent: tuple[str, ...] = ()
    mixed: tuple[str, ...] = ()
    pauses: tuple[PauseView, ...] = ()
    waits_ms: int = 0
    limited: Mapping[str, int] = field(default_factory=dict[str, int])
    losses: tuple[LossView, ...] = ()
    unreachable_nodes: Mapping[str, str] = field(default_factory=dict[str, str])
    held: int = 0
    full_disks: tuple[str, ...] = ()
    limits: tuple[LimitView, ...] = ()
    named_queues: Mapping[str, QueueView] = field(default_factory=dict[str, QueueView])
    failed_journals: tuple[str, ...] = ()
    outboxes: tuple[OutboxView, ...] = ()
    overdue_threads: tuple[OverdueThreadView, ...] = ()
    stalled_schedules: tuple[StalledScheduleView, ...] = ()
    exhausted_descriptors: Mapping[str, int] = field(default_factory=dict[str, int])
    limit_overrides: int = 0
    orphaned_overrides: tuple[str, ...] = ()
    failed_percent: Mapping[str, int] = field(default_factory=dict[str, int])
    deaths: tuple[DeathView, ...] = ()

    @property
    def owner(self) -> MemberView | None:
        """The owner, which manages the delayed queue, or None while the owner is unknown."""
        return next((member for member in self.members if member.owner), None)

    def to_dict(self) -> dict[str, Any]:
        """Return the cluster status as a JSON-compatible dict."""
        return _fields_to_dict(self)


def to_cluster_view(status: ClusterStatus) -> ClusterView:
    journals = {item.node: item.has_journal for item in status.health} | dict.fromkeys(status.failed_journals, False)
    members = [to_member_view(member, silent=status.unreachable) for member in status.members]
    return ClusterView(
        members=tuple(replace(member, has_journal=journals.get(member.name)) for member in members),
        queues=cast("dict[QueueName, int]", dict(status.queues)),
        dead=status.dead,
        plans=tuple(to_plan_view(plan) for plan in status.schedules),
        missing=tuple(status.missing),
        uptime_ms=status.uptime_ms,
        degraded=sum(member.degraded for member in status.members if member.state in _ACTIVE_STATES),
        silent=tuple(status.unreachable),
        mixed=tuple(status.mixed),
        pauses=tuple(to_pause_view(pause) for pause in status.pauses),
        waits_ms=status.waits_ms,
        limited=dict(status.limited),
        losses=tuple(to_loss_view(loss) for loss in status.losses),
        unreachable_nodes={info.name: info.endpoint for info in status.unreachable_nodes},
        held=status.held,
        named_queues=queue_views(status),
        full_disks=tuple(status.full_disks),
        failed_journals=tuple(status.failed_journals),
        overdue_threads=overdue_thread_views(status),
        stalled_schedules=stalled_schedule_views(status),
        failed_percent={item.node: item.failed_percent for item in status.health if item.failed_percent},
        exhausted_descriptors={item.node: item.descriptor_limit for item in status.health if item.descriptor_limit},
        limits=tuple(to_limit_view(usage, status.limited.get(usage.limit.name, 0)) for usage in status.limits),
        limit_overrides=status.override_count,
        orphaned_overrides=tuple(status.orphaned_overrides),
        deaths=tuple(map(to_death_view, status.deaths)),
    )


@dataclass(frozen=True, slots=True)
class StatsView:
    """The job counters of the cluster. A member that stops gracefully hands its counters to one that stays.

    The counters of a member that is killed stay too, except for about its last second.

    The counters are "enqueued", "started", "succeeded", "retried", "dead", "cancelled" and "expired".

    Attributes:
        totals: The value of each counter, summed over all tasks.
        tasks: The counters of each task, by task name.
        dropped: The number of rejected connections and dropped messages, by reason, such as "denied: wrong secret".
        silent: The names of members that did not reply. Their counters may be out of date or missing.
        lost_shards: How often a node has died while no live node had a replica of its jobs, or of the delayed queue.
        unreachable_nodes: How often a member has reported a node that connects to it but cannot be reached.
    """

    totals: Mapping[str, int]
    tasks: Mapping[str, Mapping[str, int]]
    dropped: Mapping[str, int]
    silent: tuple[str, ...] = ()
    lost_shards: int = 0
    unreachable_nodes: int = 0

    def to_dict(self) -> dict[str, Any]:
        """Return the counters as a JSON-compatible dict."""
        return _fields_to_dict(self)


def to_stats_view(stats: Stats) -> StatsView:
    return StatsView(
        totals=dict(stats.totals),
        tasks={task: dict(counts) for task, counts in stats.tasks.items()},
        dropped=dict(stats.dropped),
        silent=tuple(stats.unreachable),
        lost_shards=stats.lost_shards,
        unreachable_nodes=stats.unreachable_nodes,
    )


View = (
    JobView
    | Progress
    | MemberView
    | PlanView
    | PauseView
    | AttemptView
    | StepView
    | DurableStepView
    | LossView
    | DeathView
    | LimitView
    | LimitOverrideView
    | LimitValues
    | QueueView
    | OutboxView
    | OverdueThreadView
    | StalledScheduleView
    | WaitReason
    | ClusterView
    | StatsView
)


def to_json_value(value: object, depth: int = _MAX_DEPTH) -> Any:
    """Convert a value to JSON-compatible types. Anything that JSON cannot represent becomes its `repr`.

    Args:
        depth: The number of nested levels to convert. Deeper containers become "...".
    """
    if value is None or isinstance(value, bool | int | str):
        is_long = isinstance(value, int) and value.bit_length() > _INT_MAX_BITS
        return safe_repr(value) if is_long else value
    if isinstance(value, float):
        return value if math.isfinite(value) else repr(value)
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, View):
        return _fields_to_dict(value)
    if isinstance(value, Mapping | list | tuple):
        if not depth:
            return "..."
        if isinstance(value, Mapping):
            items = cast("Mapping[object, object]", value).items()
            return {
                key if isinstance(key, str) else safe_repr(key): to_json_value(item, depth - 1) for key, item in items
            }
        return [to_json_value(item, depth - 1) for item in cast("list[object] | tuple[object, ...]", value)]
    return safe_repr(value)


def attributes_of(view: Any) -> dict[str, Any]:
    """Return the values that the JSON form of a dataclass has."""
    values = {field.name: getattr(view, field.name) for field in fields(view)}
    return values | {"stage": view.stage} if isinstance(view, JobView) else values


def _fields_to_dict(view: View) -> dict[str, Any]:
    return {name: to_json_value(value) for name, value in attributes_of(view).items()}


def _schedule_arguments(params: dict[str, Any]) -> dict[str, Any]:
    """Return the dict inside a decoded dynamic schedule that holds the arguments of its jobs."""
    match params:
        case {"order": {"params": dict()}}:
            return cast("dict[str, Any]", params["order"]["params"])
        case {"ended": {"params": dict()}}:
            return cast("dict[str, Any]", params["ended"]["params"])
        case _:
            return {}


def to_datetime(at_ms: int) -> datetime | None:
    return _EPOCH + timedelta(milliseconds=at_ms) if at_ms else None


def _to_zoned_datetime(at_ms: int, zone: str) -> datetime:
    try:
        return in_zone(at_ms, zone)
    except TaskInvalid:  # This process may know fewer time zones than the members do.
        return in_zone(at_ms, "UTC")
