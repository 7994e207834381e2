"""The number of jobs in each stage, for the dashboard and the command line."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from zhero._model.schema.requests import JobList, ListJobs
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import JobInfo
from zhero._model.views.models import ClusterView
from zhero._model.views.stages import JobStage
from zhero._runtime.channel import Channel

LISTED_MAX_COUNT = 1_000
"""The number of jobs up to which one listing is cheaper than one count for each task."""
BLOCKED = ListJobs(queue="delayed", stage="waiting")
"""The listing of the waiting jobs that are not ready: held jobs, and workflow steps that wait for other steps."""
ASSIGNED = ListJobs(queue="local", stage="waiting")
"""The listing of the waiting jobs that a worker already has, such as the items of an open batch."""


async def count_jobs(channel: Channel, call: ListJobs) -> int:
    """Return the number of jobs that a listing would have."""
    return (await channel.request(replace(call, limit=1, is_brief=True), JobList)).total


async def count_by_task(channel: Channel, call: ListJobs, tasks: Iterable[str]) -> Counter[str]:
    """Return how many jobs of each of `tasks` a listing would have."""
    return await _count_by(channel, call, lambda info: info.task, {task: replace(call, task=task) for task in tasks})


async def count_by_queue(channel: Channel, call: ListJobs, queues: Iterable[str]) -> Counter[str]:
    """Return how many jobs in each of the named `queues` a listing would have."""
    parts = {queue: replace(call, queue_name=queue) for queue in queues}
    return await _count_by(channel, call, lambda info: info.queue, parts)


async def _count_by(
    channel: Channel, call: ListJobs, name_of: Callable[[JobInfo], str], parts: Mapping[str, ListJobs]
) -> Counter[str]:
    listed = await channel.request(replace(call, limit=LISTED_MAX_COUNT, is_brief=True), JobList)
    if listed.total <= LISTED_MAX_COUNT:
        return Counter(map(name_of, listed.jobs))
    return Counter({name: await count_jobs(channel, part) for name, part in parts.items()})


async def count_by_stage(channel: Channel, status: ClusterView) -> dict[JobStage, int]:
    """Return the number of unfinished and failed jobs in each stage.

    A workflow counts only with its steps, except those that its failure has cancelled. The next run of a
    periodic task counts as scheduled. That of a dynamic schedule does not, because it is no job until it is due.
    """
    # The status counts the jobs by built-in queue, and the delayed queue has jobs of several stages. The members need
    # not scan the jobs that have never started, which can be millions, because those are counted by subtraction.
    queues, parts = status.queues, [0] * 6
    if queues["delayed"]:
        stages = ("retrying", "suspended", "cancelled", "waiting")
        calls = [ListJobs(queue="delayed", stage=stage) for stage in stages]
        calls.append(replace(calls[-1], task=WORKFLOW_TASK))
        calls.append(ListJobs(SCHEDULE_TASK, queue="delayed"))
        parts = await asyncio.gather(*[count_jobs(channel, call) for call in calls])
    retrying, suspended, _, blocked, *_ = parts
    return {
        "running": queues["processing"],
        "waiting": max(0, queues["global"] + queues["local"] + blocked - status.held),
        "scheduled": max(0, queues["delayed"] - sum(parts)),
        "retrying": retrying,
        "suspended": suspended,
        "held": status.held,
        "failed": status.dead,
    }
