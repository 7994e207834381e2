"""The output that a job has at the moment, for displays that poll."""

from zhero._model.codec.output import first_cursor, unpack_stored
from zhero._model.codec.output_polls import Want
from zhero._model.codec.recorded_output import stored_output
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import OUTPUT_MAX_COUNT
from zhero._model.schema.requests import AwaitResult, FindJob, JobResult
from zhero._model.schema.values import JobInfo, JobState
from zhero._runtime.channel import Channel
from zhero._system.errors import NO_MEMBER_HAS_JOB, JobNotFound

from ..queries.jobs import look_up, with_job_id
from .polling import find_news


async def current_parts(channel: Channel, job_id: str) -> list[bytes]:
    """Return the encoded parts of a job. There are none if the job is unknown, or its result has expired."""
    try:
        return await with_job_id(channel, job_id, lambda job: _parts_of(channel, job))
    except NO_MEMBER_HAS_JOB:
        return []


async def _parts_of(channel: Channel, job: JobId) -> list[bytes]:
    try:
        info = (await look_up(channel, FindJob(job, with_steps=True, with_output=True))).jobs[0]
    except NO_MEMBER_HAS_JOB:
        info = None
    if info is not None and info.state is not JobState.COMPLETED:
        return await _unfinished_parts(channel, info)
    answer = await channel.ask(AwaitResult(job, if_finished=True))
    if not isinstance(answer, JobResult):
        raise JobNotFound("the job has no result")  # `with_job_id` then tries the text as a custom id.
    return unpack_stored(answer.output).parts if answer.output else []


async def _unfinished_parts(channel: Channel, info: JobInfo) -> list[bytes]:
    generation = continuation_of(info.carried).generation
    parts: list[bytes] = []
    cursor = first_cursor(generation)
    while info.state in (JobState.ASSIGNED, JobState.RUNNING) and len(parts) <= OUTPUT_MAX_COUNT:
        news = await find_news(channel, Want(info.job, generation, *cursor), info.node)
        if news is None or news.is_reset:
            break
        parts += (batch := news.batch()).parts
        if not batch.has_more:
            return parts
        for part in batch.parts:
            cursor = cursor.after(part)
    return stored_output(info).parts
