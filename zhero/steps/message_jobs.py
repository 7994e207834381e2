"""The built-in task whose jobs store messages and other kept values. Each run of such a job is one check.

This file must keep its name, by which stored jobs and other members recognize the task.
"""

from contextlib import suppress
from typing import Any

from ..channel import Channel, channel_of
from ..core.limits import PRIORITY_MAX
from ..core.schema.ids import JobId
from ..core.schema.stored_as_jobs import MESSAGE_TASK
from ..core.schema.values import JobInfo
from ..errors import NotReached, Snooze
from ..runtime.execution.context import RUNNING, current
from ..tasks.decorator import task
from . import child_links, plain_messages, queue_jobs
from .kept_values import CHECK_MAX_MS, CHECK_MS, CONFIRM_MS, Check, Kept, Role, find_job, is_confirmed, is_later_job
from .plain_messages import Address, Stored


@task(
    name=MESSAGE_TASK,
    description="store a message for a job, and wake that job",
    announce=False,
    priority=PRIORITY_MAX,
    result_ttl=0,
    retries=10**9,  # an error must not delete the message
    sensitive=("key", "value", "text"),
)
async def keep_message(
    api: Any, job: str, name: str, key: str, sender: bytes, value: bytes, text: str | None, zhero_role: Any = None
) -> None:
    """Wake the receiver if it is suspended until this value arrives. Finish only when the value is no longer needed."""
    channel, address = channel_of(api), Address(JobId(int(job, 16)), name, key)
    kept = None
    if zhero_role is not None:
        kept = Kept(Role(zhero_role[0]), address.job, name, key, zhero_role[1], sender=sender)
    age_ms = channel.time_of_day_ms() - current().enqueued_at_ms
    delay_ms: int | None = max(CHECK_MS, age_ms // 2)
    with suppress(NotReached):
        receiver = await _find_receiver(channel, address.job)
        if receiver is None:
            delay_ms = await _check_orphan(channel, kept)
        elif kept is None and receiver.job != address.job:  # The receiver has given way to a newer job.
            await plain_messages.store(channel, receiver, name, key, Stored(value, text))
            delay_ms = None
        elif kept is None:
            delay_ms = await plain_messages.check_message(channel, address, receiver, age_ms)
        else:
            delay_ms = await _check(api, Check(channel, kept, receiver, age_ms))
    if delay_ms is not None:
        raise Snooze("the message is kept for its job", run_in=min(delay_ms, CHECK_MAX_MS) / 1000)


async def _find_receiver(channel: Channel, job: JobId) -> JobInfo | None:
    """Return the job for which the current one keeps a value, or None if that job is gone."""
    receiver = await find_job(channel, job, with_steps=True)
    own = await find_job(channel, RUNNING.get().run.job) if receiver is not None and receiver.key else None
    return None if receiver is not None and own is not None and is_later_job(receiver, own.enqueued_at_ms) else receiver


async def _check_orphan(channel: Channel, kept: Kept | None) -> int | None:
    match kept:
        case Kept(Role.LINK):
            return await child_links.check_orphan(channel, kept)
        case Kept(Role.CLAIM):
            return await queue_jobs.check_orphaned_claim(channel, kept, RUNNING.get().run.header.queue)
        case Kept(Role.LEFTOVER):
            return None
        case _:
            return None if await is_confirmed() else CONFIRM_MS


async def _check(node: Any, check: Check) -> int | None:
    match check.kept.role:
        case Role.QUEUED:
            return await queue_jobs.check_message(check, 1000 * node.settings.id_ttl)
        case Role.CLAIM:
            return await queue_jobs.check_claim(check)
        case Role.LEFTOVER:
            return None
        case Role.LINK:
            return await child_links.check_link(check)
        case Role.OUTCOME:
            return await child_links.check_outcome(check)
