"""Encodings for wire messages and journal records, compiled from the type hints of their dataclasses.

A *record* is a dataclass, encoded as an array of its fields in order. Where several record types are allowed, as in
`Message` or `Entry`, the id from `TYPE_IDS` comes first.

| type          | encoded as        | type              | encoded as                  |
|---------------|-------------------|-------------------|-----------------------------|
| int           | 64-bit int        | JobId             | bin of 16 bytes, big-endian |
| bool          | bool              | NodeId            | bin of 16 bytes             |
| str, bytes    | str, bin          | Enum, Literal     | its value                   |
| X or None     | X or nil          | list              | array, except as below      |
| dict          | map               | tuple, NamedTuple | array of fixed length       |
| tuple[X, ...] | like a list       | Mailbox           | bin of its packed letters   |

Three kinds of list use the compact forms from `encodings`: `list[JobId]` uses `ids`, a list of tuples or records that
begin with a JobId uses `table`, and a list of other frozen records uses `repeats`.

To add a message, write its dataclass, add it to its union, and give it the next free id in `TYPE_IDS`. You can add a
field with a default at the end of a record without a new protocol version: decoders ignore extra trailing fields and
use defaults for missing ones. Any other change requires a new version.
"""

import sys
from collections.abc import Callable, Sequence
from enum import EnumType
from functools import cache
from operator import attrgetter, itemgetter
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from msgpack import Packer, packb, unpackb

from zhero._system.errors import Bug

from ..schema.entries import RetryAt, StepCompleted
from ..schema.ids import JobId, NodeId
from ..schema.mail import NO_MAIL, Letter, Mailbox
from ..schema.records import JobRecord
from ..schema.values import SUCCEEDED, Header, JobInfo, Outcome
from . import encodings, step_states
from .encodings import Encoding, WireInvalid, type_of
from .type_ids import TYPE_IDS

_PLAIN = (int, bool, str, bytes)
_BUFFER_BYTES = 512
"""The initial size of msgpack's output buffer. The default is so large that allocating it needs a system call."""


def encoding_for(hint: Any, where: str) -> Encoding:
    """Return the encoding for a type hint. `where` names the field in error messages.

    Raises:
        Bug: The type has no encoding.
    """
    origin, args = get_origin(hint), get_args(hint)
    if hint in _PLAIN:
        return encodings.plain(hint, where)
    if hint is JobId:
        return encodings.job_id(where)
    if hint is NodeId:
        return encodings.node_id(where)
    if hint is Mailbox:
        return _mailbox(where)
    if origin is Literal:
        return encodings.choice({value: value for value in args}, where)
    if type_of(hint) is EnumType:
        values = {member.value: member for member in hint}
        return encodings.choice(values, where, attrgetter("_value_"))
    if origin is list:
        return _list_of(args[0], where)
    if origin is tuple:
        return _tuple_of(args, where)
    if origin is dict and args[0] is str:
        return encodings.dict_of(encoding_for(args[1], f"{where}[]"), where)
    if origin in (Union, UnionType):
        return _union_of(args, where)
    if _is_record(hint):
        return _record(hint)
    if hasattr(hint, "_fields"):
        return _named_tuple(hint, where)
    raise Bug(f"{where}: {hint} has no wire encoding")


def _mailbox(where: str) -> Encoding:
    """Return the encoding of a mailbox as one byte string, so that a large one travels in chunks like a payload."""
    pack, unpack = packer(list[Letter], where)
    return _converted(
        encodings.plain(bytes, where)._replace(pack=bytes, raw_type=None),
        lambda mailbox: pack([*mailbox]) if mailbox.size else b"",
        lambda data: Mailbox(unpack(data)) if data else NO_MAIL,
    )


def _tuple_of(args: tuple[Any, ...], where: str) -> Encoding:
    if args[1:] == (...,):
        return encodings.as_tuple(_list_of(args[0], where))
    return encodings.tuple_of([encoding_for(arg, f"{where}[{index}]") for index, arg in enumerate(args)], where)


def _union_of(args: tuple[Any, ...], where: str) -> Encoding:
    present = tuple(arg for arg in args if arg is not NoneType)
    encoding = (
        encoding_for(present[0], where) if len(present) == 1 else encodings.single_of(_tagged_list(present, where))
    )
    return encoding if len(present) == len(args) else encodings.optional(encoding)


def _named_tuple(hint: Any, where: str) -> Encoding:
    field_encodings = [encoding_for(field_hint, f"{where}.{name}") for name, field_hint in _hints_of(hint).items()]
    return encodings.cache_last(encodings.tuple_of(field_encodings, where, hint))


def pack_row(row: Any) -> bytes:
    """Serialize the output of an encoding with msgpack. Invalid Unicode in strings is escaped."""
    try:
        return Packer(buf_size=_BUFFER_BYTES).pack(row)
    except UnicodeEncodeError:
        return packb(row, unicode_errors="backslashreplace")


