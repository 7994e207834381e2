"""`zhero.Message`, a typed value that is sent to a job."""

# pyright: reportPrivateUsage=false
# The members of `HubBase` are private only to keep them out of the public API of nodes and clients.

import functools
import math
import typing
from contextlib import suppress
from typing import Any, cast, overload

from ..channel import Channel, require_no_event_loop
from ..codec.adapter import Adapter, AnnotationMismatch, dump_part, type_name
from ..codec.annotations import AnnotationScope, adapter_for, alternatives_of, unserializable_type_name
from ..codec.changes import dump_unchanged
from ..codec.saved import Saved, dump_saved, load_saved
from ..codec.step_record import CallKind, EntryOutcome, RecordEntry
from ..codec.type_forms import is_literal, is_typed_dict
from ..codec.values import decode, encode
from ..concurrency.blocking import drive
from ..core.schema.requests import CancelJob
from ..diagnostics.logger import LOG
from ..errors import NotReached, NotRunning, ParamsInvalid, StepChanged, TaskInvalid
from ..tasks.running_nodes import any_hub, default_node, require_hub
from ..tasks.shell_values import PARSERS, parse_as, refuses_strings
from ..tasks.template import HubBase
from ..units import Duration
from ..views.redaction import HIDDEN
from . import plain_messages
from .continuing import require_unread
from .kept_values import Kept
from .names import check_name
from .plain_messages import CLOCK_SKEW_MS, Address, Stored
from .queue_readers import QUEUE_NAME_MAX_BYTES, reader_of
from .replay import Request
from .run import Call, Run, run_for_wait
from .sending import Sending, deliver
from .sets import in_stable_order
from .sleeps import wait_length_ms
from .state import RESUME_MS
from .waits import BranchWait

MESSAGE_MAX_BYTES = 64 * 1024
"""The maximum encoded size of a message's value."""
_SCOPE = AnnotationScope(None)
_NO_TASK = "(message)"


