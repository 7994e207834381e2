"""Add the state of the outboxes to the cluster's status.

The caller may have no access to the database, so it reads the last result of each outbox's periodic task instead.
"""

from __future__ import annotations

import asyncio
from dataclasses import fields, replace

from ..channel import Channel
from ..codec.values import decode_dict
from ..concurrency.blocking import running_loop
from ..core.schema.ids import occurrence_id
from ..core.schema.requests import AwaitResult, ClusterStatus, JobResult, ScheduleInfo
from ..core.schema.values import Status
from ..errors import NotReached
from ..views.models import ClusterView, to_cluster_view
from ..views.outboxes import STUCK_AFTER_MS, TASK_PREFIX, OutboxView

RESULT_TIMEOUT_S = 1.0


async def complete_status(channel: Channel, status: ClusterStatus) -> ClusterView:
    """Return the public view of `status`, with its outboxes."""
    schedules = [schedule for schedule in status.schedules if schedule.task.startswith(TASK_PREFIX)]
    outboxes = [await _last_check(channel, schedule, status.uptime_ms) for schedule in schedules]
    return replace(to_cluster_view(status), outboxes=tuple(outboxes))


async def _last_check(channel: Channel, schedule: ScheduleInfo, uptime_ms: int) -> OutboxView:
    unknown = OutboxView(schedule.task.removeprefix(TASK_PREFIX))
    number = schedule.number - (schedule.due_in_ms is None)  # Without a due time, the latest run may be unfinished.
    future = channel.ask_soon(AwaitResult(occurrence_id(schedule.task, number)))
    try:
        if running_loop() is None:  # in `status_sync`
            answer = future.result(RESULT_TIMEOUT_S)
        else:
            answer = await asyncio.wait_for(asyncio.wrap_future(future), RESULT_TIMEOUT_S)
    except (TimeoutError, NotReached):
        future.cancel()
        return unknown
    if isinstance(answer, JobResult) and answer.outcome.status is Status.SUCCEEDED:
        result = decode_dict(answer.outcome.result) or {}
        return replace(unknown, **{field.name: result[field.name] for field in fields(unknown) if field.name in result})
    if isinstance(answer, JobResult) or uptime_ms < STUCK_AFTER_MS:
        return unknown
    causes = "it is paused or stopped, has no free slot, or waits for the database"
    error = f"the task {schedule.task} has not finished a run for a minute: {causes}"
    return replace(unknown, error=error)
