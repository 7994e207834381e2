"""The one path by which a message is sent: from code, the command line, the dashboard and an outbox."""

from contextlib import suppress
from typing import NamedTuple

from ..channel import Channel
from ..codec.step_record import CallKind, EntryOutcome, read_entries
from ..core.schema.stored_as_jobs import is_bookkeeping
from ..core.schema.values import JobInfo
from ..errors import JobOutOfReach, NotReached, ParamsInvalid
from ..tasks.shell_values import PARSERS
from ..views.outboxes import RELAY_WAIT_S
from . import plain_messages
from .kept_values import Kept, Role
from .plain_messages import Stored
from .queue_jobs import QueueSender
from .queue_positions import has_queue


class Sending(NamedTuple):
    """A checked call of `send`. It has an encoded value, or else the unparsed text from a command line."""

    job_id: str
    name: str
    key: str
    is_queued: bool
    value: bytes
    text: str | None = None


async def deliver(channel: Channel, sending: Sending, wait_s: float = RELAY_WAIT_S) -> bool:
    """Store a message like `Message.send`. `wait_s` limits the wait for a receiver that may be in an outbox."""
    from ..queries.outboxed_jobs import await_relay  # A module that only defines tasks does not load the queries.

    is_queued = sending.is_queued
    try:
        receiver = await await_relay(plain_messages.find_receiver, channel, sending.job_id, wait_s)
        is_queued = is_queued or (sending.text is not None and has_queue(receiver, sending.name))
        return await store(channel, receiver, sending._replace(is_queued=is_queued))
    except NotReached as error:
        kind = JobOutOfReach if isinstance(error, JobOutOfReach) else NotReached
        may_repeat = sending.key or not is_queued
        advice = "it is safe to send it again" if may_repeat else "without a key, sending it again can add it twice"
        raise kind(f"the message {sending.name} may not have been stored, and {advice}: {error}") from None


async def store(channel: Channel, receiver: JobInfo, sending: Sending) -> bool:
    """Store a message for a job that has just been looked up with its record."""
    job_id, name, key, is_queued, value, text = sending
    if is_bookkeeping(receiver.task):
        raise ParamsInvalid(
            f"job {job_id} runs no task of the application. If it is a workflow, send the message to the job of one of "
            "its steps, which `zhero workflow ID` lists"
        )
    if receiver.scope == "all" and not receiver.parent:
        raise ParamsInvalid(
            f"job {job_id} is a broadcast, whose parts are separate jobs: send the message to each part"
        )
    _require_same_kind(receiver, sending)
    if text is not None:  # A message cannot be replaced, so a text that the receiver would refuse must not be stored.
        wanted = (CallKind.QUEUED, name, b"") if is_queued else (CallKind.MESSAGE, name, key.encode())
        latest = {entry.call: entry for entry in read_entries(receiver.checkpoint) if entry.call[:3] == wanted}
        for entry in latest.values():
            if entry.outcome is EntryOutcome.WAITING and entry.data:
                _require_parsable(name, text, entry.data.decode().split())
    if is_queued:
        return await QueueSender(channel, receiver, Kept(Role.QUEUED, receiver.job, name, key, 0, value, text)).send()
    return await plain_messages.store(channel, receiver, name, key, Stored(value, text))


def _require_same_kind(receiver: JobInfo, sending: Sending) -> None:
    """Refuse a message that the job would never get, because it has only asked for the other kind with this name."""
    asks_plain = any(entry.call[:2] == (CallKind.MESSAGE, sending.name) for entry in read_entries(receiver.checkpoint))
    asks_queued = has_queue(receiver, sending.name)
    if asks_plain != asks_queued and asks_queued != sending.is_queued:
        raise ParamsInvalid(
            f"job {sending.job_id} receives the message {sending.name} with `queued={asks_queued}`: send it that way"
        )


def _require_parsable(name: str, text: str, type_names: list[str]) -> None:
    for kind, parse in PARSERS.items():
        with suppress(ValueError, KeyError, ArithmeticError):
            if kind.__name__ in type_names:
                parse(text)
                return
    raise ParamsInvalid(f"message {name}: {text!r} cannot be parsed as {' or '.join(type_names)}")