class Message[T]:
    """A kind of value that any process can send to a job, and for which the job can wait for any length of time.

    A message is stored once for each job, name and key, also before the job waits for it. Each `receive` with that name
    and key returns the same value. With `queued=True`, each `send` adds a message, and each `receive` takes the next
    one. `docs/reference/messages.md` has the rules.

    Example:
        ```python
        approval = zhero.Message("approval", bool)

        @zhero.task
        async def refund(order: int) -> None:
            if await approval.receive(timeout=timedelta(days=3)):
                await pay_back(order)

        await approval.send(job_id, True)
        ```

    Args:
        name: The name under which the message is stored, and by which `zhero send` refers to it.
        type: The type of the value. It can be any type that a task's argument can have.
        queued: Whether the job gets a series of messages, in order and each once.

    Raises:
        TaskInvalid: The name is invalid, or values of the type cannot be encoded.
    """

    @overload
    def __init__(self, name: str, type: type[T], *, queued: bool = False) -> None: ...
    @overload
    def __init__(self: Message[Any], name: str, type: Any, *, queued: bool = False) -> None: ...
    def __init__(self, name: str, type: Any, *, queued: bool = False) -> None:
        try:
            self.name = _check_queue_name(name) if queued else check_name(name)
        except ValueError as error:
            raise TaskInvalid(f"Message({name!r}): the name: {error}") from None
        if queued not in (True, False):
            raise TaskInvalid(f"message {name}: queued={queued!r}: expected True or False")
        self.queued = queued
        self._type: Any = None.__class__ if type is None else type
        is_type = callable(self._type) or typing.get_origin(type) is not None or hasattr(type, "__value__")
        if not is_type or unserializable_type_name(self._type, _SCOPE) is not None:
            raise TaskInvalid(f"message {name}: {type!r} is not a type that can be sent: use plain data or a model")

    def __repr__(self) -> str:
        return f"<Message {self.name}>"

    # --- sending ------------------------------------------------------------------------------------------------------

    async def send(self, job_id: str, value: T, *, key: str | int = "", hub: HubBase | None = None) -> bool:
        """Store the message for a job, and wake the job if it waits for it. A failed job gets it after a retry.

        Args:
            job_id: The job's id, as in `Job.id`. If an outbox has committed the job, the call waits until it exists.
            value: The value, of at most 64 KiB when encoded.
            key: Tells several messages of this kind to one job apart. For a queued message, it makes the call
                idempotent: of all calls with one key, only the first adds a message.
            hub: The node or client that sends the message. By default, it is the node of this process.

        Returns:
            True once the message is replicated. False if the job already has a message with this name and key, which
            stays as it is. It is therefore safe to repeat a call that has failed, unless it sends a queued
            message without a key.

        Raises:
            ParamsInvalid: The value does not fit the message's type, or is too large.
            JobNotFound: The job has finished, or has never existed.
            QueueFull: The job has 10,000 unread queued messages with this name.
            NotBound: `hub` is not given, and this process does not have exactly one running node.
            NotReached: The cluster did not reply, or cannot tell whether the job exists.
        """
        sending = self._prepare(job_id, value, key)
        hub = require_hub(hub) or default_node(f"message {self.name}", "message.send(..., hub=client)")
        return await deliver(hub._channel, sending)

    def send_sync(self, job_id: str, value: T, *, key: str | int = "", hub: HubBase | None = None) -> bool:
        """Send the message like `send`, from synchronous code in any process. A node of the cluster must be running."""
        require_no_event_loop("send_sync()", "use `await message.send(...)` here")
        sending, channel = self._prepare(job_id, value, key), (require_hub(hub) or any_hub(_NO_TASK, None))._channel
        return channel.run_sync(deliver(channel, sending))

    def _prepare(self, job_id: str, value: object, key: object) -> Sending:
        try:
            data = encode(dump_unchanged(dump_part, self._adapter, value, ""), "value")
            self._encode(Stored(data))
        except (AnnotationMismatch, ParamsInvalid) as error:
            problem = error.describe("value") if isinstance(error, AnnotationMismatch) else error
            raise ParamsInvalid(f"message {self.name}: {problem}") from None
        return _checked(Sending(job_id, self.name, _parse_key(key), self.queued, data))

    # --- receiving ----------------------------------------------------------------------------------------------------

    async def receive(self, *, timeout: Duration | None = None, key: str | int = "") -> T:
        """Wait until the current job has this message, and return its value. The job is suspended as in `zhero.sleep`.

        Args:
            timeout: The longest wait, in seconds or as a `timedelta`, from when the job first gets here. None waits
                without a limit, and 0 or less only checks whether the message has arrived.
            key: The key that the sender uses. A queued message is received without one.

        Raises:
            TimeoutError: The message has not arrived in time. That is saved, and a later `receive` can still get it.
            StepChanged: The stored value does not fit the message's type, as after `zhero send` with a wrong value. The
                job fails, and gets the value of the next `send` when it is retried. In a queue, it gets the next
                message.
            ParamsInvalid: An argument is invalid.
            TaskInvalid: The call is inside a step, or the job has read this plain message before `Continue`.
            NotRunning: The call is outside a job.
        """
        run = run_for_wait(f"{self.name}.receive")
        try:
            timeout_ms = None if timeout is None else wait_length_ms(timeout)
        except ValueError as error:
            raise ParamsInvalid(f"message {self.name}: timeout={timeout!r}: {error}") from None
        key = _parse_key(key)
        if self.queued:
            if key:
                raise ParamsInvalid(f"message {self.name} is queued, so `receive` takes the next one: remove `key`")
            return await self._receive_next(run, timeout_ms)
        require_unread(run.state.running.run, self.name, key)
        address = Address(run.state.running.run.job, self.name, key, run.replay.rejections[self.name, key.encode()])
        async with run.call(Request(CallKind.MESSAGE, self.name, address.key.encode())) as call:
            if not call.saved:
                if (self.name, key) in run.received:
                    _warn_of_repeat(run.state.running.run.header.task, self.name)
                await run.begin()
                until_ms = 0 if timeout_ms is None else run.state.now_ms() + timeout_ms
                call.saved.append(call.entry(EntryOutcome.WAITING, self._parsed_types().encode(), until_ms=until_ms))
                await run.state.save(call.saved[0])
            if call.saved[-1].outcome is EntryOutcome.WAITING:
                await self._wait_and_save(run, call, address)
        if call.saved[-1].outcome is EntryOutcome.TIMED_OUT:
            raise TimeoutError(f"the message {address.label} has not arrived in time")
        run.received.add((self.name, key))
        run.state.on_return.append(functools.partial(_delete, run.state.channel, address))
        return self._value_in(run, call.saved[-1], address.label)

    async def _receive_next(self, run: Run, timeout_ms: int | None) -> T:
        reader = reader_of(run, self.name)

        def encode_kept(message: Kept) -> Saved:
            return self._encode(Stored(message.value, message.text))

        with reader.ticket() as ticket:
            async with run.call(Request(CallKind.QUEUED, self.name, b"")) as call:
                if not call.saved or call.saved[-1].outcome is EntryOutcome.WAITING:
                    await reader.take(ticket, call, timeout_ms, self._parsed_types().encode(), encode_kept)
            if (entry := call.saved[-1]).outcome is EntryOutcome.TIMED_OUT:
                raise TimeoutError(f"no message {self.name} has arrived in time")
            reader.pass_over(entry.duration_ms, ticket)
        return self._value_in(run, entry, self.name)

    def _value_in(self, run: Run, entry: RecordEntry, label: str) -> T:
        try:
            return cast("T", in_stable_order(self._load(entry.data, entry.corrections), entry))
        except AnnotationMismatch as mismatch:
            problem = mismatch.describe("value")
        run.state.fail(StepChanged(f"the saved message {label} does not fit its type: {problem}"))

    def receive_sync(self, *, timeout: Duration | None = None, key: str | int = "") -> T:
        """Wait for the message like `receive`, in a plain function."""
        require_no_event_loop("receive_sync()", "use `await message.receive()` here")
        return drive(self.receive(timeout=timeout, key=key))

    async def _wait_and_save(self, run: Run, call: Call, address: Address) -> None:
        receiver = _Receiver(run, call, address)
        message = await receiver.wait()
        try:
            saved = Saved(b"") if message is None else self._encode(message)
        except ValueError as error:
            if not receiver.is_rejected:
                await run.state.save(call.entry(EntryOutcome.REJECTED), call.saved[-1])
            problem = error.describe("value") if isinstance(error, AnnotationMismatch) else "its text cannot be parsed"
            advice = "Send another one or change the type, and then retry the job"
            run.state.fail(StepChanged(f"the message {address.label} does not fit its type: {problem}. {advice}"))
        entry = call.entry(
            EntryOutcome.TIMED_OUT if message is None else EntryOutcome.RETURNED,
            saved.data,
            until_ms=run.state.now_ms(),
        )
        call.saved.append(entry._replace(corrections=saved.corrections))
        await run.state.save(call.saved[-1])

    def _encode(self, message: Stored) -> Saved:
        """Return the encoded value of a stored message, or raise `ValueError`. The sender may have had another type."""
        value = decode(message.value) if message.text is None else parse_as(self._type, _SCOPE, message.text)
        saved = dump_saved(self._adapter, value, "value")  # This validates the value, and fills in its defaults once.
        self._load(saved.data, saved.corrections)
        return saved

    # --- the type -----------------------------------------------------------------------------------------------------

    @functools.cached_property
    def _adapter(self) -> Adapter | None:
        return adapter_for(self._type, _SCOPE)

    def _load(self, data: bytes, corrections: bytes) -> T:
        """Convert saved data to the message's type. A wrong basic type is refused too, because "no" would be true."""
        if self._adapter is not None:
            return cast("T", load_saved(self._adapter, data, corrections))
        value = decode(data)
        if is_literal(typing.get_origin(self._type)) and value not in typing.get_args(self._type):
            raise AnnotationMismatch(f"expected one of {', '.join(map(repr, typing.get_args(self._type)))}")
        kinds = [dict if is_typed_dict(kind) else kind for kind in alternatives_of(self._type, _SCOPE)]
        if not any(kind is None or isinstance(value, kind) or (kind is float and type(value) is int) for kind in kinds):
            names = " or ".join(kind.__name__ for kind in kinds if kind is not None)
            raise AnnotationMismatch(f"expected {names}, not {type_name(value)}")
        return cast("T", value)

    def _parsed_types(self) -> str:
        """Return the names of the basic types as which a text must parse, or "" if only the receiver can tell."""
        kinds = alternatives_of(self._type, _SCOPE)
        is_basic = refuses_strings(self._type, _SCOPE) and all(kind in PARSERS for kind in kinds)
        return " ".join(kind.__name__ for kind in kinds if kind is not None) if is_basic else ""


