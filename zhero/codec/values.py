"""Params and results <-> bytes: what a task receives equals what was passed, or the caller is told at once.

A value is encoded once, where it is enqueued or returned, and decoded once, where it is used; in between it is bytes.
A task that runs inline gets the same round-tripped copy, so inline and queued runs can't differ. The bytes are
msgpack, and what msgpack would change on the way (tuples into lists, sets, dates, integers beyond 64 bits) has a
code of its own.

What is received is equal (`==`) to what was sent. So a value whose type derives from one of those below travels as that
one: a `FakeDatetime` of freezegun as a `datetime`, a member of a `StrEnum` as its text. Anything else is refused with
the path to it, never turned into something alike.

| code | type               | payload                                                                  |
|------|--------------------|--------------------------------------------------------------------------|
| 1    | int beyond 64 bits | two's complement, big-endian                                             |
| 2    | tuple              | array of its elements                                                    |
| 3, 4 | set, frozenset     | array of its elements, ordered by their bytes: equal sets are equal bytes |
| 5, 7 | datetime, time     | array: ISO text, fold, offset in us or nil, zone key or nil, name or nil  |
| 6    | date               | ISO text                                                                 |
| 8    | timedelta          | array: days, seconds, microseconds                                       |
| 9    | Decimal            | its text                                                                 |
| 10   | UUID               | its 16 bytes                                                             |
| -1   | datetime in UTC    | msgpack's own timestamp: read, never written                             |

A zone travels as its key (`zones`) together with the offset of that moment. Where the key is unknown or has other
rules, the moment stays right and the zone becomes that fixed offset. Two references to one object become two equal
objects.

Bounds: lists and dicts nest `LEVELS_MAX` deep (msgpack's own stack), tuples and sets `NESTED_MAX` deep in one
another, because each of those costs a packer of its own and its C stack. Decoding preallocates at most 10,000 places
a level (msgpack since 1.2.4), so hostile bytes can't ask for more than those levels hold. Numbers, and what is made of
them, have hashes that anybody can work out: keys that all have one and the same would make a dict quadratic, so there
are `SAME_HASH_MAX` of them at most. Texts and bytes have hashes that nobody knows; and of plain numbers alone, 64 bits
long, no more than some 200 can share one, so only where there are others is it looked.

Cost: 0.5 us to encode a small dict, 0.5 us to decode it. The happy path is one call into C; the path to a culprit is
looked for only after a failure. A fresh packer per call costs 0.1 us and makes threads and nesting no concern.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from itertools import chain
from operator import call
from typing import Any
from uuid import UUID

from msgpack import ExtType, Packer, unpackb

from ..core.lazy_dataclass import dataclass
from ..errors import ParamsInvalid
from .zones import in_database, key_of

LEVELS_MAX = 1024
"""Levels of lists and dicts."""
NESTED_MAX = 8
"""Tuples and sets in one another; with `LEVELS_MAX` lists in each, they take 3 MiB of C stack."""

SAME_HASH_MAX = 100
"""Keys of a dict, or elements of a set, that have the same hash."""

_SMALL_BYTES = 4_096  # at most some hundred keys, so nobody needs to look at their hashes
_PATH_MAX_STEPS = 12
_PATH_MAX_LENGTH = 200
_KEY_MAX_LENGTH = 40
_BUFFER_BYTES = 512  # to begin with; it grows
_MICROSECOND = timedelta(microseconds=1)

_INT_MIN, _INT_MAX = -(2**63), 2**64 - 1  # what msgpack has a type for

_INT, _TUPLE, _SET, _FROZENSET, _DATETIME, _DATE, _TIME, _TIMEDELTA, _DECIMAL, _UUID = range(1, 11)

_type_of: Callable[[object], type[object]] = type  # so that checkers know what `type` of an `Any` is
_values_of: Callable[[Any], Iterable[object]] = dict[object, object].values

_PLAIN = frozenset(
    (type(None), bool, int, float, str, bytes, datetime, date, time, timedelta, Decimal, UUID),
)
_HASHED = frozenset((dict, set, frozenset))
_SUPPORTED = (
    "None, bool, int, float, str, bytes, list, tuple, dict, set, frozenset, "
    "datetime, date, time, timedelta, Decimal and UUID; and where a task is annotated with them models, enums and paths"
)


def encode(value: object, name: str) -> bytes:
    """The bytes of a value.

    Args:
        value: what a task is to receive, or has returned.
        name: what errors call it, such as "params".

    Raises:
        ParamsInvalid: it holds what can't be sent; the message names the path to it.
    """
    try:
        data: bytes = Packer(default=_PACK[0], strict_types=True, buf_size=_BUFFER_BYTES).pack(value)
    except Exception as error:  # a foreign tzinfo may raise anything
        why = _explain(value, name)
        if why:  # says all; what lies below is up to a thousand frames of the packer
            raise ParamsInvalid(why) from None
        raise ParamsInvalid(f"{name} can't be sent: {error}") from error
    if data.translate(None, _STRANGE) != data and not _is_supported(value):
        raise ParamsInvalid(_explain(value, name))
    return data


def encode_all(values: Iterable[object], name: str) -> list[bytes]:
    """The bytes of each; with one packer, whose making costs as much as a small value.

    Raises:
        ParamsInvalid: as `encode`, for the first that can't be sent.
    """
    given = [*values]
    pack: Callable[[object], bytes] = Packer(default=_PACK[0], strict_types=True, buf_size=_BUFFER_BYTES).pack
    try:
        encoded = [*map(pack, given)]
    except Exception:  # which one it was, and why, is found below
        pass
    else:
        pairs = () if _are_flat(given) else zip(given, encoded, strict=True)
        if _is_supported([value for value, data in pairs if data.translate(None, _STRANGE) != data]):
            return encoded
    return [encode(value, name) for value in given]


def decode(data: bytes) -> Any:
    """The value behind `encode`.

    Raises:
        ParamsInvalid: the bytes are not what `encode` makes.
    """
    try:
        if len(data) <= _SMALL_BYTES:  # nearly all, and each job has two
            return unpackb(data, ext_hook=_UNPACK[0], strict_map_key=False, timestamp=3)
        return _decoded(data, 0)
    except Exception as error:  # whatever bytes may cause: too short, no text, no date, an unhashable key
        raise ParamsInvalid(f"these bytes are no encoded value: {error or type(error).__name__}") from error


def _decoded(data: bytes, nested: int) -> Any:
    hook = _UNPACK[nested]
    if len(data) <= _SMALL_BYTES or len(data.translate(None, _EXTENDED)) == len(data):
        return unpackb(data, ext_hook=hook, strict_map_key=False, timestamp=3)
    return unpackb(data, ext_hook=hook, strict_map_key=False, timestamp=3, object_pairs_hook=_dict_of)


def _dict_of(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    _check_hashes([key for key, _ in pairs])
    return dict(pairs)


def _check_hashes(keys: Collection[Any]) -> None:
    if len(keys) > SAME_HASH_MAX and max(Counter(map(hash, keys)).values()) > SAME_HASH_MAX:
        raise ValueError(f"more than {SAME_HASH_MAX} keys or elements have the same hash")


# --- to bytes -----------------------------------------------------------------------------------------------------


def _pack_moment(value: datetime | time) -> bytes:
    zone, offset, key = value.tzinfo, value.utcoffset(), key_of(value)
    name = None
    if zone is not None and key is None:
        if offset is None:
            raise ValueError("its time zone has no fixed offset")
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
    datetime: (_DATETIME, _pack_moment),
    date: (_DATE, lambda value: value.isoformat().encode()),
    time: (_TIME, _pack_moment),
    timedelta: (_TIMEDELTA, lambda value: _plain_bytes([value.days, value.seconds, value.microseconds])),
    Decimal: (_DECIMAL, lambda value: str(value).encode()),
    UUID: (_UUID, lambda value: value.bytes),
}

_PACK_NESTED: dict[type, int] = {tuple: _TUPLE, set: _SET, frozenset: _FROZENSET}


def _based_moment(base: type[datetime], value: datetime) -> datetime:
    date_and_time = (value.year, value.month, value.day, value.hour, value.minute, value.second, value.microsecond)
    made = base(*date_and_time, value.tzinfo, fold=value.fold)
    if made != value:
        raise ValueError("it is more exact than a datetime")
    return made


def _based_timedelta(base: type[timedelta], value: timedelta) -> timedelta:
    made = base(value.days, value.seconds, value.microseconds)
    if made != value:
        raise ValueError("it is more exact than a timedelta")
    return made


# The types stand in a table, and their makers are told them, because a library that freezes time puts its own types in
# the place of `datetime` and `date` in every module.
_BASED: dict[type, Callable[[Any, Any], Any]] = {
    str: lambda base, value: base.__str__(value),
    int: lambda base, value: base.__int__(value),
    float: lambda base, value: base.__float__(value),
    bytes: lambda base, value: base.__bytes__(value),
    dict: lambda base, value: base(base.items(value)),
    **dict.fromkeys((list, tuple, set, frozenset), lambda base, value: base(base.__iter__(value))),
    datetime: _based_moment,
    date: lambda base, value: base(value.year, value.month, value.day),
    time: lambda base, value: base(
        value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold
    ),
    timedelta: _based_timedelta,
    Decimal: lambda base, value: base(value),
    UUID: lambda base, value: base(int=value.int),
}
"""Supported type -> makes one of what derives from it."""
_call: Callable[[Any, Any], Any] = call  # pyright: ignore[reportAssignmentType] can't solve it
_MADE_BY_PARTS = frozenset((datetime, date, time, timedelta, UUID))


def supported_type(kind: type) -> type | None:
    """The supported type that this is, or derives from."""
    if kind in _PLAIN:
        return kind
    if kind is ExtType:  # a tuple, that the packer would not take for one
        return None
    return next((base for base in kind.__mro__ if base in _BASED), None)


def _based(value: Any) -> Any:
    """A value as the supported type that it derives from; itself if it is of one, or there is none."""
    kind = supported_type(_type_of(value))
    return value if kind is None or kind is _type_of(value) else _BASED[kind](kind, value)


def as_derived(kind: type, value: Any) -> Any:
    """A value as a type that derives from its own; itself where that makes no equal one."""
    if isinstance(value, kind) or supported_type(kind) is not _type_of(value):
        return value
    make: Callable[[Any, Any], Any] = _BASED[_type_of(value)] if _type_of(value) in _MADE_BY_PARTS else _call
    try:
        made = make(kind, value)
    except Exception:  # whatever it wants to be made of
        return value
    return made if made == value else value


def _pack_extended(nested: int, value: Any) -> Any:
    """What msgpack can't keep as it is, as something it can; `nested`: how many tuples and sets it is in."""
    kind = _type_of(value)
    plain = _PACK_PLAIN.get(kind)
    if plain is not None:
        return ExtType(plain[0], plain[1](value))
    if kind not in _PACK_NESTED:
        based = _based(value)
        if based is value:
            raise TypeError(f"unsupported type {kind.__name__}")
        if _type_of(based) in _EXTENDED_TYPES and not (_type_of(based) is int and _INT_MIN <= based <= _INT_MAX):
            return _pack_extended(nested, based)
        return based
    if nested == NESTED_MAX:
        raise ValueError("nested too deep")
    packer = Packer(default=_PACK[nested + 1], strict_types=True, buf_size=_BUFFER_BYTES)
    if kind is tuple:
        return ExtType(_TUPLE, packer.pack(list(value)))
    return ExtType(_PACK_NESTED[kind], packer.pack(sorted(value, key=packer.pack)))


