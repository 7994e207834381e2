"""The words for the state of a job, which the manual, the dashboard, the command line and the log all use."""

from typing import Literal

from ..schema.stored_as_jobs import WORKFLOW_TASK

JobStage = Literal[
    "scheduled",
    "waiting",
    "running",
    "retrying",
    "suspended",
    "held",
    "succeeded",
    "failed",
    "cancelled",
    "expired",
    "skipped",
]
"""The type of `JobView.stage`."""

_STAGE_BY_STATE: dict[str, JobStage] = {
    **dict.fromkeys(("ready", "lent", "waiting", ""), "waiting"),
    **dict.fromkeys(("running", "spread"), "running"),
    **dict.fromkeys(("succeeded", "completed"), "succeeded"),
    "doubtful": "held",
    "cancelled": "cancelled",
    "expired": "expired",
    "skipped": "skipped",
}


def stage_of_view(task: str, state: str, status: str | None, attempt: int) -> JobStage:
    """Return the stage of a job, given the fields of its view, whose released values keep their spelling."""
    if state == "delayed":
        return "suspended" if status == "suspended" else "retrying" if attempt else "scheduled"
    if state == "waiting" and status == "cancelled":  # a step of a failed workflow
        return "cancelled"
    if state == "waiting" and task == WORKFLOW_TASK:
        return "running"
    return _STAGE_BY_STATE.get(state, "failed")  # The other states name the way in which the job has failed.