class _Receiver:
    """One call that waits for a message.

    Attributes:
        is_rejected: Whether the latest lookup has fallen back to a message that was already rejected.
    """

    def __init__(self, run: Run, call: Call, address: Address) -> None:
        self.is_rejected = False
        self._run = run
        self._call = call
        self._address = address
        self._has_custom_id = bool(run.state.running.run.header.key)
        self._deadline_ms = call.saved[0].until_ms or None

    async def wait(self) -> Stored | None:
        """Return the message, or None if the deadline passes first."""
        run, call, deadline_ms = self._run, self._call, self._deadline_ms
        while True:
            # The time is read first, so that a message wins if it was stored before the deadline.
            is_late = deadline_ms is not None and run.state.now_ms() >= deadline_ms
            try:
                with run.state.busy():
                    message, until_ms = await self._look(), deadline_ms
            except NotReached:
                message, is_late, until_ms = None, False, run.state.now_ms() + 2 * RESUME_MS
            if message is not None and not (is_late and self._has_missed_deadline(message)):
                # A timeout around the call can also have expired while no node could run the job.
                if message.sent_at_ms > (call.cancel_at_ms or math.inf) + CLOCK_SKEW_MS:
                    await run.timeouts.enforce()
                return message
            if is_late:
                await run.timeouts.enforce(deadline_ms)
                return None
            wait = BranchWait(until_ms, f"waiting for {self._address.label}", is_for_message=True, call=call.id)
            await run.waits.wait(wait, self._has_arrived)

    def _has_missed_deadline(self, message: Stored) -> bool:
        # The job may resume long after its deadline, for example after a pause.
        return not self._address.rejections and message.sent_at_ms > (self._deadline_ms or 0) + CLOCK_SKEW_MS

    async def _look(self) -> Stored | None:
        address = self._address
        load = functools.partial(plain_messages.load, self._run.state.channel, has_custom_id=self._has_custom_id)
        # A rejected message stays until another one replaces it, because a deploy may make it fit.
        if (message := await load(address)) is None and address.rejections:
            self.is_rejected = True
            return await load(address._replace(rejections=address.rejections - 1))
        self.is_rejected = False
        return message

    async def _has_arrived(self) -> bool:
        with suppress(NotReached):
            return await self._look() is not None
        return False


