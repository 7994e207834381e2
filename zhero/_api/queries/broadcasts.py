"""The jobs of a broadcast, one for each member, combined from the cluster and from the history."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from zhero._model.schema.ids import format_job_id, keyed_id, parse_job_id
from zhero._model.views.models import JobView, JobViews
from zhero._runtime.channel import Channel
from zhero._system.errors import JobNotFound, NotReached

from .jobs import latest_with_id
from .search import FindJob, ReadHistory

LISTED_MAX_COUNT = 500
"""The number of a task's jobs that are read from the cluster, and from the history."""


def is_broadcast(job: JobView) -> bool:
    """Return whether a job is a broadcast as a whole, and not its job on one member."""
    return job.scope == "all" and job.parent is None


def describe_retries(broadcast: JobView, members: JobViews) -> str | None:
    """Explain why a broadcast has failed although none of its members' jobs has."""
    is_retried = any(job.attempt > 1 for job in members.values())
    if broadcast.stage != "failed" or not is_retried or any(job.stage == "failed" for job in members.values()):
        return None
    return "the failed jobs of the members were retried later, which does not change the outcome of the broadcast"


async def member_jobs(
    channel: Channel,
    broadcast: JobView,
    list_jobs: Callable[..., Awaitable[JobViews]],
    history: ReadHistory,
    find: FindJob,
) -> JobViews:
    """Return each member's job in its current state, ordered by name. A member without the task has no job."""
    is_custom = parse_job_id(broadcast.id) is None
    keyed = format_job_id(
        await latest_with_id(channel, broadcast) if is_custom else keyed_id(broadcast.name, broadcast.id)
    )
    # The history cannot resolve the custom id of a broadcast that is still running.
    parent = keyed if is_custom else broadcast.id
    # The cluster is asked first, so that a job that leaves it meanwhile is found in the history.
    unfinished = await list_jobs(broadcast.name, limit=LISTED_MAX_COUNT)
    # An earlier broadcast can have had the same custom id.
    finished = await history(broadcast.name, parent=parent, since=broadcast.enqueued_at, limit=LISTED_MAX_COUNT)
    jobs: dict[str, JobView] = {}
    for job in (*unfinished.values(), *finished):  # The newest record of a job comes first.
        if job.parent in (broadcast.id, keyed) and job.id not in jobs:
            jobs[job.id] = job
            # A retried job no longer names its broadcast, and only the attempts name the member.
            if job.stage == "failed" or (job.node is None and job.attempt):
                with suppress(JobNotFound, NotReached):
                    if (current := await find(job.id)).name:
                        jobs[job.id] = replace(current, node=current.node or job.node, attempts=(), steps=())
    ordered = sorted(jobs.values(), key=lambda job: job.node or "")
    return JobViews(ordered, sorted({*unfinished.silent, *finished.silent}))