_EXTENDED_TYPES = _PACK_PLAIN.keys() | _PACK_NESTED.keys()
_PACK = [partial(_pack_extended, nested) for nested in range(NESTED_MAX + 1)]


# --- from bytes ---------------------------------------------------------------------------------------------------


def _unpack_moment(kind: type[datetime] | type[time], payload: bytes) -> datetime | time:
    text, fold, offset_us, key, name = unpackb(payload)
    value = kind.fromisoformat(text).replace(fold=fold)
    if offset_us is not None:
        offset = timedelta(microseconds=offset_us)
        value = value.replace(tzinfo=timezone(offset) if name is None else timezone(offset, name))
    return value if key is None else _in_zone(value, key)


def _in_zone(value: datetime | time, key: str) -> datetime | time:
    """In that zone, if it is known here and agrees on the offset; else as it is."""
    try:
        placed = value.replace(tzinfo=in_database(key))
    except (LookupError, ValueError, OSError):
        if value.tzinfo is None:
            raise
        return value
    return placed if placed.utcoffset() == value.utcoffset() else value


def _unpack_timedelta(payload: bytes) -> timedelta:
    days, seconds, microseconds = unpackb(payload)
    return timedelta(days, seconds, microseconds)


_UNPACK_PLAIN: dict[int, Callable[[bytes], Any]] = {
    _INT: lambda payload: int.from_bytes(payload, signed=True),
    _DATETIME: partial(_unpack_moment, datetime),
    _DATE: lambda payload: date.fromisoformat(payload.decode()),
    _TIME: partial(_unpack_moment, time),
    _TIMEDELTA: _unpack_timedelta,
    _DECIMAL: lambda payload: Decimal(payload.decode()),
    _UUID: lambda payload: UUID(bytes=payload),
}

