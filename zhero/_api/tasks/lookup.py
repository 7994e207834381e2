"""Turning the id of a job into a handle with the result type of the job's task."""

from typing import Any

from zhero._model.schema.ids import JobId, keyed_id, parse_job_id
from zhero._model.schema.requests import FindJob
from zhero._runtime.channel import Channel
from zhero._runtime.executor.failures import escape_surrogates
from zhero._system.errors import JobNotFound, JobOutOfReach, ParamsInvalid

from .definition import TaskDefinition
from .job import Job


async def find_job(channel: Channel, definition: TaskDefinition, job_id: object) -> Job[Any]:
    """Return a handle to the task's job with this generated or custom id. `Task.get_job` lists the errors."""
    from ..queries import jobs  # A module that only defines tasks does not load the queries.

    task = definition.name
    if not isinstance(job_id, str):
        raise ParamsInvalid(f"task {task}: a job id must be a string, such as `job.id`, not {type(job_id).__name__}")
    problem = "the id is wrong, or the job has finished and is no longer stored"
    doubt: JobOutOfReach | None = None
    for job, key in _candidates(definition.names, job_id):
        try:
            # Without a history, only the outcome of a finished job is stored, and not the name of its task.
            name = await _task_of(channel, job, job_id) or task
            if name in definition.names:
                return Job(channel, task, job, key, definition.result_loader())
            problem = f"that job belongs to the task {name}"
        except JobNotFound:
            continue
        except JobOutOfReach as error:
            doubt = doubt or error
    if doubt is not None and parse_job_id(job_id) is None:  # The loss of an own shard affects no custom id.
        doubt = None
        await jobs.require_within_reach(channel, job_id)
    raise doubt or JobNotFound(f"task {task} has no job {job_id[:200]!r}: {problem}")


def _candidates(tasks: tuple[str, ...], job_id: str) -> list[tuple[JobId, str]]:
    """Return each internal id that the text can mean, with its custom id. A custom id can look like a generated id."""
    generated = parse_job_id(job_id)
    is_key = job_id and escape_surrogates(job_id) == job_id
    return [*([(generated, "")] if generated else []), *[(keyed_id(task, job_id), job_id) for task in tasks if is_key]]


async def _task_of(channel: Channel, job: JobId, job_id: str) -> str:
    from zhero._model.views.models import JobView

    from ..queries import jobs

    found = await jobs.find(channel, FindJob(job))  # This is cheaper than a view, which also reads the history.
    return found[0].task if found else (await jobs.view_of(channel, job, JobView(job_id, ""))).name
