"""The retry of a failed job from one of its durable steps."""

from zhero._model.codec.step_record import calls_in, without_calls
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ActionResult, FindJob, RetryFailedJob
from zhero._model.schema.values import JobState
from zhero._runtime.channel import Channel
from zhero._system.errors import ParamsInvalid

from . import jobs


async def retry_from_step(channel: Channel, job_id: str, number: object) -> bool:
    """Retry a failed job without its saved calls from the one with this number; see `Hub.retry`."""
    if type(number) is not int or number < 1:
        raise ParamsInvalid(f"from_step={number!r}: expected the number of a step, from 1, as `zhero job ID` shows it")

    async def retry(job: JobId) -> bool:
        info = (await jobs.look_up(channel, FindJob(job, with_steps=True))).jobs[0]
        if info.state is not JobState.DEAD:
            return False
        calls = calls_in(info.checkpoint)
        if number > len(calls):
            has = f"its last saved step has the number {len(calls)}" if calls else "it has no durable steps"
            raise ParamsInvalid(f"job {job_id} cannot be retried from step {number}, because {has}")
        call = RetryFailedJob(info.job, without_calls(info.checkpoint, calls[number - 1 :]), info.attempt)
        return (await channel.request(call, ActionResult)).done

    return await jobs.explaining_absence(channel, job_id, jobs.with_job_id(channel, job_id, retry))