_UNPACK_NESTED: dict[int, Callable[[Any], Any]] = {_TUPLE: tuple, _SET: set, _FROZENSET: frozenset}


def _unpack_extended(nested: int, code: int, payload: bytes) -> Any:
    plain = _UNPACK_PLAIN.get(code)
    if plain is not None:
        return plain(payload)
    if code not in _UNPACK_NESTED:
        raise ValueError(f"unknown code {code}")
    if nested == NESTED_MAX:
        raise ValueError("nested too deep")
    elements = _decoded(payload, nested + 1)
    if type(elements) is not list:
        raise ValueError(f"code {code} without a list of elements")
    if code != _TUPLE:
        _check_hashes(elements)  # pyright: ignore[reportUnknownArgumentType]
    return _UNPACK_NESTED[code](elements)


_UNPACK = [partial(_unpack_extended, nested) for nested in range(NESTED_MAX + 1)]


# --- what can't be sent -------------------------------------------------------------------------------------------

_EXTENDED = bytes((*range(0xC7, 0xCA), *range(0xD4, 0xD9)))
"""First bytes of msgpack's ext."""
_STRANGE = bytes(range(0xC4, 0xC7)) + _EXTENDED
"""First bytes of msgpack's bin and ext. Where none occurs, nothing has slipped through: the packer takes a bytearray
or memoryview for bytes and lets an `ExtType` of the caller's pass, whatever `strict_types` says."""


