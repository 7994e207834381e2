"""`zhero.Message`, a typed value that is sent to a job."""

# pyright: reportPrivateUsage=false
# The members of `HubBase` are private only to keep them out of the public API of nodes and clients.

import functools
import typing
from collections.abc import Awaitable, Mapping
from typing import Any, cast, overload

from zhero._model.codec.adapter import Adapter, AnnotationMismatch, dump_part, type_name
from zhero._model.codec.annotations import AnnotationScope, adapter_for, alternatives_of, unserializable_type_name
from zhero._model.codec.changes import dump_unchanged
from zhero._model.codec.saved import Saved, dump_saved, load_saved
from zhero._model.codec.secret_types import marks_of
from zhero._model.codec.step_record import CallKind, EntryOutcome, RecordEntry
from zhero._model.codec.type_forms import is_literal, is_typed_dict
from zhero._model.codec.values import decode, encode
from zhero._model.schema.limits import KEY_MAX_LENGTH, MESSAGE_MAX_BYTES
from zhero._model.schema.mail import Letter
from zhero._model.views.redaction import HIDDEN
from zhero._runtime.channel import Channel, require_no_event_loop
from zhero._runtime.executor.lost_context import calling_scope, require_not_erased
from zhero._system.concurrency.blocking import drive
from zhero._system.errors import ParamsInvalid, StepChanged, TaskInvalid
from zhero._system.units import Duration

from ..tasks.enqueue import Prepared, prepare
from ..tasks.running_nodes import any_hub, default_node, require_hub
from ..tasks.shell_values import PARSERS, parse_as, refuses_strings
from ..tasks.task import Task
from ..tasks.template import HubBase, definition_of
from .names import check_name
from .own_calls import digest_of, once
from .readers import QUEUE_NAME_MAX_BYTES, PlainReader, reader_of
from .replay import Request
from .run import Run, run_for_wait
from .sending import Sending, deliver, deliver_or_start
from .sets import in_stable_order
from .sleeps import wait_length_ms

_SCOPE = AnnotationScope(None)
_NO_TASK = "(message)"


