"""The one path by which a message is sent: from code, the command line, the dashboard and an outbox."""

import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from zhero._model.codec.mail import old_message_job
from zhero._model.codec.step_record import CallKind, EntryOutcome, read_entries
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import Letter, LetterKind, message_id
from zhero._model.schema.requests import Accepted, Answer, Enqueue, FindJob, Refusal, Refused, SendMail
from zhero._model.schema.values import JobInfo
from zhero._model.views.outboxes import RELAY_WAIT_S
from zhero._runtime.channel import Channel, channel_of, error_for
from zhero._system.errors import JobNotFound, JobOutOfReach, NotAccepted, NotReached, ParamsInvalid

from ..tasks.enqueue import Prepared, submit
from ..tasks.shell_values import PARSERS
from ..tasks.template import HubBase


class Sending(NamedTuple):
    """A checked call of `send`. It has an encoded value, or else the unparsed text from a command line."""

    job_id: str
    name: str
    key: str
    is_queued: bool
    value: bytes
    text: str | None = None
    token: bytes | None = None
    """The idempotency key of a call that a job can repeat. Calls with one token count as one."""

    def letter(self) -> Letter:
        kind = LetterKind.QUEUED if self.is_queued else LetterKind.PLAIN
        token = int.from_bytes(self.token or os.urandom(16))
        identity = JobId(token) if self.is_queued and not self.key else message_id(self.name, self.key)
        return Letter(kind, identity, self.name, self.key, self.value, self.text, token >> 65)


async def deliver(channel: Channel, sending: Sending) -> bool:
    """Store a message like `Message.send`."""
    from ..queries.outboxed_jobs import await_relay  # A module that only defines tasks does not load the queries.

    if sending.text is not None:
        receiver = await await_relay(partial(_with_receiver, partial(_look_up, channel)), channel, sending.job_id)
        sending = _as_expected(receiver, sending, sending.text)
    return await _explaining_doubt(sending, store_message(channel, sending, RELAY_WAIT_S))


async def store_message(channel: Channel, sending: Sending, wait_s: float) -> bool:
    """Store a message with an encoded value. `wait_s` limits the wait for a receiver that may be in an outbox."""
    from ..queries.outboxed_jobs import await_relay

    send = partial(_with_receiver, partial(_store, channel, sending.letter()))
    return await await_relay(send, channel, sending.job_id, wait_s)


async def deliver_or_start(hub: HubBase, sending: Sending, prepared: Prepared) -> bool:
    """Store a message like `Message.send` with `start`. The job in `prepared` has the receiver's id."""

    def ask(call: Enqueue) -> Awaitable[Answer]:
        return channel_of(hub).ask(SendMail(call.jobs[0][0], [sending.letter()], call))

    (job,) = await _explaining_doubt(sending, submit(hub, prepared, ask))
    return not job.existed


async def _explaining_doubt[T](sending: Sending, call: Awaitable[T]) -> T:
    try:
        return await call
    except (NotReached, NotAccepted) as error:
        if isinstance(error, NotAccepted) and not error.job_ids:
            raise
        kind = JobOutOfReach if isinstance(error, JobOutOfReach) else NotReached
        may_repeat = sending.key or not sending.is_queued
        advice = "it is safe to send it again" if may_repeat else "without a key, sending it again can add it twice"
        cause = error if isinstance(error, NotReached) else "it was not replicated within accept_timeout"
        raise kind(f"the message {sending.name} may not have been stored, and {advice}: {cause}") from None


async def _with_receiver[T](operation: Callable[[JobId], Awaitable[T]], channel: Channel, job_id: str) -> T:
    """Call `operation` for the unfinished or failed job with a generated or custom id."""
    from ..queries import jobs

    try:
        return await jobs.with_job_id(channel, job_id, operation)
    except JobNotFound:
        raise JobNotFound(
            f"job {job_id!r} cannot get a message: it has finished or was cancelled, it does not exist, or the "
            "transaction that enqueues it has not been committed"
        ) from None


async def _look_up(channel: Channel, job: JobId) -> JobInfo:
    from ..queries import jobs

    return (await jobs.look_up(channel, FindJob(job, with_steps=True))).jobs[0]


async def _store(channel: Channel, letter: Letter, job: JobId) -> bool:
    answer = await channel.ask(SendMail(job, [letter]))
    if isinstance(answer, Refused) and answer.reason is Refusal.NOT_UPGRADED:
        receiver = await _look_up(channel, job)
        answer = await channel.ask(old_message_job(receiver.job, receiver.queue, letter, time.time_ns() // 1000))
    if not isinstance(answer, Accepted):
        raise error_for(answer, [job])
    return not answer.existed


def _as_expected(receiver: JobInfo, sending: Sending, text: str) -> Sending:
    """Queue a text if the job has asked for queued messages with its name. Refuse it if the job could not parse it."""
    name, calls = sending.name, {entry.call: entry for entry in read_entries(receiver.checkpoint)}
    has_queue = name in continuation_of(receiver.carried).positions or any(
        it[:2] == (CallKind.QUEUED, name) for it in calls
    )
    wanted = (CallKind.QUEUED, name, b"") if has_queue else (CallKind.MESSAGE, name, sending.key.encode())
    for call, entry in calls.items():
        if call[:3] == wanted and entry.outcome is EntryOutcome.WAITING and entry.data:
            _require_parsable(name, text, entry.data.decode().split())
    return sending._replace(is_queued=sending.is_queued or has_queue)


def _require_parsable(name: str, text: str, type_names: list[str]) -> None:
    for kind, parse in PARSERS.items():
        with suppress(ValueError, KeyError, ArithmeticError):
            if kind.__name__ in type_names:
                parse(text)
                return
    raise ParamsInvalid(f"message {name}: {text!r} cannot be parsed as {' or '.join(type_names)}")
