"""The stored form of plain messages, and the check that wakes the jobs that wait for them.

A message is the argument of a job with a custom id. It is therefore replicated, journaled and exported like any job,
and the first write wins. That job lives as long as its receiver, and checks on the receiver at growing intervals.

No wake-up is missed. A receiver saves that it waits *before* it looks for the message, and the message's job reads the
receiver's record *after* the message is stored, so one of the two sees the other.
"""

import os
from typing import NamedTuple

from ..channel import Channel
from ..codec.step_record import CallKind, EntryOutcome, RecordEntry, read_entries
from ..codec.values import decode, encode
from ..core.schema.ids import JobId, display_id, format_job_id, keyed_id
from ..core.schema.requests import Accepted, Enqueue, FindJob, WakeJob
from ..core.schema.stored_as_jobs import MESSAGE_TASK
from ..core.schema.values import JobInfo
from ..diagnostics.logger import LOG
from ..errors import JobNotFound, NotAccepted
from .kept_values import CHECK_MS, CONFIRM_MS, URGENT_CHECK_MS, find_job, is_later_job, waits_for_messages
from .queue_positions import has_queue

CLOCK_SKEW_MS = 5_000
"""How long after a deadline a message still counts as timely, because the two times come from different nodes."""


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
    if (stored := await load(channel, address, has_custom_id=bool(receiver.key), waits=True)) is not None:
        return stored.sender == params["sender"]
    if receiver.key:
        if (receiver_now := await find_job(channel, receiver.job, with_steps=True, waits=True)) is None:
            raise JobNotFound(f"job {receiver.key!r} has finished")
        if not any(entry.outcome is EntryOutcome.RETURNED for entry in address.entries_in(receiver_now.checkpoint)):
            raise NotAccepted(
                f"the message {address.label} was not stored: an earlier job with the id {receiver.key!r} has got such "
                "a message, which the cluster still remembers. Give each job its own id, or send the message later"
            )
    return False


async def load(channel: Channel, address: Address, *, has_custom_id: bool, waits: bool = False) -> Stored | None:
    """Return a stored message, or None if there is none. Raise `NotReached` if the cluster cannot tell."""
    if (message := await find_job(channel, address.message_job, waits=waits)) is None:
        return None
    receiver = await find_job(channel, address.job, waits=waits) if has_custom_id else None
    if receiver is not None and is_later_job(receiver, message.enqueued_at_ms):
        return None
    params = decode(message.params)
    return Stored(params["value"], params["text"], params["sender"], message.enqueued_at_ms)


async def check_message(channel: Channel, address: Address, receiver: JobInfo, age_ms: int) -> int:
    """Wake the receiver if it is suspended until a message arrives. Return the delay of the next check."""
    entries = address.entries_in(receiver.checkpoint)
    if not entries and has_queue(receiver, address.name):
        LOG.warning(
            "! job %s does not get the plain message %s, because it receives queued ones with that name: send it again "
            "with `queued=True`, or with `zhero send --queued`",
            display_id(receiver.job, receiver.key),
            address.name,
        )
    if not any(entry.outcome is EntryOutcome.WAITING for entry in entries):
        return max(CONFIRM_MS, 4 * age_ms)
    if not waits_for_messages(receiver):
        return max(URGENT_CHECK_MS, age_ms // 4)
    # Without the attempt, a late call could cut short the delay of a retry.
    await channel.ask(WakeJob(receiver.job, receiver.attempt))
    return max(CHECK_MS, age_ms // 2)
