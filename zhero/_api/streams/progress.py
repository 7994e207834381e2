"""The state of a job as JSON for an application's users. It omits arguments and errors, which can be confidential."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import asdict
from typing import Any, Protocol, cast

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import FindJob
from zhero._model.views.models import JobView
from zhero._model.views.outcomes import Outcomes
from zhero._runtime.channel import Channel, HasChannel, channel_of
from zhero._system.errors import NO_MEMBER_HAS_JOB, JobFailed, JobNotFound, NotReached, ResultExpired

from ..queries.changes import Changes
from ..queries.jobs import look_up_view, queued_view, with_job_id

STATES_WITHOUT_FAILURE = ("succeeded", "cancelled", "expired", "skipped")
FINAL_STATES = (*STATES_WITHOUT_FAILURE, "failed")
RESULT_TIMEOUT_S = 5.0
"""The timeout for fetching the result of a job that has already finished."""

State = dict[str, Any]


class ResultSource(HasChannel[Channel], Protocol):
    """A `Hub`."""

    async def result(self, job_id: str, timeout: float | None = None) -> Any: ...


async def find_state(hub: ResultSource, job_id: str) -> tuple[State, JobId | None]:
    """Return a job's state, and its internal id if it is still in the cluster's queues."""

    async def find(job: JobId) -> tuple[State, JobId]:
        return _state_of(job_id, await queued_view(channel_of(hub), job)), job

    with suppress(*NO_MEMBER_HAS_JOB):  # The job has finished, or has never existed.
        return await with_job_id(channel_of(hub), job_id, find)
    return {"id": job_id, "state": await _final_state(hub, job_id, RESULT_TIMEOUT_S)}, None


async def each_state(hub: ResultSource, state: State, job: JobId | None) -> AsyncGenerator[State]:
    """Yield the state that `find_state` has returned, and then each change, up to a final state."""
    if job is None or state["state"] in FINAL_STATES:
        yield state
        return
    job_id = state["id"]
    ended = asyncio.ensure_future(_final_state(hub, job_id, None))
    try:
        yield state
        async with aclosing(each_view(channel_of(hub), job, ended)) as views:
            async for view in views:
                if (latest := _state_of(job_id, view)) != state:
                    yield (state := latest)
        yield {"id": job_id, "state": await ended}
    finally:
        ended.cancel()
        await asyncio.gather(ended, return_exceptions=True)


def state_after(error: JobFailed) -> str:
    return error.status if error.status in STATES_WITHOUT_FAILURE else "failed"


def members_of(result: object) -> Outcomes[object] | None:
    """Return the outcome on each member if the result is that of a broadcast, or else None."""
    return cast("Outcomes[object]", result) if isinstance(result, Outcomes) else None


def _state_of(job_id: str, job: JobView) -> State:
    state: State = {"id": job_id, "state": job.stage, "attempt": job.attempt}
    if job.is_suspended and job.reason is not None:  # The text of the reason can contain a message's key.
        until = job.reason.until and job.reason.until.isoformat()
        state |= {"reason": job.reason.kind, "until": until}
    return state if job.progress is None else {**state, "progress": asdict(job.progress)}


async def _final_state(hub: ResultSource, job_id: str, timeout_s: float | None) -> str:
    try:
        result = await hub.result(job_id, timeout_s)
    except JobFailed as error:
        return state_after(error)
    except ResultExpired as error:
        if not error.status:
            raise
        return error.status
    if (members := members_of(result)) is None:
        return "succeeded"
    statuses = {member.status for member in members.values()}
    if not (ran := statuses - {"skipped", "expired"}):  # as in `broadcast_outcome`
        return "expired" if "expired" in statuses else "skipped"
    return ran.pop() if ran in ({"succeeded"}, {"cancelled"}) else "failed"


# --- states -----------------------------------------------------------------------------------------------------------

INTERVAL_S = 0.1
"""The shortest time between two views."""


async def each_view(channel: Channel, job: JobId, ended: asyncio.Future[Any]) -> AsyncGenerator[JobView]:
    """Yield the view of an unfinished job now and after each change, and end with the job.

    Args:
        ended: The caller's wait for the job's outcome, from which the caller then builds the final view.
    """
    previous: JobView | None = None
    names: dict[Incarnation, str] = {}
    changes = Changes(channel, job, ended, INTERVAL_S)
    while not ended.done():
        info, view = None, previous
        with suppress(JobNotFound, NotReached):  # The job is just finishing, or is moving to another node.
            info, view = await look_up_view(channel, FindJob(job), names)
        if view != previous and view is not None and view.state != "dead" and not ended.done():
            yield view
        previous = view
        await changes.wait(info)
