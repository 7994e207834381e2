"""How a Celery message is stored as the arguments of a job.

The task receives only what is in the message, in the application's serializer. The job also has a *summary* of each
argument under the parameter's name. Lists and the dashboard show the summaries, and `unique`, limits and pauses compare
them.
"""

import inspect
import json
import zlib
from annotationlib import Format
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from functools import lru_cache
from hashlib import blake2b
from inspect import Parameter
from pathlib import PurePath
from typing import Any, cast
from uuid import UUID

import msgpack

from .contract import Message, Request, serialization, symbol_by_name, times

ID, MESSAGE, UNNAMED = "_celery_id", "_celery_message", "_celery_args"
"""The job's own arguments: Celery's task id, the message, and the positional arguments whose names are unknown."""
HIDDEN_MESSAGE = "_celery_hidden_message"
"""The argument that replaces `MESSAGE` if a later step in the message has `sensitive` arguments."""

SUMMARY_MAX_BYTES = 1_000
"""The size above which a summary has only the start and a hash of the value, so that it is not stored twice."""

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_OTHER_TYPE = 1
"""The msgpack extension code of a header value, such as a `datetime`, that only kombu's JSON can encode."""


@dataclass(slots=True)
class TaskMessage:
    """A message of Celery's protocol 2."""

    headers: dict[str, Any]
    properties: dict[str, Any]
    content_type: str
    content_encoding: str
    body: Any

    def pack(self) -> bytes:
        fields = [self.headers, self.properties, self.content_type, self.content_encoding, self.body]
        # zhero redacts parts of a sensitive argument wherever they appear. In plain text, a sensitive message would
        # therefore hide the task's id and its other arguments too.
        return zlib.compress(msgpack.packb(fields, default=_pack_other, unicode_errors="surrogatepass"), 1)

    @classmethod
    def unpack(cls, data: bytes) -> TaskMessage:
        data = zlib.decompress(data)
        return cls(*msgpack.unpackb(data, ext_hook=_unpack_other, strict_map_key=False, unicode_errors="surrogatepass"))

    @classmethod
    def of_job(cls, task: Any, params: Mapping[str, Any], job_id: str) -> TaskMessage:
        """Return a job's message. A job from zhero's own API or command line has none, and gets one here."""
        if isinstance(data := params.get(MESSAGE) or params.get(HIDDEN_MESSAGE), bytes):
            return cls.unpack(data)
        headers, properties, body, _ = task.app.amqp.as_task_v2(job_id, task.name, (), dict(params))
        properties["delivery_info"] = {"exchange": "", "routing_key": default_queue(task)}
        return cls(headers, properties, *serialization.dumps(body, task.serializer))

    def time_in(self, header: str, app: Any) -> datetime | None:
        """Return the time in the header `eta` or `expires`, or None."""
        value = self.headers.get(header)
        return times.maybe_make_aware(times.maybe_iso8601(value), app.conf.timezone) if value else None

    def to_kombu(self, accept: object = None) -> Any:
        """Return the message as a worker receives it. It decodes only the content types in `accept`, if given."""
        return Message(
            self.body,
            content_type=self.content_type,
            content_encoding=self.content_encoding,
            delivery_info=self.properties.get("delivery_info"),
            properties=self.properties,
            headers=self.headers,
            accept=accept,
        )

    def to_request(self, task: Any, accept: object = None, **options: Any) -> Any:
        """Return Celery's `Request` for this message, of the class that the task has chosen."""
        message = self.to_kombu(accept)
        if message.errors:
            message._reraise_error()
        request_class = Request if task.Request == "celery.worker.request:Request" else symbol_by_name(task.Request)
        return request_class(message, app=task.app, task=task, **options)


def _pack_other(value: object) -> Any:
    return msgpack.ExtType(_OTHER_TYPE, serialization.dumps(value, "json")[2].encode())


def _unpack_other(code: int, data: bytes) -> Any:
    return serialization.loads(data, "application/json", "utf-8", force=True)


def default_queue(task: Any) -> str:
    """Return the queue to which Celery routes the task's messages, as far as that does not depend on the call."""
    try:
        options = {key: value for key, value in task._get_exec_options().items() if value is not None}
        return str(task.app.amqp.router.route(options, task.name, (), {}, task)["queue"].name)
    except Exception:  # The application's router needs real arguments.
        return str(task.app.conf.task_default_queue)


@lru_cache(maxsize=10_000)
def parameters_of(task: Any) -> tuple[Parameter, ...]:
    """Return the parameters of a Celery task, without `self`."""
    try:
        function = getattr(task, "_orig_run", task.run)
        return tuple(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values())
    except TypeError, ValueError:
        return ()


def summarize_call(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the summary of each argument by name. `task` is None if this process does not have the task's code."""
    return {str(name): summarize(value) for name, value in name_arguments(task, args, kwargs).items()}


def name_arguments(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments by name. The positional ones whose names are unknown are under `UNNAMED`."""
    names = [] if task is None else [item.name for item in parameters_of(task) if item.kind in _POSITIONAL]
    values = {**dict(zip(names, args, strict=False)), **kwargs}
    if len(args) > len(names):
        values[UNNAMED] = args[len(names) :]
    return values


def summarize(value: object) -> Any:
    """Return a value as small, plain data. Values that differ have different summaries."""
    if value is None or type(value) in (bool, float):
        return value
    try:
        plain = to_plain(value)
        text = plain if isinstance(plain, str) else json.dumps(plain, sort_keys=True)
    except RecursionError:
        plain = text = _describe(value)
    data = text.encode(errors="backslashreplace")
    if len(data) <= SUMMARY_MAX_BYTES:
        return plain
    return f"{data[:200].decode(errors='ignore')}... ({len(data)} bytes, {blake2b(data, digest_size=16).hexdigest()})"


def to_plain(value: object) -> Any:
    """Return a value as data that JSON can encode, with a text for any other object."""
    if value is None or type(value) in (bool, float) or (type(value) is int and abs(value) < 2**63):
        return value
    if isinstance(value, str | int | date | time | Decimal | UUID | PurePath):
        return str(value).encode(errors="backslashreplace").decode()
    if isinstance(value, list | tuple):
        return [to_plain(item) for item in cast("Sequence[object]", value)]
    if isinstance(value, dict):
        items = cast("dict[object, object]", value).items()
        return {to_plain(key) if isinstance(key, str) else repr(key): to_plain(item) for key, item in items}
    return _describe(value)


def _describe(value: object) -> str:
    """Describe an object that only pickle can encode. Its `repr` alone may omit what distinguishes it from others."""
    try:
        text = repr(value)
        if isinstance(value, bytes):
            return text
        digest = blake2b(serialization.dumps(value, "pickle")[2], digest_size=8).hexdigest()
    except Exception:
        return f"<{type(value).__name__} {id(value):x}>"
    shown = type(value).__name__ if type(value).__repr__ is object.__repr__ else text
    return f"{to_plain(shown)} #{digest}"