def _are_flat(values: list[Any]) -> bool:
    """Whether all are dicts of plain values under texts, as most params are. Cost: no call of Python for any."""
    return (
        {*map(_type_of, values)} == {dict}
        and _PLAIN.issuperset(map(_type_of, chain.from_iterable(map(_values_of, values))))
        and {*map(_type_of, chain.from_iterable(values))} <= {str}
    )


def _is_supported(value: object) -> bool:
    """Whether a value that the packer has taken, so is finite, holds only what comes back as it was."""
    waiting: list[Any] = [value]
    for one in waiting:  # it grows meanwhile
        if _type_of(one) in _PLAIN:
            continue
        if _type_of(one) not in _BASED:
            one = _based(one)
        kind = _type_of(one)
        if kind in _HASHED and len(one) > SAME_HASH_MAX and _fault_of_hashes(one):
            return False
        if kind is dict:
            waiting += one
            waiting += one.values()
        elif kind is list or kind in _PACK_NESTED:
            waiting += one
        elif kind not in _PLAIN:
            return False
    return True


@dataclass(slots=True)
class _Place:
    """A value on the way down from the root. `levels`, `nested`: as the limits count them."""

    value: Any
    step: str
    above: _Place | None
    levels: int
    nested: int


def _explain(value: object, name: str) -> str:
    """Why a value can't be sent, with the path to the first culprit; empty if none is found."""
    ways: list[Iterator[_Place]] = [iter((_Place(value, name, None, 0, 0),))]
    while ways:
        place = next(ways[-1], None)
        if place is None:
            ways.pop()
            continue
        fault = _fault(place)
        if fault:
            return f"{_path(place)}: {fault}"
        ways.append(_inside(place))
    return ""


