"""The stored form of a message queue: sending to it, and the checks of its jobs.

The messages with one receiver and one name have consecutive *positions*. A sender takes the first free one, so the
queue has no gaps. A message stays until its receiver has read it and has then continued, returned or disappeared.

A message with a key counts only if the *claim* of that key names its position. The sender writes the claim after the
message. If it dies in between, the receiver writes it. The first write wins, so of several attempts exactly one counts.

The cluster remembers the id of a deleted claim for `id_ttl`. If the receiver has a custom id, that may have been the
claim of an earlier job. A claim that outlives its job therefore leaves a mark, by which a sender tells the two apart.
"""

import os
import time

from ..channel import Channel
from ..codec.step_record import read_entries
from ..core.schema.requests import ActionResult, CancelJob, WakeJob
from ..core.schema.values import Header, JobInfo
from ..errors import JobNotFound, NotAccepted, NotReached, QueueFull
from .kept_values import (
    CHECK_MS,
    CONFIRM_MS,
    URGENT_CHECK_MS,
    Check,
    Kept,
    Role,
    ask_and_forget,
    find_job,
    is_confirmed,
    is_later_job,
    waits_for_messages,
)
from .queue_positions import QueuePosition, first_kept, queue_position

UNREAD_MAX_COUNT = 10_000
"""How many unread messages with one name a job can have."""
SEND_MAX_S = CONFIRM_MS / 2000
"""How long a sender trusts what it has read about the receiver. A deleted message blocks its position for longer."""
_FOR_CUSTOM_ID = b"custom id"
"""The `sender` of a claim whose receiver has a custom id."""


def _position_of(receiver: JobInfo, name: str) -> QueuePosition:
    return queue_position(receiver.carried, read_entries(receiver.checkpoint), name)


# --- sending ----------------------------------------------------------------------------------------------------------


class QueueSender:
    """One call that sends a queued message. `receiver` must include the record, and must have just been looked up."""

    def __init__(self, channel: Channel, receiver: JobInfo, message: Kept) -> None:
        self._channel = channel
        self._receiver = receiver
        self._read_at_s = time.monotonic()
        self._message = message._replace(sender=os.urandom(8))

    async def send(self) -> bool:
        """Add the message to the queue. Return False if the job has already got one with its key."""
        key = self._message.key
        if key and await self._fetch_claim() is not None:
            return False
        message = await self._append()
        if not key or await _claim_of(message, self._receiver.key).put(self._channel, self._receiver.queue):
            return True
        if (claim := await self._fetch_claim()) is not None:
            return claim.number == message.number
        await self._read_receiver()
        has_released_keys = bool(first_kept(self._receiver.carried, message.name))
        if not has_released_keys or (self._receiver.key and await _mark_of(message).is_remembered(self._channel)):
            raise self._id_in_use()
        return False

    async def _fetch_claim(self) -> Kept | None:
        claim = await _claim_of(self._message).fetch(self._channel, waits=True)
        if claim is not None and is_later_job(self._receiver, claim.stored_at_ms):
            ask_and_forget(self._channel, WakeJob(claim.job))
            raise self._id_in_use()
        return claim

    async def _append(self) -> Kept:
        start = position = _position_of(self._receiver, self._message.name).next
        while not await self._take(message := self._message._replace(number=position)):
            if (other := await self._fetch_own(message)) is None:
                start = position = await self._position_after_deleted(position)
            elif other.sender == message.sender:  # After a failover, the cluster has received the call twice.
                break
            elif (position := await self._first_free(position)) - start >= UNREAD_MAX_COUNT:
                raise QueueFull(
                    f"the job has {UNREAD_MAX_COUNT} unread messages with the name {message.name}: send this one later"
                )
        return message

    async def _take(self, message: Kept) -> bool:
        is_stored = await message.put(self._channel, self._receiver.queue)
        if is_stored and time.monotonic() - self._read_at_s > SEND_MAX_S:
            await self._read_receiver()
            if message.number < first_kept(self._receiver.carried, message.name):
                raise NotReached("the call took too long, and the job has continued meanwhile")
        return is_stored

    async def _first_free(self, taken: int) -> int:
        """Return the first free position after a taken one. The number of lookups is logarithmic in the distance."""
        step = 1
        while await self._is_taken(taken + step):
            taken, step = taken + step, 2 * step
        free = taken + step
        while free - taken > 1:
            middle = (taken + free) // 2
            taken, free = (middle, free) if await self._is_taken(middle) else (taken, middle)
        return free

    async def _is_taken(self, position: int) -> bool:
        return await self._fetch_own(self._message._replace(number=position)) is not None

    async def _position_after_deleted(self, position: int) -> int:
        """Return where to go on after a position that is not free, although it has no message for this job."""
        await self._read_receiver()
        if (following := _position_of(self._receiver, self._message.name).next) <= position:
            raise self._id_in_use()
        return following

    async def _read_receiver(self) -> None:
        self._read_at_s = time.monotonic()
        if (receiver := await find_job(self._channel, self._receiver.job, with_steps=True, waits=True)) is None:
            raise JobNotFound(f"the job has finished while the message {self._message.name} was being sent")
        self._receiver = receiver

    async def _fetch_own(self, wanted: Kept) -> Kept | None:
        found = await wanted.fetch(self._channel, waits=True)
        if found is not None and is_later_job(self._receiver, found.stored_at_ms):
            ask_and_forget(self._channel, CancelJob(found.job))
            return None
        return found

    def _id_in_use(self) -> NotAccepted:
        return NotAccepted(
            f"the message {self._message.name} was not stored: an earlier job with the same id has had such a message, "
            "which the cluster still remembers. Give each job its own id, or send the message later"
        )


