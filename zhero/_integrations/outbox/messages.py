"""Messages in an outbox: the form of their rows, and their delivery.

The column `task` of such a row is `MESSAGE_TASK`, and `job` is the receiver. Its record has its own first line.
"""

# pyright: reportPrivateUsage=false

import asyncio
import time
import weakref
from hashlib import blake2b
from typing import Any

from zhero._api.queries.outboxed_jobs import is_finished
from zhero._api.steps.messages import Message
from zhero._api.steps.sending import Sending, store_message
from zhero._api.tasks.running_nodes import any_hub
from zhero._api.tasks.template import HubBase
from zhero._model.codec.encodings import WireInvalid
from zhero._model.codec.values import decode, encode
from zhero._model.schema.limits import LOSS_TTL_MS
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._model.views.outboxes import RELAY_WAIT_S
from zhero._runtime.channel import Channel
from zhero._system.concurrency.blocking import result_of, running_loop
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import JobNotFound, JobOutOfReach, NotAccepted, ParamsInvalid, QueueFull, TaskInvalid

from .table import Row, as_ascii

MESSAGE_MAGIC = b"zhero-outbox-message-1\n"
_CHECKSUM_BYTES = 8


def prepare_message(caller: str, message: Any, job_id: str, value: object, key: object) -> tuple[HubBase, Sending]:
    """Return the node or producer that sends a message, and the checked call. `caller` names the function in errors."""
    if not isinstance(message, Message):
        raise TaskInvalid(f"{caller} needs a zhero.Message, not {message!r}")
    sending = message._prepare(job_id, value, key)
    return any_hub("(message)", None), sending


def _header_of(body: bytes) -> bytes:
    return MESSAGE_MAGIC + blake2b(body, digest_size=_CHECKSUM_BYTES).digest()


def pack_message(sending: Sending) -> bytes:
    body = encode([sending.job_id, sending.name, sending.key, bool(sending.is_queued), sending.value], "message")
    return _header_of(body) + body


def unpack_message(record: bytes) -> Sending:
    """Return a stored call, or raise `WireInvalid` if the record is damaged or has the format of a newer zhero."""
    body = record[len(MESSAGE_MAGIC) + _CHECKSUM_BYTES :]
    if not record.startswith(_header_of(body)):
        raise WireInvalid("the record is damaged or has an unknown format")
    return Sending(*decode(body))


class Delivery:
    """Sends the messages of one batch of committed rows. Each may be sent any number of times."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._silent_seeds: list[str] | None = None

    def send(self, rows: list[Row]) -> tuple[int, str | None]:
        """Send the messages of some rows in order.

        Returns:
            The number of rows that can be removed, and why the next one must stay, if there is one.

        Raises:
            NotReached: The cluster has not replied.
        """

        async def send_all() -> tuple[int, str | None]:
            for count, row in enumerate(rows):
                if (error := await self._send_row(row)) is not None:
                    return count, error
            return len(rows), None

        return self._channel.run_sync(send_all())

    async def _send_row(self, row: Row) -> str | None:
        try:
            sending = unpack_message(bytes(row.record))
            age_s = (time.time_ns() - row.called_at_ns) / 1e9
        except (WireInvalid, TypeError) as error:  # In SQLite, any column can have any type.
            return f"message for job {row.job}: cannot read the row: {error}"
        if sending.is_queued and not sending.key:
            sending = sending._replace(key=f"outbox {row.id}")
        try:
            await self._deliver_or_keep(sending, age_s)
        # A job can be out of reach for hours. Its messages wait, and must not hold up the other rows.
        except (JobOutOfReach, NotAccepted, ParamsInvalid, QueueFull) as error:
            return f"message {sending.name}: {error}"
        return None

    async def _deliver_or_keep(self, sending: Sending, age_s: float) -> None:
        """Deliver or drop a message, or raise `JobOutOfReach` if a host that is not in the cluster may have its job."""
        channel = self._channel
        if await self._store_if_job_exists(sending, age_s):
            return
        if self._silent_seeds is None:
            self._silent_seeds = (await channel.request(GetStatus(), ClusterStatus)).silent_seeds
            if await self._store_if_job_exists(sending, age_s):  # A host may have joined since the first lookup.
                return
        if self._silent_seeds and 1000 * age_s < LOSS_TTL_MS and not await is_finished(channel, sending.job_id):
            raise JobOutOfReach(
                f"no member has job {sending.job_id!r}, but {self._silent_seeds[0]} does not reply and may have it; "
                "start that host, or remove it from `join`"
            )
        _log_drop(sending)

    async def _store_if_job_exists(self, sending: Sending, age_s: float) -> bool:
        try:
            await store_message(self._channel, sending, RELAY_WAIT_S - age_s)
        except JobNotFound:
            return False
        return True


def _log_drop(sending: Sending) -> None:
    job_id = as_ascii(sending.job_id)
    LOG.warning("! message dropped name=%s id=%s: the job has finished or never existed", sending.name, job_id)


_last_sends: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Task[None]] = weakref.WeakKeyDictionary()


def send_without_table(channel: Channel, sending: Sending) -> None:
    """Send a message for a test node, whose transaction has just committed. An event loop does so in the background."""
    loop = running_loop()

    async def send(previous: asyncio.Task[None] | None) -> None:
        if previous is not None and not previous.done():
            await asyncio.wait([previous])
        await result_of(channel.ask_soon(GetStatus()))  # The transaction's jobs have taken this way too.
        try:
            await store_message(channel, sending, 0)
        except JobNotFound:
            _log_drop(sending)

    if loop is None:
        channel.run_sync(send(None))
    else:
        task = _last_sends[loop] = loop.create_task(send(_last_sends.get(loop)))
        task.add_done_callback(lambda _: _last_sends.get(loop) is task and _last_sends.pop(loop))
