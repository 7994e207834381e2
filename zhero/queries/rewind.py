"""The retry of a failed job from one of its durable steps."""

from __future__ import annotations

from ..channel import Channel
from ..codec.rewind import calls_in, without_calls
from ..core.rules.releases import is_previous_release
from ..core.schema.ids import JobId
from ..core.schema.members import MemberState
from ..core.schema.requests import ActionResult, ClusterStatus, FindJob, GetStatus, RetryFailedJob
from ..core.schema.values import JobState
from ..errors import NotAccepted, ParamsInvalid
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
        await _require_upgraded(channel)
        call = RetryFailedJob(info.job, without_calls(info.checkpoint, calls[number - 1 :]), info.attempt)
        return (await channel.request(call, ActionResult)).done

    return await jobs.explaining_absence(channel, job_id, jobs.with_job_id(channel, job_id, retry))


async def _require_upgraded(channel: Channel) -> None:
    """Raise `NotAccepted` if a member would ignore the new record, and continue the job with all its saved steps."""
    status = await channel.request(GetStatus(), ClusterStatus)
    members = [item.member for item in status.members if item.state not in (MemberState.DEAD, MemberState.LEFT)]
    if old := [member.name for member in members if is_previous_release(member.version)]:
        raise NotAccepted(f"a retry from a step needs zhero 0.5.0 on every member: upgrade {', '.join(old)} first")
