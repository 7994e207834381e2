"""Encoding of task arguments and results as msgpack.

A decoded value is always equal (`==`) to the original. A subclass of a supported type is sent as its base type: for
example, a `StrEnum` member as a string. Any other value is rejected with the path to it, and is never converted to
something similar. Two references to one object become two equal objects.

A value is encoded once, where it is enqueued or returned, and decoded once, where it is used. A task that runs inline
gets a round-tripped copy too, so inline and queued runs behave the same.

Types that msgpack would change or reject use extension codes:

| code | type               | payload                                                                  |
|------|--------------------|--------------------------------------------------------------------------|
| 1    | int beyond 64 bits | two's complement, big-endian                                             |
| 2    | tuple              | array of its elements                                                    |
| 3, 4 | set, frozenset     | array of its elements sorted by encoding, so equal sets have equal bytes |
| 5, 7 | datetime, time     | array: ISO text, fold, offset in us or nil, zone key or nil, name or nil |
| 6    | date               | ISO text                                                                 |
| 8    | timedelta          | array: days, seconds, microseconds                                       |
| 9    | Decimal            | its text                                                                 |
| 10   | UUID               | its 16 bytes                                                             |
| -1   | datetime in UTC    | msgpack's own timestamp; read but never written                          |

A small dict takes about 0.5 us to encode or decode. The common case is one call into C, and the search for an
unsupported value runs only after a failure. Each call creates a packer, which costs 0.1 us and makes the functions
thread-safe and reentrant.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from itertools import chain
from operator import call
from typing import Any, cast
from uuid import UUID

from msgpack import ExtType, Packer, unpackb

from zhero._system.errors import ParamsInvalid
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.signals import raise_if_from_handler

from .encodings import type_of
from .zones import load_zone, zone_key

CONTAINER_MAX_DEPTH = 1024
"""The maximum nesting depth of lists and dicts, which is msgpack's own limit.

The limit also bounds the memory that malicious input can make msgpack allocate in advance. Since version 1.2.4, msgpack
preallocates at most 10,000 elements for each level of nesting.
"""
EXTENSION_MAX_DEPTH = 8
"""The maximum nesting depth of tuples and sets in a job's arguments or result.

Tuples and sets are encoded recursively, so the limit prevents a stack overflow. In the worst case, with deeply nested
lists at every level, encoding uses 3 MiB of C stack.
"""

SAME_HASH_MAX_COUNT = 100
"""The maximum number of dict keys or set elements that may share one hash.