def _claim_of(message: Kept, custom_id: str = "") -> Kept:
    sender = _FOR_CUSTOM_ID if custom_id else b""
    return Kept(Role.CLAIM, message.receiver, message.name, message.key, message.number, sender=sender)


def _mark_of(kept: Kept) -> Kept:
    return Kept(Role.LEFTOVER, kept.receiver, kept.name, kept.key)


async def is_duplicate(channel: Channel, message: Kept, receiver: Header) -> bool:
    """Return whether another message with the key of this one counts in its place. The answer never changes."""
    if not message.key:
        return False
    wanted = _claim_of(message, receiver.key)
    claim = await wanted.fetch(channel)
    if claim is None and await wanted.put(channel, receiver.queue):
        return False
    claim = claim or await wanted.fetch(channel)
    return claim is None or claim.number != message.number


# --- checks -----------------------------------------------------------------------------------------------------------


async def check_message(check: Check, id_ttl_ms: float) -> int | None:
    """Wake the receiver if it waits for a queued message. Return the delay of the next check, or None to delete it."""
    channel, message, receiver, age_ms = check
    if message.number < first_kept(receiver.carried, message.name):
        # A slow sender must not find the position free, because the job would never read its message.
        if id_ttl_ms < CONFIRM_MS and not await is_confirmed():
            return CONFIRM_MS
        await _delete_earlier(channel, message)
        return None
    position = _position_of(receiver, message.name)
    if not position.next <= message.number < position.next + position.waiting_count:
        return check.idle_delay_ms
    if not waits_for_messages(receiver):
        return max(URGENT_CHECK_MS, age_ms // 4)
    await channel.ask(WakeJob(receiver.job, receiver.attempt))
    return max(CHECK_MS, age_ms // 2)


async def _delete_earlier(channel: Channel, message: Kept) -> None:
    for position in reversed(range(message.number)):
        if await channel.ask(CancelJob(message._replace(number=position).job)) != ActionResult(True):
            return


async def check_orphaned_claim(channel: Channel, claim: Kept, queue: str) -> int | None:
    """Return the delay of the next check of a claim whose job is gone, or None to delete it."""
    if not await is_confirmed():
        return CONFIRM_MS
    if claim.sender == _FOR_CUSTOM_ID:  # With the delay, the cluster remembers the mark for longer than the claim.
        await _mark_of(claim).put(channel, queue, CONFIRM_MS)
    return None


async def check_claim(check: Check) -> int | None:
    """Return the delay of the next check of a claim, or None if it is no longer needed. `id_ttl` then keeps the key."""
    channel, claim, receiver, _ = check
    if claim.number >= (first := first_kept(receiver.carried, claim.name)):
        return check.idle_delay_ms
    # An attempt that has not seen the claim may have left a duplicate, which the receiver has not reached yet.
    oldest = await Kept(Role.QUEUED, claim.receiver, claim.name, number=first).fetch(channel)
    stored = oldest and await claim.fetch(channel)
    may_have_duplicate = oldest and stored and oldest.stored_at_ms <= stored.stored_at_ms + CONFIRM_MS
    return check.idle_delay_ms if may_have_duplicate or check.age_ms < CONFIRM_MS else None
