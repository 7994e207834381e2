"""The number of jobs in each stage, for the dashboard and the command line."""

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from ..channel import Channel
from ..core.schema.requests import JobList, ListJobs
from ..core.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from ..views.models import ClusterView
from ..views.stages import JobStage

LISTED_MAX_COUNT = 1_000
"""The number of jobs up to which one listing is cheaper than one count for each task."""


async def count_jobs(channel: Channel, call: ListJobs) -> int:
    """Return the number of jobs that a listing would have."""
    return (await channel.request(replace(call, limit=1, is_brief=True), JobList)).total


async def count_by_task(channel: Channel, stage: str, tasks: Iterable[str]) -> Counter[str]:
    """Return how many jobs of each of `tasks` are in a stage."""
    listed = await channel.request(ListJobs(stage=stage, limit=LISTED_MAX_COUNT, is_brief=True), JobList)
    if listed.total <= LISTED_MAX_COUNT:
        return Counter(info.task for info in listed.jobs)
    return Counter({task: await count_jobs(channel, ListJobs(task, stage=stage)) for task in tasks})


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
