"""`enqueue_soon` for a periodic task, which the cluster refuses unless the task's schedule is stopped."""

from __future__ import annotations

from typing import Any

from ..core.schema.requests import Refusal, Refused
from ..errors import NotRunning
from ..views.refusals import error_from_refusal
from .job import Channel, Job, JobOptions, enqueue_encoded, require_no_event_loop


def enqueue_periodic_soon(channel: Channel, task: str, data: bytes, job_options: JobOptions) -> Job[Any]:
    """Restart the stopped schedule of a periodic task, as `enqueue` does.

    Only the owner knows whether the schedule is stopped, so this function waits for the reply. An event loop cannot
    wait, and assumes that the schedule is active.

    Raises:
        AlreadyQueued: The schedule is active, or an event loop is running in this thread.
    """
    try:
        require_no_event_loop("enqueue_soon()", "")
    except NotRunning:
        error = error_from_refusal(Refused(Refusal.ALREADY_QUEUED, task))
        error.add_note("To restart a stopped schedule from async code, use `await node.start_task(name)`.")
        raise error from None
    with channel.waiting_sync():
        return channel.run_sync(enqueue_encoded(channel, task, data, job_options))