def _fault(place: _Place) -> str:
    value = place.value
    kind = supported_type(_type_of(value))
    if kind is None:
        return f"a value of type {_type_of(value).__qualname__} can't be sent; supported are {_SUPPORTED}"
    if kind in _PLAIN:
        return _fault_of_plain(value)
    above = place.above
    while above is not None:
        if above.value is value:
            return "contains itself"
        above = above.above
    if place.levels >= LEVELS_MAX:
        return f"lists and dicts are nested deeper than {LEVELS_MAX}"
    if kind in _PACK_NESTED and place.nested >= NESTED_MAX:
        return f"tuples and sets are nested deeper than {NESTED_MAX}"
    return _fault_of_hashes(value) if kind in _HASHED else ""


def _fault_of_hashes(value: Any) -> str:
    try:
        _check_hashes(value)
    except ValueError as error:
        return str(error)
    return ""


def _fault_of_plain(value: Any) -> str:
    try:
        Packer(default=_PACK[0], strict_types=True, buf_size=_BUFFER_BYTES).pack(value)
    except UnicodeEncodeError:
        return "text with lone surrogates can't be sent"
    except Exception as error:
        return f"this {type(value).__name__} can't be sent: {error}"
    return ""


def _inside(place: _Place) -> Iterator[_Place]:
    value = place.value
    kind = supported_type(_type_of(value))
    if kind is dict:
        for key, item in value.items():
            yield _Place(key, " (a key)", place, place.levels + 1, place.nested)
            yield _Place(item, f"[{_key_text(key)}]", place, place.levels + 1, place.nested)
    elif kind is list:
        for index, item in enumerate(value):
            yield _Place(item, f"[{index}]", place, place.levels + 1, place.nested)
    elif kind is tuple:
        for index, item in enumerate(value):
            yield _Place(item, f"[{index}]", place, 1, place.nested + 1)
    elif kind in _PACK_NESTED:
        for item in value:
            yield _Place(item, " (an element)", place, 0, place.nested + 1)


def _key_text(key: Any) -> str:
    text = repr(key)
    return text if len(text) <= _KEY_MAX_LENGTH else text[:_KEY_MAX_LENGTH] + "..."


def _path(place: _Place) -> str:
    steps: list[str] = []
    above: _Place | None = place
    while above is not None:
        steps.append(above.step)
        above = above.above
    if len(steps) > _PATH_MAX_STEPS:  # `steps` ends at the root
        steps = ["...", *steps[-_PATH_MAX_STEPS:]]
    text = "".join(reversed(steps))
    return text if len(text) <= _PATH_MAX_LENGTH else text[:_PATH_MAX_LENGTH] + "..."