async def send_text(
    channel: Channel, job_id: str, name: str, text: str, key: str = "", *, queued: bool = False
) -> bool:
    """Send a message from a process that lacks its type, like `Message.send`. The receiver parses the text.

    Without `queued`, the message is queued if the job has already asked for a queued message with this name.
    """
    try:
        _check_queue_name(name) if queued else check_name(name)
    except ValueError as error:
        raise ParamsInvalid(f"the message's name {name!r}: {error}") from None
    if HIDDEN in key:
        raise ParamsInvalid(f"message {name}: {HIDDEN} stands for a sensitive part of the key: send the real key")
    return await deliver(channel, _checked(Sending(job_id, name, _parse_key(key), queued, b"", text)))


def _checked(sending: Sending) -> Sending:
    if not isinstance(cast("object", sending.job_id), str) or not sending.job_id:
        raise ParamsInvalid(f"message {sending.name}: expected the id of a job, as in `Job.id`, not {sending.job_id!r}")
    if (size := len(sending.value) + len((sending.text or "").encode(errors="replace"))) > MESSAGE_MAX_BYTES:
        raise ParamsInvalid(
            f"message {sending.name}: the value has {size} bytes, and the limit is {MESSAGE_MAX_BYTES}: store the data "
            "elsewhere and send its key"
        )
    return sending


def _check_queue_name(name: object) -> str:
    if len((checked := check_name(name)).encode()) > QUEUE_NAME_MAX_BYTES:
        raise ValueError(f"expected at most {QUEUE_NAME_MAX_BYTES} bytes for a queued message")
    return checked


def _parse_key(key: object) -> str:
    try:
        return check_name(str(key) if type(key) is int else key, may_be_empty=True)
    except ValueError as error:
        raise ParamsInvalid(f"the message's key {key!r}: {error}, or an integer") from None


@functools.lru_cache(maxsize=1_000)
def _warn_of_repeat(task: str, name: str) -> None:
    LOG.warning(
        "! task %s waits for the message %s again, and gets the same value at once. To wait for a new message in each "
        "round of a loop, pass another `key=` to `receive` and `send`",
        task,
        name,
    )


def _delete(channel: Channel, address: Address) -> None:
    """Delete a message whose receiver has returned. If that fails, the message's job finishes at its next check."""
    with suppress(NotRunning):
        channel.ask_soon(CancelJob(address.message_job))