The hashes of numbers are predictable, so hostile keys could make building a dict take quadratic time.
"""

_SMALL_BYTES = 4_096  # Too few keys fit in this size to need a hash check.
_PATH_MAX_STEPS = 12
_PATH_MAX_LENGTH = 200
_KEY_MAX_LENGTH = 40
_BUFFER_BYTES = 512  # The initial size; the buffer grows.
_MICROSECOND = timedelta(microseconds=1)

_INT_MIN, _INT_MAX = -(2**63), 2**64 - 1  # The range of msgpack's own integers.

_INT, _TUPLE, _SET, _FROZENSET, _DATETIME, _DATE, _TIME, _TIMEDELTA, _DECIMAL, _UUID = range(1, 11)

_values_of: Callable[[Any], Iterable[object]] = dict[object, object].values

_PLAIN = frozenset(
    (type(None), bool, int, float, str, bytes, datetime, date, time, timedelta, Decimal, UUID),
)
_KEY, _ELEMENT = " (a key)", " (an element)"
_HASHED = frozenset((dict, set, frozenset))
_SUPPORTED = (
    "None, bool, int, float, str, bytes, list, tuple, dict, set, frozenset, "
    "datetime, date, time, timedelta, Decimal and UUID, and also models, enums and paths if the annotations "
    "name them"
)


_idle_packers: list[Packer] = []
"""Creating a packer costs more than encoding a small value. A packer serves one call at a time, in any thread."""


def encode(value: object, name: str) -> bytes:
    """Encode the arguments or the result of a job. `name`, such as "params", is used in error messages.

    Raises:
        ParamsInvalid: The value contains something that cannot be sent. The message gives the path to it.
    """
    try:
        packer = _idle_packers.pop()
    except IndexError:
        packer = Packer(default=_PACK[0], strict_types=True, buf_size=_BUFFER_BYTES)
    try:
        data: bytes = packer.pack(value)
    except Exception as error:  # A third-party tzinfo may raise anything.
        raise_if_from_handler(error)
        reason = _explain(value, name)
        if reason:  # Drop the cause: it adds nothing, and may have a thousand stack frames.
            raise ParamsInvalid(reason) from None
        raise ParamsInvalid(f"{name} cannot be sent: {error}") from error
    if len(data) <= _BUFFER_BYTES:  # A packer never shrinks its buffer.
        _idle_packers.append(packer)
    is_long = len(data) > _LONG_BYTES
    has_markers = (
        _has_any(data, _BIN_AND_EXT_MARKERS) if is_long else data.translate(None, _BIN_AND_EXT_MARKERS) != data
    )
    if has_markers and not _is_supported(value):
        raise ParamsInvalid(_explain(value, name))
    return data


def encode_all(items: Sequence[object], name: str) -> list[bytes]:
    """Encode each of the values with msgpack. This is faster than calling `encode` for each value.

    Raises:
        ParamsInvalid: One of the values cannot be serialized.
    """
    if len(items) == 1:
        return [encode(items[0], name)]
    # Creating a packer costs as much as encoding a small value, so all values share one packer.
    pack: Callable[[object], bytes] = Packer(default=_PACK[0], strict_types=True, buf_size=_BUFFER_BYTES).pack
    try:
        encoded = [*map(pack, items)]
    except Exception as error:  # The slow path below finds the value and the reason.
        raise_if_from_handler(error)
    else:
        pairs = () if _are_flat(items) else zip(items, encoded, strict=True)
        if _is_supported([value for value, data in pairs if data.translate(None, _BIN_AND_EXT_MARKERS) != data]):
            return encoded
    return [encode(value, name) for value in items]


def decode(data: bytes) -> Any:
    """Decode a value that `encode` produced.

    Raises:
        ParamsInvalid: The bytes are not a valid encoding.
    """
    try:
        if len(data) <= _SMALL_BYTES:  # The common case, twice for every job.
            return unpackb(data, ext_hook=_UNPACK[0], strict_map_key=False, timestamp=3)
        return _decode_checked(data, 0)
    except Exception as error:  # Arbitrary bytes can raise many kinds of error.
        raise_if_from_handler(error)
        raise ParamsInvalid(f"the bytes are not a valid encoded value: {error or type(error).__name__}") from error


def decode_dict(data: bytes) -> dict[str, Any] | None:
    """Decode job arguments. Return None if they are no dict or are invalid, as those of a later release may be."""
    try:
        values = decode(data)
    except ParamsInvalid:
        return None
    return cast("dict[str, Any]", values) if isinstance(values, dict) else None


def _decode_checked(data: bytes, extension_depth: int) -> Any:
    hook = _UNPACK[extension_depth]
    # Only extension types need a hash check. String and bytes hashes are randomized, and at most about 200 plain 64-bit
    # numbers can share a hash.
    if len(data) <= _SMALL_BYTES or not _has_any(data, _EXT_MARKERS):
        return unpackb(data, ext_hook=hook, strict_map_key=False, timestamp=3)
    return unpackb(data, ext_hook=hook, strict_map_key=False, timestamp=3, object_pairs_hook=_dict_of)


def _has_any(data: bytes, markers: bytes) -> bool:
    """Return whether one of the bytes in `markers` occurs in `data`."""
    if len(data) <= _LONG_BYTES:
        return len(data.translate(None, markers)) != len(data)
    return any(map(data.__contains__, markers))  # Several searches are much faster than one copy of long data.


def _dict_of(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    _check_hashes([key for key, _ in pairs])
    return dict(pairs)


def _check_hashes(keys: Collection[Any]) -> None:
    if len(keys) > SAME_HASH_MAX_COUNT and max(Counter(map(hash, keys)).values()) > SAME_HASH_MAX_COUNT:
        raise ValueError(f"more than {SAME_HASH_MAX_COUNT} keys or elements have the same hash")


# --- encoding ---------------------------------------------------------------------------------------------------------


def _pack_datetime(value: datetime | time) -> bytes:
    zone, offset, key = value.tzinfo, value.utcoffset(), zone_key(value)
    name = None
    if zone is not None and key is None:
        if offset is None:
            raise ValueError("the value's time zone has no fixed offset")
        name = value.tzname()
        if name == timezone(offset).tzname(None):
            name = None
    offset_us = None if offset is None else offset // _MICROSECOND
    return _plain_bytes([value.replace(tzinfo=None).isoformat(), value.fold, offset_us, key, name])


def _plain_bytes(value: list[Any]) -> bytes:
    packed: bytes = Packer(buf_size=_BUFFER_BYTES).pack(value)
    return packed


_PACK_PLAIN: dict[type, tuple[int, Callable[[Any], bytes]]] = {
    int: (_INT, lambda value: value.to_bytes(value.bit_length() // 8 + 1, signed=True)),
    datetime: (_DATETIME, _pack_datetime),
    date: (_DATE, lambda value: value.isoformat().encode()),
    time: (_TIME, _pack_datetime),
    timedelta: (_TIMEDELTA, lambda value: _plain_bytes([value.days, value.seconds, value.microseconds])),
    Decimal: (_DECIMAL, lambda value: str(value).encode()),
    UUID: (_UUID, lambda value: value.bytes),
}

_PACK_NESTED: dict[type, int] = {tuple: _TUPLE, set: _SET, frozenset: _FROZENSET}


def _to_base_datetime(base: type[datetime], value: datetime) -> datetime:
    date_and_time = (value.year, value.month, value.day, value.hour, value.minute, value.second, value.microsecond)
    converted = base(*date_and_time, value.tzinfo, fold=value.fold)
    if converted != value:
        raise ValueError("the value has sub-microsecond precision, which datetime cannot store")
    return converted


def _to_base_timedelta(base: type[timedelta], value: timedelta) -> timedelta:
    converted = base(value.days, value.seconds, value.microseconds)
    if converted != value:
        raise ValueError("the value has sub-microsecond precision, which timedelta cannot store")
    return converted


# The converters receive the type as an argument, because libraries that freeze time replace the names `datetime` and
# `date` in every module.
_BASE_CONVERTERS: dict[type, Callable[[Any, Any], Any]] = {
    str: lambda base, value: base.__str__(value),
    int: lambda base, value: base.__int__(value),
    float: lambda base, value: base.__float__(value),
    bytes: lambda base, value: base.__bytes__(value),
    dict: lambda base, value: base(base.items(value) if isinstance(value, base) else value),
    **dict.fromkeys((list, tuple, set, frozenset), lambda base, value: base(base.__iter__(value))),
    datetime: _to_base_datetime,
    date: lambda base, value: base(value.year, value.month, value.day),
    time: lambda base, value: base(
        value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold
    ),
    timedelta: _to_base_timedelta,
    Decimal: lambda base, value: base(value),
    UUID: lambda base, value: base(int=value.int),
}
"""For each supported type, a function that converts an instance of a subclass to that type."""
_call: Callable[[Any, Any], Any] = call  # pyright: ignore[reportAssignmentType]  # pyright cannot infer it
_BUILT_FROM_FIELDS = frozenset((datetime, date, time, timedelta, UUID))


def supported_type(kind: type) -> type | None:
    """Return `kind` or its nearest base class that zhero can serialize, or None if there is none."""
    if kind in _PLAIN:
        return kind
    if kind is ExtType:  # It derives from tuple, but the packer would not send it as one.
        return None
    if issubclass(kind, frozendict):  # It does not derive from dict, but the packer sends it as one.
        return dict
    return next((base for base in kind.__mro__ if base in _BASE_CONVERTERS), None)


def _to_base_type(value: Any) -> Any:
    """Convert an instance of a subclass to its supported base type. Return any other value unchanged."""
    kind = supported_type(type_of(value))
    return value if kind is None or kind is type_of(value) else _BASE_CONVERTERS[kind](kind, value)


def to_subclass(kind: type, value: Any) -> Any:
    """Convert a value to `kind`, a subclass of its type. Return the original if the result would not equal it."""
    if isinstance(value, kind) or supported_type(kind) is not type_of(value):
        return value
    make: Callable[[Any, Any], Any] = (
        _BASE_CONVERTERS[type_of(value)] if type_of(value) in _BUILT_FROM_FIELDS else _call
    )
    try:
        converted = make(kind, value)
    except Exception as error:  # The subclass may have a different constructor.
        raise_if_from_handler(error)
        return value
    return converted if converted == value else value


def _pack_extended(extension_depth: int, value: Any) -> Any:
    """Convert a value that msgpack cannot represent exactly to a msgpack extension type or to its base type.

    `extension_depth` is the number of tuples and sets that enclose the value.
    """
    kind = type_of(value)
    plain = _PACK_PLAIN.get(kind)
    if plain is not None:
        return ExtType(plain[0], plain[1](value))
    if kind not in _PACK_NESTED:
        base_value = _to_base_type(value)
        if base_value is value:
            raise TypeError(f"unsupported type {kind.__name__}")
        if type_of(base_value) in _EXTENDED_TYPES and not (
            type_of(base_value) is int and _INT_MIN <= base_value <= _INT_MAX
        ):
            return _pack_extended(extension_depth, base_value)
        return base_value
    if extension_depth == EXTENSION_MAX_DEPTH:
        raise ValueError("nested too deeply")
    packer = Packer(default=_PACK[extension_depth + 1], strict_types=True, buf_size=_BUFFER_BYTES)
    if kind is tuple:
        return ExtType(_TUPLE, packer.pack(list(value)))
    return ExtType(_PACK_NESTED[kind], packer.pack(sorted(value, key=packer.pack)))


_EXTENDED_TYPES = _PACK_PLAIN.keys() | _PACK_NESTED.keys()
_PACK = [partial(_pack_extended, extension_depth) for extension_depth in range(EXTENSION_MAX_DEPTH + 1)]


# --- decoding ---------------------------------------------------------------------------------------------------------


def _unpack_datetime(kind: type[datetime] | type[time], payload: bytes) -> datetime | time:
    text, fold, offset_us, key, name = unpackb(payload)
    value = kind.fromisoformat(text).replace(fold=fold)
    if offset_us is not None:
        offset = timedelta(microseconds=offset_us)
        value = value.replace(tzinfo=timezone(offset) if name is None else timezone(offset, name))
    return value if key is None else _in_zone(value, key)


def _in_zone(value: datetime | time, key: str) -> datetime | time:
    """Return a copy of a datetime or time in the time zone named `key`.

    Return the value unchanged, with its fixed UTC offset, if this host does not know the zone or the zone gives a
    different offset.
    """
    try:
        zoned = value.replace(tzinfo=load_zone(key))
    except LookupError, ValueError, OSError:
        if value.tzinfo is None:
            raise
        return value
    return zoned if zoned.utcoffset() == value.utcoffset() else value


def _unpack_timedelta(payload: bytes) -> timedelta:
    days, seconds, microseconds = unpackb(payload)
    return timedelta(days, seconds, microseconds)


_UNPACK_PLAIN: dict[int, Callable[[bytes], Any]] = {
    _INT: lambda payload: int.from_bytes(payload, signed=True),
    _DATETIME: partial(_unpack_datetime, datetime),
    _DATE: lambda payload: date.fromisoformat(payload.decode()),
    _TIME: partial(_unpack_datetime, time),
    _TIMEDELTA: _unpack_timedelta,
    _DECIMAL: lambda payload: Decimal(payload.decode()),
    _UUID: lambda payload: UUID(bytes=payload),
}

_UNPACK_NESTED: dict[int, Callable[[Any], Any]] = {_TUPLE: tuple, _SET: set, _FROZENSET: frozenset}


def _unpack_extended(extension_depth: int, code: int, payload: bytes) -> Any:
    plain = _UNPACK_PLAIN.get(code)
    if plain is not None:
        return plain(payload)
    if code not in _UNPACK_NESTED:
        raise ValueError(f"unknown code {code}")
    if extension_depth == EXTENSION_MAX_DEPTH:
        raise ValueError("nested too deeply")
    elements = _decode_checked(payload, extension_depth + 1)
    if type(elements) is not list:
        raise ValueError(f"the msgpack extension with code {code} does not contain a list of elements")
    if code != _TUPLE:
        _check_hashes(elements)  # pyright: ignore[reportUnknownArgumentType]
    return _UNPACK_NESTED[code](elements)


_UNPACK = [partial(_unpack_extended, extension_depth) for extension_depth in range(EXTENSION_MAX_DEPTH + 1)]


# --- unsupported values -----------------------------------------------------------------------------------------------

_LONG_BYTES = 64 * 1024
_EXT_MARKERS = bytes((*range(0xC7, 0xCA), *range(0xD4, 0xD9)))
"""The byte values that can start a msgpack extension type."""
_BIN_AND_EXT_MARKERS = bytes(range(0xC4, 0xC7)) + _EXT_MARKERS
"""The byte values that can start a msgpack binary string or extension type.

