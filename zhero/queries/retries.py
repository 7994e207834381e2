"""What an operator must know about a retry: why it has had no effect, or that an earlier run has not ended."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from contextlib import suppress
from typing import Protocol

from ..channel import Channel
from ..core.schema.stored_as_jobs import WORKFLOW_TASK
from ..errors import JobNotFound, ZheroError
from ..views.job_notes import describe_overlap
from ..views.models import JobView
from .broadcasts import is_broadcast
from .jobs import overdue_threads
from .workflows import WorkflowView


class JobLookups(Protocol):
    """The methods of `Hub` that look up a job."""

    async def job(self, job_id: str, /) -> JobView: ...
    async def queued_job(self, job_id: str, /) -> JobView: ...
    async def workflow(self, job_id: str, /) -> WorkflowView: ...


async def why_not_retried(hub: JobLookups, job_id: str) -> str:
    """Return the words after "because" for a job on which `Hub.retry` has had no effect."""
    try:
        view = await hub.queued_job(job_id)
    except JobNotFound:
        view = await hub.job(job_id)
        if is_broadcast(view) and view.stage == "failed":
            return f"it is a broadcast: retry its members' jobs, which `zhero job {shlex.quote(job_id)}` lists"
        return f"it has finished ({view.stage}) and is not in the list of failed jobs; `zhero run-again` repeats it"
    if view.state != "dead":
        return f"it is not in the list of failed jobs: it is {view.stage}"
    if view.name != WORKFLOW_TASK:
        command = f"zhero jobs --name {shlex.quote(view.name)}"
        return f"a duplicate of it takes its place; `{command}` lists the unfinished jobs"
    return await retry_obstacle(hub, view) or "it has changed meanwhile, or a duplicate takes its place: try again"


async def retry_obstacle(hub: JobLookups, job: JobView) -> str | None:
    """Return `WorkflowView.retry_obstacle` if the job is a failed workflow."""
    return (await hub.workflow(job.id)).retry_obstacle if job.name == WORKFLOW_TASK and job.state == "dead" else None


async def overlap_note(channel: Channel, job_ids: Collection[str]) -> str | None:
    """Return a warning if a thread is still running for a timed-out attempt of one of the jobs."""
    with suppress(ZheroError):  # The jobs are retried, whatever happens to this query.
        threads = await overdue_threads(channel)
        return describe_overlap([name for job, name in threads.items() if name in job_ids or f"{job:032x}" in job_ids])
    return None
