"""The public view of the reason why a job is waiting."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Literal

from zhero._system.lazy_dataclass import dataclass

from ..rules.search import is_suspension
from ..schema.ids import NO_JOB, format_job_id
from ..schema.limits import DURATION_MAX_MS
from ..schema.stored_as_jobs import WORKFLOW_TASK
from ..schema.values import (
    CHILD_WAIT_PREFIX,
    JOB_WAITING,
    NODE_DIED,
    SNOOZE_KINDS,
    Failure,
    JobInfo,
    JobState,
    Status,
)
from ..schema.waits import Blocker, Wait
from .limits import describe_limit, format_rate

WaitKind = Literal[
    "due",
    "retry",
    "paused",
    "limit",
    "earlier_job",
    "step",
    "no_node",
    "no_slot",
    "held",
    "not_ready",
    "starting",
    "unknown",
    "sleep",
    "message",
    "child",
]

ENDLESS_MS = DURATION_MAX_MS - 24 * 3_600_000
"""The length from which a suspension has no end. A wait without a timeout is stored as the longest possible delay."""

OBSTACLE_PREFIX = " (not suspended, because "
"""The start of the remark that ends the reason of a job that waits in memory."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNKNOWN: tuple[WaitKind, str] = ("unknown", "its node runs another release of zhero, which does not report the reason")
_REASON_BY_CAUSE: dict[str, tuple[WaitKind, str]] = {
    "due": ("due", "it is not due yet"),
    "postponed": ("due", "its last run has postponed it"),
    "interrupted": ("due", "a node that was stopping has returned it"),
    "deaths": ("due", "several nodes have died while running it, so it waits for `crash_delay`"),
    "retry": ("retry", "attempt {attempt} has failed, and the retry is not due yet"),
    "paused": ("paused", "the task {task} is paused"),
    "queue_paused": ("paused", "the queue {queue} is paused"),
    "filter_paused": ("paused", "it matches the filter of a pause: see `zhero status`"),
    "concurrency": ("limit", "{limit} is reached: {running} at once{keys}"),
    "rate": ("limit", "{limit} is reached: {rate}{keys}"),
    "limit_paused": ("limit", "a job has paused {limit} with TooMany"),
    "in_order": ("earlier_job", "{limit} runs jobs in order, and an earlier job has not finished"),
    "older_jobs": ("earlier_job", "it runs in order, and a stopped node may have earlier jobs: see `zhero status`"),
    "duplicate": ("earlier_job", "an earlier job with the same unique key has not finished"),
    "superseded": ("earlier_job", "a newer job with the same unique key replaces it"),
    "step": ("step", "it waits for {steps} in its workflow"),
    "failed_workflow": ("step", "its workflow has failed: retry its failed steps, or discard it if it has none"),
    "no_task": ("no_node", "no node has the task {task}"),
    "no_workers": ("no_node", "no node that has the task {task} runs jobs"),
    "no_version": ("no_node", "no node runs the version of the task {task} that the job needs"),
    "no_queue": ("no_node", "no node that has the task {task} serves the queue {queue}"),
    "no_slot": ("no_slot", "no node that can run it has a free slot"),
    "waits_in_memory": (
        "no_slot",
        "too many jobs wait in memory on each node that can run it, including jobs of the task {task}",
    ),
    "unresponsive": ("no_node", "the nodes that can run it do not respond: see `zhero status`"),
    "busy_or_unresponsive": (
        "no_slot",
        "a node that can run it does not respond, and the others have no free slot: see `zhero status`",
    ),
    "doubtful": (
        "held",
        "it may already have run on an unreachable node: start that node, or else retry or discard it",
    ),
    "crashed": ("held", "its node died while it ran, so it waits for a node on which it can run safely"),
    "moving": ("starting", "it is moving to the owner, which applies its limits"),
    "takeover": ("starting", "the node that stored it has died, and another node is taking it over"),
    "batch": ("starting", "a node collects it for a batch, which starts when it is full or its `wait` has passed"),
    "assigned": ("starting", "it is assigned to a node, which has not reported its start yet"),
    **{item.name.lower(): ("not_ready", f"its node starts no jobs, because {item.value}") for item in Blocker},
}


