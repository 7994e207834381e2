"""What an operator must know about a retry: why it has had no effect, or that an earlier run has not ended."""

import shlex
from typing import Protocol

from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.views.models import JobView
from zhero._system.errors import NO_MEMBER_HAS_JOB

from .broadcasts import is_broadcast
from .workflows import WorkflowView


class JobLookups(Protocol):
    """The methods of `Hub` that look up a job."""

    async def job(self, job_id: str, /) -> JobView: ...
    async def _queued_job(self, job_id: str, /) -> JobView: ...
    async def workflow(self, job_id: str, /) -> WorkflowView: ...


async def why_not_retried(hub: JobLookups, job_id: str) -> str:
    """Return the words after "because" for a job on which `Hub.retry` has had no effect."""
    try:
        view = await hub._queued_job(job_id)  # pyright: ignore[reportPrivateUsage]
    except NO_MEMBER_HAS_JOB:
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
