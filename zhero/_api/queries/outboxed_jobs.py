"""Find the job for a message or a stream, even if it is committed to an outbox that has not relayed it yet."""

import time
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import AwaitResult, JobResult
from zhero._model.views.outboxes import RELAY_WAIT_S, TASK_PREFIX
from zhero._runtime.channel import Channel, task_names
from zhero._system.concurrency.blocking import in_thread, running_loop, sleep
from zhero._system.errors import NO_MEMBER_HAS_JOB, NotReached

from . import jobs

_POLL_MIN_S, _POLL_MAX_S = 0.01, 0.25


class LocalOutbox(Protocol):
    """An outbox whose table this process can read."""

    @property
    def task_name(self) -> str: ...

    def has_job(self, job_id: str) -> bool:
        """Return whether a committed row has a job with this id. This method blocks, and can raise any error."""
        ...


local_outboxes: weakref.WeakSet[LocalOutbox] = weakref.WeakSet()


async def await_relay[T](
    find: Callable[[Channel, str], Awaitable[T]], channel: Channel, job_id: str, wait_s: float = RELAY_WAIT_S
) -> T:
    """Look up a job with `find`. If an outbox has the job, or may have it, wait until it is relayed."""
    try:
        return await find(channel, job_id)
    except NO_MEMBER_HAS_JOB:
        outboxes = {name for name in await task_names(channel) if name.startswith(TASK_PREFIX)}
        if not outboxes:
            raise
    has_finished = wait_s > 0 and await is_finished(channel, job_id)  # A row can have a new job with its custom id.
    until_s, pause_s = time.monotonic() + wait_s, _POLL_MIN_S
    while True:
        # The tables are read first, because a row is removed only after the cluster has accepted its job.
        check = partial(_is_in_outbox, outboxes, job_id)
        is_waiting = check() if running_loop() is None else await in_thread("zhero-outbox-check", check)
        try:
            return await find(channel, job_id)
        except NO_MEMBER_HAS_JOB:
            is_late = time.monotonic() >= until_s
            if is_waiting and is_late:
                raise NotReached(f"job {job_id!r} is still in the outbox: `zhero status` shows why") from None
            if is_late or is_waiting is False or (has_finished and not is_waiting):
                raise
        await sleep(pause_s)
        pause_s = min(2 * pause_s, _POLL_MAX_S)


def _is_in_outbox(task_names: set[str], job_id: str) -> bool | None:
    """Return whether one of the outboxes with these tasks has a job, or None if this process cannot tell."""
    unread = {*task_names}
    for outbox in [outbox for outbox in [*local_outboxes] if outbox.task_name in task_names]:
        try:
            if outbox.has_job(job_id):
                return True
        except Exception:  # Database drivers share no base class for their errors.
            continue
        unread.discard(outbox.task_name)
    return None if unread else False


async def is_finished(channel: Channel, job_id: str) -> bool:
    """Return whether a member still has the outcome of a job."""

    async def has_outcome(job: JobId) -> bool:
        return isinstance(await channel.ask(AwaitResult(job, if_finished=True)), JobResult)

    try:
        return await jobs.with_job_id(channel, job_id, has_outcome)
    except NO_MEMBER_HAS_JOB:
        return False
