"""What the command line and the dashboard explain about one job, beyond its state."""

from typing import cast

from ..schema.stored_as_jobs import WORKFLOW_TASK
from .durable_steps import DurableStepView
from .models import JobView
from .redaction import HIDDEN

AWAITED_SHOWN_COUNT = 20
"""The number of awaited messages that a note names."""

NOT_IN_HISTORY = "not stored in the history"


def represents_others(job: JobView) -> bool:
    """Return whether a job is a workflow, a mapped step or a broadcast as a whole. Such a job has no attempts."""
    is_mapped = job.step is not None and bool(job.step.each) and not job.step.is_element
    return job.name == WORKFLOW_TASK or is_mapped or (job.scope == "all" and job.parent is None)


def describe_stopping(job: JobView) -> str | None:
    """Explain why a job that was cancelled or has timed out is still running, and what will happen to it."""
    if job.is_overdue:
        then = "it is cancelled" if job.is_cancel_requested else "the attempt has timed out"
        return f"its thread has outlasted the timeout and cannot be interrupted: unless the function returns, {then}"
    if job.is_cancel_requested:
        return "it was cancelled and will not start again, but a run in a thread goes on and may still succeed"
    return None


def describe_cleanup(job: JobView) -> str | None:
    """Explain a cleanup job, which nobody has enqueued."""
    return None if job.cleanup_of is None else f"it runs the cleanup of the cancelled job {job.cleanup_of}"


def return_value(result: object) -> object:
    """Return the value that a task's function returned, given the result of its job.

    For a Django task, the job's result is a dict, and the value is one of its items. For any other task, the result is
    the value itself.
    """
    match result:
        case {"task": str(), "asked": list(), "began": float(), "ended": float()}:
            return cast("dict[str, object]", result).get("value")
        case _:
            return result


def describe_missing_result(job: JobView) -> str | None:
    """Explain why the view of a job that has succeeded has no result."""
    if job.stage != "succeeded" or job.has_result:
        return None
    if job.scope == "all" and job.parent is None:
        return "each member's job has its own result"
    return NOT_IN_HISTORY


def describe_removal(job: JobView) -> str | None:
    """Explain why a failed job cannot be retried. `job` must come from `Hub.job`, which prefers the list's entry."""
    if job.stage != "failed" or job.state == "dead":
        return None
    if represents_others(job) and job.name != WORKFLOW_TASK:
        return None  # The failed jobs are those that it represents.
    if job.status == "lost":  # Of the lost jobs, the list keeps only at-most-once jobs.
        return "it is not in the list of failed jobs, so it cannot be retried"
    return "it was discarded (or dropped, or is on a missing node), so it is not among the failed jobs to retry"


def describe_delivery(job: JobView, name: str, key: str) -> str | None:
    """Explain why a message may have no effect on a job. `job` is the snapshot from before the message was sent."""
    label = f"{name}[{key}]" if key else name
    messages = [step for step in job.steps if step.kind == "message"]
    awaited = [step for step in messages if step.outcome in ("waiting", "abandoned")]
    notes = ["the job has failed, and gets the message only if you retry it"] if job.stage == "failed" else []
    if any(step.is_queued and step.name == name for step in messages):  # The job takes it when its turn comes.
        return "; ".join(notes) or None
    if awaited and not any(_may_be(step, name, key) for step in awaited):
        labels = [*dict.fromkeys(step.label for step in awaited)]
        more = f" and {len(labels) - AWAITED_SHOWN_COUNT} more" if len(labels) > AWAITED_SHOWN_COUNT else ""
        shown = ", ".join(labels[:AWAITED_SHOWN_COUNT]) + more
        notes.append(f"the job waits for {shown}, not for {label}; it gets this message if it asks for it later")
    elif not any(_may_be(step, name, key) for step in messages):
        notes.append(f"the job has not asked for {label} so far, so check the name, and whether it must be queued")
    elif not awaited:
        notes.append(f"the job no longer waits for {label}; it gets this message if it asks for it again")
    return "; ".join(notes) or None


def _may_be(step: DurableStepView, name: str, key: str) -> bool:
    return step.name == name and (step.key == key or (bool(key) and HIDDEN in step.key))