def packer(hint: Any, where: str) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return functions that convert values of one type to bytes and back, in the same format as on the wire.

    The decoding function raises `WireInvalid` for invalid input.
    """

    @cache
    def encoding() -> Encoding:
        return encoding_for(hint, where)

    def pack(value: Any) -> bytes:
        pack_one = encoding().pack
        return pack_row(value if pack_one is None else pack_one(value))

    def unpack(data: bytes) -> Any:
        try:
            raw = unpackb(data)
        except Exception as error:  # Arbitrary bytes can raise many kinds of error.
            raise WireInvalid(f"{where}: invalid msgpack: {error or type(error).__name__}") from error
        return encoding().unpack(raw)

    return pack, unpack


def _is_record(hint: Any) -> bool:
    # `is_dataclass` would force a lazy dataclass to be built.
    return isinstance(hint, type) and "__dataclass_fields__" in vars(hint)


@cache
def _evaluate_hint(module: str, text: str) -> Any:
    # Compile first: during shutdown, `eval` of a string changes the exit status after Ctrl-C on older Pythons.
    return eval(compile(text, "<string>", "eval"), vars(sys.modules[module]))


@cache
def _hints_of(kind: Any) -> dict[str, Any]:
    """Return the type of each field of a dataclass or named tuple."""
    if not _is_record(kind) or kind.__module__ == "zhero":  # A public class has left the module of its annotations.
        return get_type_hints(kind)
    # Many dataclasses have the same annotations. `_evaluate_hint` evaluates each annotation only once, whereas
    # `get_type_hints` would evaluate it for every class.
    return {name: _evaluate_hint(kind.__module__, text) for name, text in kind.__annotations__.items()}


def _compile_record(kind: Any) -> Encoding:
    if kind is StepCompleted:
        return _converted(_record(RetryAt), step_states.entry_to_wire, lambda entry: entry)
    encoding = encodings.record(
        kind, [encoding_for(field_hint, f"{kind.__name__}.{name}") for name, field_hint in _hints_of(kind).items()]
    )
    if kind is RetryAt:
        return _converted(encoding, lambda entry: entry, step_states.entry_from_wire)
    if kind is Header:  # A header is immutable, and is sent with every job.
        return encodings.cache_last(encoding)
    return _with_success_fast_path(encoding) if kind is Outcome else encoding


def _converted(encoding: Encoding, to_wire: Callable[[Any], Any], from_wire: Callable[[Any], Any]) -> Encoding:
    """Return an encoding that converts each value before it is packed, and after it is unpacked."""
    pack_converted, unpack_converted = encoding.pack, encoding.unpack
    assert pack_converted is not None

    def pack(value: Any) -> Any:
        return pack_converted(to_wire(value))

    def unpack(raw: Any) -> Any:
        return from_wire(unpack_converted(raw))

    return encoding._replace(pack=pack, unpack=unpack)


def _with_success_fast_path(encoding: Encoding) -> Encoding:
    """Wrap the encoding of a job's `Outcome` with a fast path for successful jobs."""
    # Success is the most frequent case. `cache_last` would not help, because every job that returns a value has its own
    # `Outcome`.
    pack_any, unpack_any, status, empty_result = encoding.pack, encoding.unpack, SUCCEEDED.status, SUCCEEDED.result
    assert pack_any is not None
    assert Outcome.__match_args__ == ("status", "result", "failure")  # A new field must be added below.
    success_tag, *_ = pack_any(SUCCEEDED)

    def pack(value: Outcome) -> Any:
        return (
            [success_tag, value.result, None] if value.status is status and value.failure is None else pack_any(value)
        )

    def unpack(raw: Any) -> Any:
        match raw:
            case [tag, result, None] if tag == success_tag and type_of(result) is bytes:
                return SUCCEEDED if result == empty_result else Outcome(status, result)
            case _:
                return unpack_any(raw)

    return Encoding(pack, unpack, encoding.is_collapsible)


_record: Callable[[Any], Encoding] = cache(_compile_record)
"""A cached function that returns the encoding of a dataclass. Each encoding is built when it is first needed.

Building the encodings of all classes at import would more than double the startup time.
"""


def _tagged_list(kinds: tuple[type, ...], where: str) -> Encoding:
    """Return the encoding of a list of mixed record types."""
    ids = {StepCompleted: TYPE_IDS[RetryAt], **TYPE_IDS}  # see `step_states`
    for kind in kinds:
        if kind not in ids:
            raise Bug(f"{kind.__name__} has no id in TYPE_IDS")
    return encodings.tagged_list({kind: ids[kind] for kind in kinds}, _record, where)


def _list_of(hint: Any, where: str) -> Encoding:
    if hint is JobId:
        return encodings.ids(where)
    if hint in _PLAIN:
        return encodings.plain_list(hint, where)
    if get_origin(hint) is tuple and get_args(hint)[0] is JobId:
        return _tuple_table(get_args(hint), where)
    if get_origin(hint) in (Union, UnionType) and NoneType not in get_args(hint):
        return _tagged_list(get_args(hint), where)
    if hint is JobRecord:
        return _converted(_record_table(hint), step_states.records_to_wire, step_states.records_from_wire)
    if hint is JobInfo:
        return _converted(_record_table(hint), step_states.infos_to_wire, step_states.infos_from_wire)
    if _is_record(hint):
        if [*_hints_of(hint).values()][:1] == [JobId]:
            return _record_table(hint)
        encoding = encoding_for(hint, f"{where}[]")
        return encodings.repeats(encoding, where) if encoding.is_collapsible else encodings.list_of(encoding, where)
    return encodings.list_of(encoding_for(hint, f"{where}[]"), where)


def _tuple_table(hints: Sequence[Any], where: str) -> Encoding:
    columns = [
        encodings.Column(itemgetter(index), _list_of(hint, f"{where}[]"), encoding_for(hint, where).is_collapsible)
        for index, hint in enumerate(hints)
    ]
    return encodings.table(columns, len(hints), zip, where)


def _record_table(kind: Any) -> Encoding:
    where = kind.__name__
    columns = [
        encodings.Column(
            attrgetter(name), _list_of(field_hint, f"{where}.{name}"), encoding_for(field_hint, where).is_collapsible
        )
        for name, field_hint in _hints_of(kind).items()
    ]

    return encodings.table(
        columns, encodings.required_count(kind), lambda *values: map(kind, *values, strict=False), where
    )
