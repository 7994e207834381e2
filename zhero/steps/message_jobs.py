"""The jobs that store messages, and wake the jobs that wait for them.

A message is the argument of a job with a custom id. It is therefore replicated, journaled and exported like any job,
and the first write wins. That job lives as long as its receiver, and checks on the receiver at growing intervals.

No wake-up is missed. A receiver saves that it waits *before* it looks for the message, and the message's job reads the
receiver's record *after* the message is stored, so one of the two sees the other.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any, NamedTuple

from ..channel import Channel, channel_of
from ..codec.step_record import CallKind, EntryOutcome, RecordEntry, read_entries
from ..codec.values import decode, encode
from ..core.limits import PRIORITY_MAX
from ..core.schema.ids import JobId, format_job_id, keyed_id
from ..core.schema.requests import Accepted, Enqueue, FindJob, WakeJob
from ..core.schema.stored_as_jobs import MESSAGE_TASK
from ..core.schema.values import JOB_WAITING, JobInfo, JobState
from ..errors import JobNotFound, NotAccepted, NotReached, Snooze
from ..runtime.execution.context import RUNNING, current
from ..tasks.decorator import task

URGENT_CHECK_MS = 10
"""The shortest interval between two checks, while the receiver waits for the message but is not yet suspended."""
CHECK_MS = 1_000
CHECK_MAX_MS = 24 * 3_600_000
"""The interval between two checks grows with the age of the message, from `CHECK_MS` to this value."""
CONFIRM_MS = 60_000
"""How long a message outlives its receiver. An import can add a message before the job that it is for."""
SAME_JOB_MS = 60_000
"""How much later than its message a job can seem to be enqueued, if imports or failovers have moved them apart."""


class Address(NamedTuple):
    """The identity of a message: the receiving job, the message's name and its key.

    Attributes:
        rejections: The number of earlier messages to this address that have not fit the receiver's type.
    """

    job: JobId
    name: str
    key: str
    rejections: int = 0

    @property
    def message_job(self) -> JobId:
        return keyed_id(MESSAGE_TASK, repr((format_job_id(self.job), self.name, self.key, self.rejections)))

    @property
    def label(self) -> str:
        return f"{self.name}[{self.key}]" if self.key else self.name

    def entries_in(self, record: bytes) -> list[RecordEntry]:
        """Return the latest entry of each call with which the receiver has waited for this message."""
        wanted = (CallKind.MESSAGE, self.name, self.key.encode())
        return [*{entry.call: entry for entry in read_entries(record) if entry.call[:3] == wanted}.values()]


class Stored(NamedTuple):
    """A message: its encoded value, or else the unparsed text from a command line.

    Attributes:
        sender: A random id of the `send` call. After a failover, the cluster may have received that call twice.
        sent_at_ms: The time at which the cluster has stored the message.
    """

    value: bytes
    text: str | None = None
    sender: bytes = b""
    sent_at_ms: int = 0


async def find_receiver(channel: Channel, job_id: str) -> JobInfo:
    """Return the unfinished or failed job with a generated or custom id, including its record."""
    from ..queries import jobs  # A module that only defines tasks does not load the queries.

    async def look_up(job: JobId) -> JobInfo:
        return (await jobs.look_up(channel, FindJob(job, with_steps=True))).jobs[0]

    try:
        return await jobs.with_job_id(channel, job_id, look_up)
    except JobNotFound:
        raise JobNotFound(
            f"job {job_id!r} cannot get a message: it has finished or was cancelled, it does not exist, or the "
            "transaction that enqueues it has not been committed"
        ) from None


async def _find(channel: Channel, job: JobId, *, with_steps: bool = False) -> JobInfo | None:
    """Return a job, or None if it does not exist. Raise `NotReached` if the cluster cannot tell."""
    from ..queries import jobs

    return next(iter(await jobs.find(channel, FindJob(job, with_steps=with_steps), wait_s=0)), None)


def _is_later_job(receiver: JobInfo, message: JobInfo | None) -> bool:
    """Return whether a job has reused the custom id of the job to which a message was sent.

    Both jobs have custom ids and are therefore in the delayed shard, so their times come from one clock.
    """
    return message is not None and receiver.enqueued_at_ms > message.enqueued_at_ms + SAME_JOB_MS


async def store(channel: Channel, receiver: JobInfo, name: str, key: str, message: Stored) -> bool:
    """Store a message for a job, and return False if the job already has one with this name and key."""
    entries = read_entries(receiver.checkpoint)
    rejected = [(entry.call.name, entry.call.digest) for entry in entries if entry.outcome is EntryOutcome.REJECTED]
    address = Address(receiver.job, name, key, rejected.count((name, key.encode())))
    if any(entry.outcome is EntryOutcome.RETURNED for entry in address.entries_in(receiver.checkpoint)):
        return False
    params = {"job": format_job_id(receiver.job), "name": name, "key": key, "sender": os.urandom(8)}
    jobs = [(address.message_job, encode(params | {"value": message.value, "text": message.text}, "message"))]
    # Some node serves the receiver's queue, which is not certain of any other queue.
    if not (await channel.request(Enqueue(MESSAGE_TASK, jobs, keyed=True, queue=receiver.queue), Accepted)).existed:
        return True
    if (stored := await load(channel, address, has_custom_id=bool(receiver.key))) is not None:
        return stored.sender == params["sender"]
    if receiver.key:
        if (receiver_now := await _find(channel, receiver.job, with_steps=True)) is None:
            raise JobNotFound(f"job {receiver.key!r} has finished")
        if not any(entry.outcome is EntryOutcome.RETURNED for entry in address.entries_in(receiver_now.checkpoint)):
            raise NotAccepted(
                f"the message {address.label} was not stored: an earlier job with the id {receiver.key!r} has got such "
                "a message less than `id_ttl` ago. Give each job its own id, or send the message later"
            )
    return False


async def load(channel: Channel, address: Address, *, has_custom_id: bool) -> Stored | None:
    """Return a stored message, or None if there is none. Raise `NotReached` if the cluster cannot tell."""
    if (message := await _find(channel, address.message_job)) is None:
        return None
    if has_custom_id and (receiver := await _find(channel, address.job)) and _is_later_job(receiver, message):
        return None
    params = decode(message.params)
    return Stored(params["value"], params["text"], params["sender"], message.enqueued_at_ms)


@task(
    name=MESSAGE_TASK,
    description="store a message for a job, and wake that job",
    announce=False,
    priority=PRIORITY_MAX,
    result_ttl=0,
    retries=10**9,  # an error must not delete the message
    sensitive=("key", "value", "text"),
)
async def keep_message(api: Any, job: str, name: str, key: str, sender: bytes, value: bytes, text: str | None) -> None:
    """Wake the receiver if it is suspended until this message arrives. Finish only when the receiver has finished."""
    own, channel, address = current(), channel_of(api), Address(JobId(int(job, 16)), name, key)
    age_ms = channel.time_of_day_ms() - own.enqueued_at_ms
    delay_ms = max(CHECK_MS, age_ms // 2)
    with suppress(NotReached):
        receiver = await _find(channel, address.job, with_steps=True)
        if receiver is None or (receiver.key and _is_later_job(receiver, await _find(channel, RUNNING.get().run.job))):
            if own.saved == own.attempt - 1:
                return
            await own.save(own.attempt)
            delay_ms = CONFIRM_MS
        elif not any(entry.outcome is EntryOutcome.WAITING for entry in address.entries_in(receiver.checkpoint)):
            delay_ms = max(CONFIRM_MS, 4 * age_ms)
        elif _waits_for_messages(receiver):
            # Without the attempt, a late call could cut short the delay of a retry.
            await channel.ask(WakeJob(receiver.job, receiver.attempt))
        else:
            delay_ms = max(URGENT_CHECK_MS, age_ms // 4)
    raise Snooze("the message is kept for its job", run_in=min(delay_ms, CHECK_MAX_MS) / 1000)


def _waits_for_messages(info: JobInfo) -> bool:
    failure = None if info.outcome is None else info.outcome.failure
    return info.state is JobState.DELAYED and failure is not None and failure.kind == JOB_WAITING