@dataclass(frozen=True, slots=True)
class WaitReason:
    """The reason why a job has not started.

    If several reasons apply, a pause or a missing node comes first.

    Attributes:
        kind: The kind of reason: "due", "retry", "no_slot", "no_node", "paused", "limit", "earlier_job", "step",
            "held", "not_ready" (its node may not start jobs yet), "starting" (on its way to a worker or another node)
            or "unknown" (reported by another release). A job that is suspended or waits in memory has "sleep",
            "message" or "child".
        text: The reason in words, without `until` and `job`.
        until: The time at which the reason ends, if that is known. Another reason may then apply. For "message", it is
            the deadline, or None if there is none. For a rate limit, it is an estimate that counts up to 10,000 jobs
            ahead.
        limit: The name of the limit that blocks the job.
        job: The id of the earlier job or the workflow step that the job waits for.
    """

    kind: WaitKind
    text: str
    until: datetime | None = None
    limit: str | None = None
    job: str | None = None

    def __str__(self) -> str:
        return self.text


def due_at_ms(info: JobInfo) -> int:
    """Return the due time of a job, or 0 if it has none or waits for a message without a timeout."""
    is_suspended = info.outcome is not None and is_suspension(info.outcome.failure)
    return 0 if is_suspended and info.run_at_ms - info.enqueued_at_ms >= ENDLESS_MS else info.run_at_ms


def kind_of_wait(text: str, is_for_message: bool) -> WaitKind:
    """Return the kind of reason of a job that is suspended or waits in memory."""
    if not is_for_message:
        return "sleep"
    return "child" if text.startswith(CHILD_WAIT_PREFIX) else "message"


def reason_of(info: JobInfo, failure: Failure | None) -> WaitReason | None:
    """Return why a job is waiting, or None if it is running or has finished. `failure` is its redacted last error."""
    if info.state is JobState.DELAYED and failure is not None and is_suspension(failure):
        until = _EPOCH + timedelta(milliseconds=until_ms) if (until_ms := due_at_ms(info)) else None
        return WaitReason(
            kind_of_wait(failure.message, failure.kind == JOB_WAITING), failure.message or "suspended", until
        )
    wait = _wait_of(info)
    if wait is None:
        return None
    reason = _describe(wait, info.task, info.queue, info.attempt, info.waits_for)
    if wait.cause == "postponed" and failure is not None and failure.message:
        return replace(reason, text=f"{reason.text}: {failure.message.splitlines()[0]}")
    return reason


# The jobs of a long listing share a few reasons, so the garbage collector has half as many objects to scan.
@lru_cache(maxsize=256)
def _describe(wait: Wait, task: str, queue: str, attempt: int, waits_for: tuple[str, ...]) -> WaitReason:
    kind, template = _REASON_BY_CAUSE.get(wait.cause, _UNKNOWN)
    limit = wait.limit
    values: dict[str, object] = {"task": task, "queue": queue, "attempt": attempt}
    values["steps"] = ", ".join(waits_for) or "other steps"
    if limit is not None:
        keys = f" for each {limit.by}" if limit.by else f" per {limit.per}" if limit.per else ""
        values |= {"limit": describe_limit(limit.name), "running": limit.running, "keys": keys}
        values["rate"] = format_rate(limit)
    elif "{limit}" in template:
        kind, template = _UNKNOWN
    return WaitReason(
        kind,
        template.format_map(values),
        _EPOCH + timedelta(milliseconds=wait.until_ms) if wait.until_ms else None,
        None if limit is None else limit.name,
        None if wait.job == NO_JOB else format_job_id(wait.job),
    )


def _cause_of_delay(info: JobInfo) -> str:
    outcome = info.outcome
    kind = None if outcome is None or outcome.failure is None else outcome.failure.kind
    if kind == NODE_DIED:
        return "deaths"
    if kind in SNOOZE_KINDS:
        return "postponed"
    if outcome is not None and kind is None and outcome.status in (Status.CANCELLED, Status.SKIPPED):
        return "interrupted"
    return "retry" if info.tries else "due"


def _wait_of(info: JobInfo) -> Wait | None:
    status = None if info.outcome is None else info.outcome.status
    match info.state:
        case JobState.READY:
            return info.wait or Wait("")
        case JobState.DELAYED:
            return Wait(_cause_of_delay(info), until_ms=info.run_at_ms)
        case JobState.WAITING if info.task != WORKFLOW_TASK:  # A workflow as a whole is in progress, not waiting.
            wait = info.wait or Wait("step")
            return Wait("failed_workflow", job=wait.job) if status is Status.CANCELLED else wait
        case JobState.HELD:
            return Wait("doubtful")
        case JobState.ASSIGNED:
            return info.wait or Wait("assigned")
        case _:
            return None