msgpack encodes `bytearray`, `memoryview` and `ExtType` in these formats, but zhero must reject those types. The slow
search for such values is needed only if the encoded data contains one of these bytes.
"""


def _are_flat(values: Sequence[Any]) -> bool:
    """Return whether all values are dicts with string keys and scalar values, which is the usual case.

    For speed, the check runs no Python code for each item.
    """
    return (
        {*map(type_of, values)} == {dict}
        and _PLAIN.issuperset(map(type_of, chain.from_iterable(map(_values_of, values))))
        and {*map(type_of, chain.from_iterable(values))} <= {str}
    )


def _is_supported(value: object) -> bool:
    """Return whether zhero supports every part of a value, so that encoding and decoding preserve the value.

    The value must not contain a reference cycle. A value that msgpack has encoded successfully has no cycle.
    """
    pending: list[Any] = [value]
    for item in pending:  # The list grows during the iteration.
        if type_of(item) in _PLAIN:
            continue
        if type_of(item) not in _BASE_CONVERTERS:
            if isinstance(item, frozendict):  # Only the slow search knows whether it is part of a key.
                return not _explain(value, "")
            item = _to_base_type(item)
        kind = type_of(item)
        if kind in _HASHED and len(item) > SAME_HASH_MAX_COUNT and _hash_problem(item):
            return False
        if kind is dict:
            pending += item
            pending += item.values()
        elif kind is list or kind in _PACK_NESTED:
            pending += item
        elif kind not in _PLAIN:
            return False
    return True


@dataclass(slots=True)
class _Location:
    """The position of one element inside a nested value, for use in error messages.

    Attributes:
        step: The element's key or index in its container, as display text.
        parent: The position of the container, or None for the outermost value.
        container_depth: The nesting depth that is compared with `CONTAINER_MAX_DEPTH`, the limit for lists and dicts.
        extension_depth: The nesting depth that is compared with `EXTENSION_MAX_DEPTH`, the limit for tuples and sets.
    """

    value: Any
    step: str
    parent: _Location | None
    container_depth: int
    extension_depth: int


def _explain(value: object, name: str) -> str:
    """Return the location of the first part of a value that cannot be serialized, with the reason, or else ""."""
    stack: list[Iterator[_Location]] = [iter((_Location(value, name, None, 0, 0),))]
    while stack:
        location = next(stack[-1], None)
        if location is None:
            stack.pop()
            continue
        problem = _problem_at(location)
        if problem:
            return f"{_path(location)}: {problem}"
        stack.append(_children(location))
    return ""


def _problem_at(location: _Location) -> str:
    value = location.value
    kind = supported_type(type_of(value))
    if kind is None:
        return f"a value of type {type_of(value).__qualname__} cannot be sent; the supported types are {_SUPPORTED}"
    if kind in _PLAIN:
        return _scalar_problem(value)
    part = location
    while part.parent is not None:
        if part.parent.value is value:
            return "contains itself"
        if kind is dict and part.step in (_KEY, _ELEMENT):
            return "a mapping is sent as a dict, which is unhashable: use a tuple of its items"
        part = part.parent
    if location.container_depth >= CONTAINER_MAX_DEPTH:
        return f"lists and dicts are nested deeper than {CONTAINER_MAX_DEPTH} levels"
    if kind in _PACK_NESTED and location.extension_depth >= EXTENSION_MAX_DEPTH:
        return f"tuples and sets are nested deeper than {EXTENSION_MAX_DEPTH} levels"
    return _hash_problem(value) if kind in _HASHED else ""


def _hash_problem(value: Any) -> str:
    try:
        _check_hashes(value)
    except ValueError as error:
        return str(error)
    return ""


def _scalar_problem(value: Any) -> str:
    try:
        Packer(default=_PACK[0], strict_types=True, buf_size=_BUFFER_BYTES).pack(value)
    except UnicodeEncodeError:
        return "text with lone surrogates cannot be sent, because it is not valid Unicode"
    except Exception as error:
        return f"this {type(value).__name__} cannot be sent: {error}"
    return ""


def _children(location: _Location) -> Iterator[_Location]:
    value = location.value
    kind = supported_type(type_of(value))
    if kind is dict:
        for key, item in value.items():
            yield _Location(key, _KEY, location, location.container_depth + 1, location.extension_depth)
            yield _Location(
                item, f"[{_key_text(key)}]", location, location.container_depth + 1, location.extension_depth
            )
    elif kind is list:
        for index, item in enumerate(value):
            yield _Location(item, f"[{index}]", location, location.container_depth + 1, location.extension_depth)
    elif kind is tuple:
        for index, item in enumerate(value):
            yield _Location(item, f"[{index}]", location, 1, location.extension_depth + 1)
    elif kind in _PACK_NESTED:
        for item in value:
            yield _Location(item, _ELEMENT, location, 0, location.extension_depth + 1)


def _key_text(key: Any) -> str:
    text = repr(key)
    return text if len(text) <= _KEY_MAX_LENGTH else text[:_KEY_MAX_LENGTH] + "..."


def _path(location: _Location) -> str:
    steps: list[str] = []
    parent: _Location | None = location
    while parent is not None:
        steps.append(parent.step)
        parent = parent.parent
    if len(steps) > _PATH_MAX_STEPS:  # `steps` ends at the root.
        steps = ["...", *steps[-_PATH_MAX_STEPS:]]
    text = "".join(reversed(steps))
    return text if len(text) <= _PATH_MAX_LENGTH else text[:_PATH_MAX_LENGTH] + "..."
