"""The values that are kept for a job beside its plain messages: queued messages, their keys, and its child jobs.

Each value is the argument of a job of `MESSAGE_TASK` with a custom id, so the first write wins. That job runs from time
to time to *check* whether its receiver must be woken, and whether the value is still needed. It has one argument more
than the job of a plain message.
"""

from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple

from ..channel import Channel
from ..codec.values import decode, encode
from ..core.rules.definitions import Definition
from ..core.schema.ids import NO_JOB, JobId, format_job_id, keyed_id
from ..core.schema.payloads import KEYED_MESSAGE_HEADER, MESSAGE_KEY_HEADER
from ..core.schema.requests import Accepted, Call, Enqueue, FindJob
from ..core.schema.stored_as_jobs import MESSAGE_TASK, ROLE_PARAMETER
from ..core.schema.values import JOB_WAITING, JobInfo, JobState
from ..errors import NoMajority, NotAccepted, NotReached, NotRunning, QueueFull
from ..runtime.execution.context import current

URGENT_CHECK_MS = 10
"""The shortest interval between two checks, while the receiver waits for the message but is not yet suspended."""
CHECK_MS = 1_000
CHECK_MAX_MS = 24 * 3_600_000
"""The interval between two checks grows with the age of the message, from `CHECK_MS` to this value."""
CONFIRM_MS = 60_000
"""How long a message outlives its receiver. An import can add a message before the job that it is for."""
SAME_JOB_MS = 60_000
"""How much later than its message a job can seem to be enqueued, if imports or failovers have moved them apart."""

TRANSIENT_ERRORS = (NotReached, NotAccepted, NoMajority, QueueFull)
"""The errors after which a waiting job tries again, without raising them in its code."""

_PARAMETERS = ("job", "name", "key", "sender", "value", "text", ROLE_PARAMETER)
_DEFINITION = Definition(required=_PARAMETERS, has_signature=True).text


class Role(StrEnum):
    """The kinds of kept values. Their texts are stored."""

    QUEUED = "queued"
    """A queued message, which is identified by its position."""
    CLAIM = "claim"
    """The key of a queued message. Its position is that of the one message with this key that counts."""
    LEFTOVER = "leftover"
    """The mark of a claim that has outlived its job. Only its id matters, which the cluster remembers for `id_ttl`."""
    LINK = "link"
    """The link from a job to an unfinished child. `name` is the child's task, and `key` is the child's id.

    `sender` is the time of the call, in milliseconds since the Unix epoch.
    """
    OUTCOME = "outcome"
    """The outcome of a child, with the name and the key of its link."""


_KEY_HEADERS = {Role.QUEUED: KEYED_MESSAGE_HEADER, Role.CLAIM: MESSAGE_KEY_HEADER, Role.LEFTOVER: MESSAGE_KEY_HEADER}


class Kept(NamedTuple):
    """A value that is kept for the job `receiver`. `plain_messages.Stored` describes `value`, `text` and `sender`.

    Attributes:
        number: The position of a queued message, or how many children the parent was waiting for.
        stored_at_ms: The time at which the cluster has stored the value, if it was looked up.
    """

    role: Role
    receiver: JobId
    name: str
    key: str = ""
    number: int = 0
    value: bytes = b""
    text: str | None = None
    sender: bytes = b""
    stored_at_ms: int = 0

    @property
    def custom_id(self) -> str:
        identity = self.number if self.role is Role.QUEUED else self.key
        return repr((self.role.value, format_job_id(self.receiver), self.name, identity))

    @property
    def job(self) -> JobId:
        """The id of the job that stores the value."""
        return keyed_id(MESSAGE_TASK, self.custom_id)

    def enqueue_call(self, queue: str, delay_ms: int = 0) -> Enqueue:
        """Return the call that stores the value. Pass the receiver's queue, because some node serves that one."""
        role = [self.role.value, self.number]
        values = format_job_id(self.receiver), self.name, self.key, self.sender, self.value, self.text, role
        jobs = [(self.job, encode(dict(zip(_PARAMETERS, values, strict=True)), "message"))]
        carried = (_KEY_HEADERS[self.role],) if self.key and self.role in _KEY_HEADERS else ()
        return Enqueue(
            MESSAGE_TASK, jobs, delay_ms=delay_ms, keyed=True, definition=_DEFINITION, queue=queue, carried=carried
        )

    async def put(self, channel: Channel, queue: str, delay_ms: int = 0) -> bool:
        """Store the value. Return False if the cluster has or remembers a value with this identity."""
        return not (await channel.request(self.enqueue_call(queue, delay_ms), Accepted)).existed

    async def fetch(self, channel: Channel, *, waits: bool = False) -> Kept | None:
        """Return the stored value with this identity, or None. Raise `NotReached` if the cluster cannot tell."""
        if (info := await find_job(channel, self.job, waits=waits)) is None:
            return None
        return kept_in(info)

    async def is_remembered(self, channel: Channel) -> bool:
        """Return whether the cluster has a value with this identity, or has deleted one within `id_ttl`."""
        from ..queries import jobs  # A module that only defines tasks does not load the queries.

        return bool(await jobs.find(channel, FindJob(NO_JOB, self.custom_id)))


def kept_in(info: JobInfo) -> Kept | None:
    """Return the value that a job of `MESSAGE_TASK` stores, or None if that is a plain message."""
    params = decode(info.params)
    if ROLE_PARAMETER not in params:
        return None
    role, number = params[ROLE_PARAMETER]
    details = params["value"], params["text"], params["sender"], info.enqueued_at_ms
    return Kept(Role(role), JobId(int(params["job"], 16)), params["name"], params["key"], number, *details)


class Check(NamedTuple):
    """One run of the job of a kept value, whose receiver exists. `receiver` includes the record."""

    channel: Channel
    kept: Kept
    receiver: JobInfo
    age_ms: int

    @property
    def idle_delay_ms(self) -> int:
        """The time until the next check, if the receiver does not wait for the value."""
        return max(CONFIRM_MS, 4 * self.age_ms)


async def find_job(channel: Channel, job: JobId, *, with_steps: bool = False, waits: bool = False) -> JobInfo | None:
    """Return a job, or None if it does not exist. Raise `NotReached` if the cluster cannot tell.

    A sender `waits` while jobs move, as every call of the application does. A job does not: it gives up its slot, and
    asks again later.
    """
    from ..queries import jobs  # A module that only defines tasks does not load the queries.

    found = await jobs.find(channel, FindJob(job, with_steps=with_steps), jobs.LOOKUP_WAIT_S if waits else 0)
    return next(iter(found), None)


def is_later_job(receiver: JobInfo, stored_at_ms: int) -> bool:
    """Return whether a job has reused the custom id of the job for which a value was stored.

    Both jobs have custom ids and are therefore in the delayed shard, so their times come from one clock.
    """
    return bool(receiver.key) and receiver.enqueued_at_ms > stored_at_ms + SAME_JOB_MS


def waits_for_messages(info: JobInfo) -> bool:
    failure = None if info.outcome is None else info.outcome.failure
    return info.state is JobState.DELAYED and failure is not None and failure.kind == JOB_WAITING


async def is_confirmed() -> bool:
    """Return whether the previous run of the current job has called this function too, and so has had equal doubts."""
    own = current()
    if own.saved == own.attempt - 1:
        return True
    await own.save(own.attempt)
    return False


def ask_and_forget(channel: Channel, call: Call) -> None:
    """Send a call that only saves time. If it fails, a later check has the same effect."""
    with suppress(NotRunning):
        channel.ask_soon(call)
