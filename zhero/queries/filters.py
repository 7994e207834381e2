"""Checks of the task name in a filter, so that a misspelled name does not look like an empty result."""

from __future__ import annotations

from ..channel import Channel
from ..core.schema.requests import ActionResult, ClusterStatus, GetStatus, PauseJobs, StartTask, StopTask
from ..diagnostics.logger import LOG
from ..diagnostics.spelling import closest_match
from ..errors import TaskNotFound


async def warn_if_unknown(channel: Channel, task: str) -> None:
    """Warn if no member has the task. This is no error, because jobs can outlive their task."""
    known = await _task_names(channel)
    if known and task not in known:
        LOG.warning("! nothing matches task=%r: no member has this task%s", task, _suggestion(task, known))


async def change_task(channel: Channel, call: PauseJobs | StartTask | StopTask) -> ActionResult:
    """Send a call about a task. If no member has the task, raise `TaskNotFound` with a similar name."""
    try:
        return await channel.request(call, ActionResult)
    except TaskNotFound as error:
        raise TaskNotFound(f"{error}{_suggestion(call.task, await _task_names(channel))}") from None


async def _task_names(channel: Channel) -> list[str]:
    status = await channel.ask(GetStatus())
    members = status.members if isinstance(status, ClusterStatus) else []
    return sorted({task for member in members for task in member.tasks})


def _suggestion(task: str, known: list[str]) -> str:
    similar = closest_match(task, known)
    return f"; did you mean {similar!r}?" if similar else ""
