"""Add the state of the outboxes to the cluster's status.

The caller may have no access to the database, so it reads the last result of each outbox's periodic task instead.
"""

import asyncio
from dataclasses import fields, replace

from zhero._model.codec.values import decode_dict
from zhero._model.schema.ids import occurrence_id
from zhero._model.schema.requests import AwaitResult, ClusterStatus, JobResult, ScheduleInfo
from zhero._model.schema.values import Outcome, Status
from zhero._model.views.models import ClusterView, to_cluster_view
from zhero._model.views.outboxes import STUCK_AFTER_MS, TASK_PREFIX, OutboxView
from zhero._runtime.channel import Channel
from zhero._system.errors import NotReached

RESULT_TIMEOUT_S = 1.0


async def complete_status(channel: Channel, status: ClusterStatus) -> ClusterView:
    """Return the public view of `status`, with its outboxes."""
    schedules = [schedule for schedule in status.schedules if schedule.task.startswith(TASK_PREFIX)]
    outboxes = [await _last_check(channel, schedule, status) for schedule in schedules]
    outboxes += [
        _unchecked(
            task,
            f"no member has the task {task}: import the module that creates the outbox in the process of a member, or "
            "restart the members if the outbox is new",
        )
        for task, lacking_ms in status.lacking_ms.items()
        if task.startswith(TASK_PREFIX) and lacking_ms >= STUCK_AFTER_MS  # A deploy may be about to add the task.
    ]
    return replace(to_cluster_view(status), outboxes=tuple(outboxes))


async def _last_check(channel: Channel, schedule: ScheduleInfo, status: ClusterStatus) -> OutboxView:
    task = schedule.task
    overdue = _unchecked(
        task,
        f"the task {task} has not finished a run for a minute: it has no free slot or waits for the database "
        f"(`zhero jobs --name {task}`)",
    )
    run = next((run for run in status.unfinished_runs if run.task == task), None)
    if run is not None and run.for_ms >= STUCK_AFTER_MS:
        return overdue
    number = schedule.number - (schedule.due_in_ms is None)  # Without a due time, the latest run may be unfinished.
    future = asyncio.wrap_future(channel.ask_soon(AwaitResult(occurrence_id(task, number))))
    try:
        answer = await asyncio.wait_for(future, RESULT_TIMEOUT_S)
    except TimeoutError, NotReached:
        return _unchecked(task)
    if isinstance(answer, JobResult):
        return _from_outcome(task, answer.outcome)
    is_paused = schedule.stopped or any(pause.task == task for pause in status.pauses)
    if run is not None or schedule.due_in_ms or is_paused or status.uptime_ms < STUCK_AFTER_MS:
        return _unchecked(task)
    return overdue  # The owner starts no run.


def _from_outcome(task: str, outcome: Outcome) -> OutboxView:
    view = _unchecked(task)
    if outcome.status is Status.SUCCEEDED:
        result = decode_dict(outcome.result) or {}
        return replace(view, **{field.name: result[field.name] for field in fields(view) if field.name in result})
    if outcome.status in (Status.FAILED, Status.TIMED_OUT) and (failure := outcome.failure) is not None:
        error = f"its task has failed with {failure.kind}: {failure.message}; `zhero failed` has the details"
        return replace(view, error=error)
    return view  # The run was cancelled or died with its node, and the next one follows.


def _unchecked(task: str, error: str = "") -> OutboxView:
    return OutboxView(task.removeprefix(TASK_PREFIX), error=error)