class Message[T]:
    """A kind of value that any process can send to a job, and for which the job can wait for any length of time.

    A message is stored once for each job, name and key, also before the job waits for it. One `receive` with that name
    and key gets it. With `queued=True`, each `send` adds a message, and each `receive` takes the next
    one. `docs/guides/messages.md` has the rules.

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

    async def send(
        self,
        job_id: str,
        value: T,
        *,
        key: str | int = "",
        start: Task | None = None,
        params: Mapping[str, Any] | None = None,
        hub: HubBase | None = None,
    ) -> bool:
        """Store the message for a job, and wake the job if it waits for it. A failed job gets it after a retry.

        Args:
            job_id: The job's id, as in `Job.id`. If an outbox has committed the job, the call waits until it exists.
            value: The value, of at most 64 KiB when encoded.
            key: Tells several messages of this kind to one job apart. For a queued message, it makes the call
                idempotent: of all calls with one key, only the first adds a message.
            start: The task of the job, whose custom id is then `job_id`. If no job has that id, or the job ends
                without reading the message, a new one starts with it.
            params: The arguments of such a new job, by name, of at most 64 KiB when encoded.
            hub: The node or client that sends the message. By default, it is the node of this process.

        Returns:
            True once the message is replicated. False if the job already has a message with this name and key, which
            stays as it is. It is therefore safe to repeat a call that has failed, unless it sends a queued
            message without a key.

        Raises:
            ParamsInvalid: The value does not fit the message's type or is too large, or `params` do not fit `start`.
            JobNotFound: The job has finished, or has never existed, and `start` is not given.
            QueueFull: The job has 10,000 unread queued messages with this name, or the cluster is full.
            JobCancelled: The calling job was erased.
            NotBound: `hub` is not given, and this process does not have exactly one running node.
            NotReached: The cluster did not reply, or cannot tell whether the job exists.
        """
        sending = self._prepare(job_id, value, key)
        hub = require_hub(hub) or default_node(f"message {self.name}", "message.send(..., hub=client)")
        return await _send(hub, sending, start, params)

    def send_sync(
        self,
        job_id: str,
        value: T,
        *,
        key: str | int = "",
        start: Task | None = None,
        params: Mapping[str, Any] | None = None,
        hub: HubBase | None = None,
    ) -> bool:
        """Send the message like `send`, from synchronous code in any process. A node of the cluster must be running."""
        require_no_event_loop("send_sync()", "use `await message.send(...)` here")
        sending, hub = self._prepare(job_id, value, key), require_hub(hub) or any_hub(_NO_TASK, None)
        return hub._channel.run_sync(_send(hub, sending, start, params))

    def _prepare(self, job_id: str, value: object, key: object) -> Sending:
        require_not_erased("send messages")  # The receiver would store the job's data again.
        try:
            data = encode(dump_unchanged(dump_part, self._adapter, value, ""), "value")
            self._encode(data)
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
            TaskInvalid: The call is inside a step, or the job has already received this plain message.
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
        reader = PlainReader(run, self.name, key)
        with reader.claim():
            async with run.call(Request(CallKind.MESSAGE, self.name, key.encode())) as call:
                if not call.saved or call.saved[-1].outcome is EntryOutcome.WAITING:
                    marked = call._replace(is_sensitive=self._is_sensitive)
                    await reader.take(marked, timeout_ms, self._parsed_types().encode(), self._encode_letter)
        if call.saved[-1].outcome is EntryOutcome.TIMED_OUT:
            raise TimeoutError(f"the message {reader.label} has not arrived in time")
        return self._value_in(run, call.saved[-1], reader.label)

    async def _receive_next(self, run: Run, timeout_ms: int | None) -> T:
        reader = reader_of(run, self.name)
        with reader.ticket() as ticket:
            async with run.call(Request(CallKind.QUEUED, self.name, b"")) as call:
                if not call.saved or call.saved[-1].outcome is EntryOutcome.WAITING:
                    marked = call._replace(is_sensitive=self._is_sensitive)
                    await reader.take(ticket, marked, timeout_ms, self._parsed_types().encode(), self._encode_letter)
            if (entry := call.saved[-1]).outcome is EntryOutcome.TIMED_OUT:
                raise TimeoutError(f"no message {self.name} has arrived in time")
            reader.pass_over(entry.letter, ticket)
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

    def _encode_letter(self, message: Letter) -> Saved:
        return self._encode(message.value, message.text)

    def _encode(self, data: bytes, text: str | None = None) -> Saved:
        """Return the saved form of a message, or raise `ValueError`. The sender may have had another type."""
        value = decode(data) if text is None else parse_as(self._type, _SCOPE, text)
        saved = dump_saved(self._adapter, value, "value")  # This validates the value, and fills in its defaults once.
        self._load(saved.data, saved.corrections)
        return saved

    # --- the type -----------------------------------------------------------------------------------------------------

    @functools.cached_property
    def _adapter(self) -> Adapter | None:
        return adapter_for(self._type, _SCOPE)

    @functools.cached_property
    def _is_sensitive(self) -> bool:
        """Whether the message has a secret name, a secret type or a field with a secret name."""
        return bool(marks_of(self.name, self._type, _SCOPE))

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


async def _send(hub: HubBase, sending: Sending, start: object, params: Mapping[str, Any] | None) -> bool:
    if start is None and params is not None:
        raise ParamsInvalid(f"message {sending.name}: `params` are for the job that it starts: pass `start` too")
    prepared = None if start is None else _prepare_start(hub, sending, start, params)

    def send(token: bytes | None) -> Awaitable[bool]:
        call = sending._replace(token=token) if token else sending
        return deliver(hub._channel, call) if prepared is None else deliver_or_start(hub, call, prepared)

    if calling_scope() is None:
        return await send(None)
    digest = digest_of([sending.job_id.encode(errors="replace"), sending.key.encode(), sending.value])
    return bool(await once(Request(CallKind.STEP, f"{sending.name}.send", digest), send))


def _prepare_start(hub: HubBase, sending: Sending, task: object, params: Mapping[str, Any] | None) -> Prepared:
    """Return the job that a message starts if necessary, or raise `ParamsInvalid`."""
    subject = f"message {sending.name}"
    if not isinstance(task, Task):
        raise ParamsInvalid(f"{subject}: start={task!r}: expected a task")
    template = task.__zhero__
    options, spec = template.options, definition_of(task).spec
    if options.key is not None or options.unique is not None or options.times_ms(0) != (0, None) or template.hub:
        raise ParamsInvalid(
            f"{subject}: `start` takes the id of the call, and cannot have `id`, `unique`, `on` or a time"
        )
    if spec.scope == "all" or spec.is_periodic:
        raise ParamsInvalid(f'{subject} cannot start the task {spec.name}, which is periodic or has scope="all"')
    if len(sending.job_id) > KEY_MAX_LENGTH:
        raise ParamsInvalid(f"{subject}: with `start`, the job's id can have at most {KEY_MAX_LENGTH} characters")
    prepared = prepare(hub, template.with_options({"id": sending.job_id}), [{} if params is None else params])
    if (size := len(prepared.params[0])) > MESSAGE_MAX_BYTES:
        raise ParamsInvalid(
            f"{subject}: `params` have {size} bytes, and the limit is {MESSAGE_MAX_BYTES}: pass a key instead"
        )
    return prepared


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
