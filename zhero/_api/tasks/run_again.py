"""Enqueueing a finished job again, from what the history has stored about it."""

from functools import partial
from typing import Any

from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._runtime.channel import channel_of
from zhero._runtime.history.queries import why_not_again
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import JobNotFound, ParamsInvalid

from ..queries import jobs
from .enqueue import prepare
from .job import Job
from .job_context import StoredContext
from .job_options import JobKeywords
from .template import HubBase, template_for
from .transactions import submit_or_defer


async def run_again(hub: HubBase, job_id: str, options: JobKeywords) -> Job[Any]:
    """Enqueue a new job like the finished job `job_id`; see `Hub.run_again`."""
    channel = channel_of(hub)
    try:
        view, found = await jobs.find_finished(channel, job_id, JobNotFound(f"job {job_id!r} is not in the history"))
    except JobNotFound:
        queued = await jobs.with_job_id(channel, job_id, partial(jobs.queued_view, channel))
        if queued.name == MESSAGE_TASK:
            raise ParamsInvalid(f"job {job_id} is an unread message and runs no task: `retry` sends it again") from None
        if queued.state == "dead":
            raise
        raise ParamsInvalid(f"job {job_id} has not finished, so it cannot run again yet") from None
    if not view.can_run_again:
        raise ParamsInvalid(f"job {job_id} cannot run again: {why_not_again(view)}")
    template, headers = template_for(view.name, hub), found.headers()
    original: dict[str, object] = {
        "queue": found.own_queue(),
        "extra": bool(view.number),
        "headers": dict(headers or ()),
    }
    original["tags"] = view.tags
    prepared = prepare(hub, template.with_options(original).with_options(options), [view.params])
    if headers is None and options.get("headers") is None:
        raise ParamsInvalid(
            f"job {job_id} cannot run again: the history does not have its headers; call `run_again` with `headers`, "
            "or `headers={}` for none"
        )
    prepared.stored = StoredContext(prepared.template.options, is_complete=True)
    (job,) = await submit_or_defer(hub, prepared)
    if job.existed:
        LOG.warning("! no new job created id=%r: the call was merged into its duplicate %s", job_id, job.id)
    return job
