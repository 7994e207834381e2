"""Building blocks for converting typed values to msgpack data, and for validating and decoding that data.

An `Encoding` is a pair of functions, `pack` and `unpack`, for one type. The encoding of a container is built from the
encodings of its elements. The `records` module chooses the encodings from type hints.

Most of the time is spent on Python function calls. To save calls, fields that need no conversion are skipped, and the
last conversion of an immutable value is cached (`cache_last`).

Lists that grow with the number of jobs have compact encodings:

- `ids`: one binary string, with 17 bytes for each range of consecutive ids. These bytes hold the first id and the
  number of further ids in the range.
- `table`: an array of columns. If all values in a column are equal, the value may be stored only once. Columns of
  bytes, which may be large, are always stored in full.
- `repeats`: an array in which nil stands for a copy of the previous element.

Decoding checks every type, length and value, and raises only `WireError`, whatever the input.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, fields
from functools import cache
from itertools import accumulate, repeat
from operator import attrgetter, call, is_, is_not, lt
from typing import Any, NamedTuple, NoReturn

from zhero._system.errors import ZheroError

RUN_MAX_COUNT = 32
"""The maximum number of consecutive job ids that are encoded together as one range.

A range always takes 17 bytes on the wire. Without a limit, a tiny frame could expand to a huge list of ids when it is
decoded.
"""

_ID_BYTES = 16
_RUN_BYTES = _ID_BYTES + 1
_ID_END = 1 << 8 * _ID_BYTES
_SENTINEL: Any = object()
"""A sentinel that equals no other value."""

type_of: Callable[[object], type[object]] = type  # The alias gives `type(Any)` a known type.
_call: Callable[[Callable[[Any], Any], Any], Any] = call  # pyright: ignore[reportAssignmentType]  # pyright cannot infer it


class WireError(ZheroError):
    """The base class of errors for received bytes that are not an acceptable network frame."""


class WireInvalid(WireError):
    """An error for a frame that is malformed, exceeds a limit, or cannot be encoded."""


class Encoding(NamedTuple):
    """The functions that convert values of one type to and from msgpack data.

    Attributes:
        pack: Converts a value to data that msgpack accepts. None if msgpack accepts the value unchanged.
        unpack: Validates data from msgpack and converts it to a value.
        is_collapsible: Whether a table column in which all values are equal may be stored as a single value. After
            decoding, all rows then share one object.
        raw_type: If set, `unpack` only checks that its input has this type. Callers can make this check themselves,
            which is faster.
        passthrough: A value, such as None, that needs no conversion. Callers can skip `pack` and `unpack` for this
            value.
    """

    pack: Callable[[Any], Any] | None
    unpack: Callable[[Any], Any]
    is_collapsible: bool = False
    raw_type: type | None = None
    passthrough: Any = _SENTINEL


def raise_invalid(where: str, problem: str) -> NoReturn:
    """Raise `WireInvalid`. `where` names the class and field that contain the problem."""
    raise WireInvalid(f"{where}: {problem}")


# --- single values ------------------------------------------------------------------------------------------------


def plain(kind: type, where: str) -> Encoding:
    """Return the encoding of a type that msgpack supports directly."""
    problem = f"expected {kind.__name__}"

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not kind:
            raise_invalid(where, problem)
        return raw

    return Encoding(None, unpack, is_collapsible=kind is not bytes, raw_type=kind)


def node_id(where: str) -> Encoding:
    """Return the encoding of a node id, which is 16 bytes."""

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not bytes or len(raw) != _ID_BYTES:
            raise_invalid(where, "expected a 16-byte id")
        return raw

    return Encoding(None, unpack, is_collapsible=True)


def job_id(where: str) -> Encoding:
    """Return the encoding of a job id, which is a 128-bit integer sent as 16 bytes."""

    def pack(job: int) -> bytes:
        return job.to_bytes(_ID_BYTES)

    def unpack(raw: Any) -> int:
        if type_of(raw) is not bytes or len(raw) != _ID_BYTES:
            raise_invalid(where, "expected a 16-byte id")
        return int.from_bytes(raw)

    return Encoding(pack, unpack, is_collapsible=True)


def choice(values: dict[str, Any], where: str, pack: Callable[[Any], str] | None = None) -> Encoding:
    """Return the encoding of an `Enum` or a `Literal`. `values` maps each transmitted string to a Python value."""

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not str or raw not in values:
            raise_invalid(where, "unknown value")
        return values[raw]

    return Encoding(pack, unpack, is_collapsible=True)


def optional(encoding: Encoding) -> Encoding:
    """Return an encoding that accepts None as well as the values of the given encoding."""
    unpack_one, pack_one = encoding.unpack, encoding.pack

    def unpack(raw: Any) -> Any:
        return None if raw is None else unpack_one(raw)

    if pack_one is None:
        return Encoding(None, unpack, encoding.is_collapsible, passthrough=None)

    def pack(value: Any) -> Any:
        return None if value is None else pack_one(value)

    return Encoding(pack, unpack, encoding.is_collapsible, passthrough=None)


# --- dicts, tuples and records ----------------------------------------------------------------------------------------


def dict_of(encoding: Encoding, where: str) -> Encoding:
    """Return the encoding of a dict with string keys and values in the given encoding."""
    unpack_one, pack_one = encoding.unpack, encoding.pack

    def unpack(raw: Any) -> dict[str, Any]:
        if type_of(raw) is not dict:
            raise_invalid(where, "expected a map")
        for key in raw:
            if type_of(key) is not str:
                raise_invalid(where, "a key is not a str")
        return {key: unpack_one(item) for key, item in raw.items()}

    if pack_one is None:
        return Encoding(None, unpack)

    def pack(value: dict[str, Any]) -> dict[str, Any]:
        return {key: pack_one(item) for key, item in value.items()}

    return Encoding(pack, unpack)


def tuple_of(encodings: list[Encoding], where: str, make: Callable[..., Any] = lambda *values: values) -> Encoding:
    """Return the encoding of a fixed-length tuple. For a named tuple, pass its class as `make`."""

    def unpack_irregular(raw: Any) -> NoReturn:
        raise_invalid(where, f"expected an array of length {len(encodings)}")

    pack = None if all(encoding.pack is None for encoding in encodings) else _row_packer(tuple, encodings)
    return Encoding(
        pack, _row_unpacker(make, encodings, unpack_irregular), all(encoding.is_collapsible for encoding in encodings)
    )


def record(kind: Any, encodings: list[Encoding]) -> Encoding:
    """Return the encoding of a dataclass as an array of its fields."""
    unpacks = [encoding.unpack for encoding in encodings]

    def unpack_irregular(raw: Any) -> Any:
        if type_of(raw) is not list or len(raw) < required_count(kind):
            raise_invalid(kind.__name__, f"expected an array of length {required_count(kind)} or more")
        # `map` stops at the shorter input: unknown fields are ignored, and missing ones take their defaults.
        return kind(*map(_call, unpacks, raw, strict=False))

    pack = _row_packer(_field_getter(kind.__match_args__), encodings)
    return Encoding(pack, _row_unpacker(kind, encodings, unpack_irregular), kind.__hash__ is not None)


@cache
def required_count(kind: Any) -> int:
    """Return the number of dataclass fields that have no default."""
    return sum(field.default is MISSING and field.default_factory is MISSING for field in fields(kind))


def _field_getter(names: tuple[str, ...]) -> Callable[[Any], Iterable[Any]]:
    """Return a function that reads the named attributes of a record as a sequence."""
    if len(names) < 2:
        return lambda value: [getattr(value, name) for name in names]
    return attrgetter(*names)


def _row_packer(read: Callable[[Any], Iterable[Any]], encodings: list[Encoding]) -> Callable[[Any], list[Any]]:
    """Return a function that converts a record or tuple to a list of field values that msgpack can serialize."""
    packed = [
        (index, encoding.pack, encoding.passthrough)
        for index, encoding in enumerate(encodings)
        if encoding.pack is not None
    ]

    def pack(value: Any) -> list[Any]:
        row = [*read(value)]
        for index, pack_one, passthrough in packed:
            if row[index] or row[index] != passthrough:
                row[index] = pack_one(row[index])
        return row

    return pack


def _row_unpacker(
    make: Callable[..., Any], encodings: list[Encoding], fallback: Callable[[Any], Any]
) -> Callable[[Any], Any]:
    """Return a function that validates a list of fields and builds a value from it, without changing the list.

    Input that is not a list of the expected length is passed to `fallback`.
    """
    typed = [(index, encoding.raw_type) for index, encoding in enumerate(encodings) if encoding.raw_type is not None]
    converted = [
        (index, encoding.unpack, encoding.passthrough)
        for index, encoding in enumerate(encodings)
        if encoding.raw_type is None
    ]
    count = len(encodings)

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not list or len(raw) != count:
            return fallback(raw)
        for index, kind in typed:
            if type_of(raw[index]) is not kind:
                encodings[index].unpack(raw[index])  # Raises the error for this field.
        row = raw[:]
        for index, unpack_one, passthrough in converted:
            if row[index] != passthrough:
                row[index] = unpack_one(row[index])
        return make(*row)

    return unpack


def cache_last(encoding: Encoding) -> Encoding:
    """Wrap the encoding of an immutable type so that `pack` and `unpack` each cache their most recent result.

    The returned encoding is thread-safe. Use it for values that rarely change, such as the sender of a frame.
    """
    pack_new, unpack_new = encoding.pack, encoding.unpack
    # Each cache is one tuple that is read and replaced atomically, so it needs no lock.
    packed = unpacked = _SENTINEL, _SENTINEL

    def unpack(raw: Any) -> Any:
        nonlocal unpacked
        last_input, value = unpacked
        if raw != last_input:
            value = unpack_new(raw)
            unpacked = raw, value
        return value

    if pack_new is None:
        return Encoding(None, unpack, encoding.is_collapsible)

    def pack(value: Any) -> Any:
        nonlocal packed
        last_input, row = packed
        if value is not last_input:
            row = pack_new(value)
            packed = value, row
        return row

    return Encoding(pack, unpack, encoding.is_collapsible)


def tagged_list(numbers: Mapping[type, int], encoding_for: Callable[[type], Encoding], where: str) -> Encoding:
    """Return the encoding of a list whose elements may be instances of different dataclasses.

    Each element is encoded as the numeric id of its class, followed by its fields.

    Args:
        numbers: The numeric id of each class.
        encoding_for: Returns the encoding of a class. It is called only for the classes that occur in a list.
    """
    by_number = {number: kind for kind, number in numbers.items()}

    def pack(values: list[Any]) -> list[Any]:
        rows = values[:]
        for index, value in enumerate(values):
            pack_fields = encoding_for(type_of(value)).pack
            assert pack_fields is not None
            rows[index] = [numbers[type_of(value)], *pack_fields(value)]
        return rows

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            raise_invalid(where, "expected an array")
        values: list[Any] = raw[:]
        for index, row in enumerate(raw):
            if type_of(row) is not list or not row:
                raise_invalid(where, "expected an array that begins with a type id")
            if type_of(row[0]) is not int or row[0] not in by_number:
                raise_invalid(where, "unknown type id")
            values[index] = encoding_for(by_number[row[0]]).unpack(row[1:])
        return values

    return Encoding(pack, unpack, passthrough=[])


def single_of(encoding: Encoding) -> Encoding:
    """Build an encoding for one value from an encoding for lists, by treating the value as a list of one element."""
    pack_list, unpack_list = encoding.pack, encoding.unpack
    assert pack_list is not None

    def pack(value: Any) -> Any:
        return pack_list([value])[0]

    def unpack(raw: Any) -> Any:
        return unpack_list([raw])[0]

    return Encoding(pack, unpack)


# --- lists --------------------------------------------------------------------------------------------------------


def list_of(encoding: Encoding, where: str) -> Encoding:
    unpack_one, pack_one = encoding.unpack, encoding.pack

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            raise_invalid(where, "expected an array")
        return list(map(unpack_one, raw))

    if pack_one is None:
        return Encoding(None, unpack, passthrough=[])

    def pack(value: list[Any]) -> list[Any]:
        # Whole table columns are often None.
        is_passthrough = encoding.passthrough is None and not any(map(is_not, value, repeat(None)))
        return value[:] if is_passthrough else list(map(pack_one, value))

    return Encoding(pack, unpack, passthrough=[])


def as_tuple(encoding: Encoding) -> Encoding:
    """Adapt the encoding of a list to tuples of variable length, which are hashable."""
    pack_list, unpack_list = encoding.pack, encoding.unpack
    empty: Any = [] if pack_list is None else pack_list([])

    def unpack(raw: Any) -> tuple[Any, ...]:
        return () if raw == empty else tuple(unpack_list(raw))

    # Most tuples in a job's header are empty, and msgpack encodes an empty tuple like an empty list.
    if pack_list is None:
        return Encoding(list, unpack, passthrough=())

    def pack(value: tuple[Any, ...]) -> Any:
        return pack_list(list(value))

    return Encoding(pack, unpack, passthrough=() if empty == [] else _SENTINEL)


def plain_list(kind: type, where: str) -> Encoding:
    """Return the encoding of a list such as `list[int]`, whose elements msgpack supports without conversion."""
    problem, expected_types = f"expected only elements of type {kind.__name__}", {kind}

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            raise_invalid(where, "expected an array")
        if raw and set(map(type_of, raw)) != expected_types:
            raise_invalid(where, problem)
        result: list[Any] = raw
        return result

    return Encoding(None, unpack)


def repeats(encoding: Encoding, where: str) -> Encoding:
    """Return the encoding of a list of immutable records, in which nil repeats the previous record."""
    unpack_one, pack_one = encoding.unpack, encoding.pack
    assert pack_one is not None

    def pack(value: list[Any]) -> list[Any]:
        if value and all(map(is_, value, repeat(value[0]))):
            return [pack_one(value[0]), *[None] * (len(value) - 1)]
        row: list[Any] = []
        last = last_packed = None
        for item in value:
            packed = last_packed if item is last else pack_one(item)
            row.append(None if packed == last_packed else packed)
            last, last_packed = item, packed
        return row

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            raise_invalid(where, "expected an array")
        if raw and raw[0] is None:
            raise_invalid(
                where,
                "the first element is nil, which means a repeat of the previous element, but there is no previous "
                "element",
            )
        if raw and raw.count(None) == len(raw) - 1:
            return [unpack_one(raw[0])] * len(raw)
        result: list[Any] = []
        last = None
        for item in raw:
            if item is not None:
                last = unpack_one(item)
            result.append(last)
        return result

    return Encoding(pack, unpack)


def _are_consecutive(jobs: list[int]) -> bool:
    """Return whether the ids are consecutive and fit in 128 bits."""
    extra = len(jobs) - 1
    if extra < 1 or jobs[-1] - jobs[0] != extra or jobs[-1] >= _ID_END:
        return extra == 0
    return all(map(lt, jobs, jobs[1:], strict=False))  # Faster than comparing with a range.


def ids(where: str) -> Encoding:
    """Return a compact encoding of a list of job ids, in which consecutive ids are encoded as a range."""

    def pack(jobs: list[int]) -> bytes:
        if len(jobs) == 1:
            return jobs[0].to_bytes(_ID_BYTES) + b"\x00"
        runs: list[bytes] = []
        all_consecutive = _are_consecutive(jobs)
        for index in range(0, len(jobs), RUN_MAX_COUNT):
            part = jobs[index : index + RUN_MAX_COUNT]
            if all_consecutive or _are_consecutive(part):
                runs.append(part[0].to_bytes(_ID_BYTES) + (len(part) - 1).to_bytes(1))
            else:
                runs += [job.to_bytes(_ID_BYTES) + b"\x00" for job in part]
        return b"".join(runs)

    def unpack(raw: Any) -> list[int]:
        if type_of(raw) is bytes and raw[_ID_BYTES:] == b"\x00":
            return [int.from_bytes(raw[:_ID_BYTES])]
        if type_of(raw) is not bytes or len(raw) % _RUN_BYTES:
            raise_invalid(where, "expected a list of ids")
        jobs: list[int] = []
        for index in range(0, len(raw), _RUN_BYTES):
            first, extra = int.from_bytes(raw[index : index + _ID_BYTES]), raw[index + _ID_BYTES]
            if extra:
                if extra >= RUN_MAX_COUNT or first + extra >= _ID_END:
                    raise_invalid(where, "a range of consecutive job ids is too long or exceeds the highest id")
                jobs += accumulate(repeat(1, extra), initial=first)  # `range` is slower for such large numbers.
            else:
                jobs.append(first)
        return jobs

    return Encoding(pack, unpack)


class Column(NamedTuple):
    """One column of a `table`. `read` returns a record's value in this column."""

    read: Callable[[Any], Any]
    encoding: Encoding
    is_collapsible: bool


def table(columns: list[Column], required: int, make: Callable[..., Iterable[Any]], where: str) -> Encoding:
    """Return an encoding that stores a list of records column by column, with one array for each field.

    The first column holds the job ids, and determines the number of rows.
    """
    (read_id, (pack_ids, unpack_ids, *_), _), *others = columns
    assert pack_ids is not None

    def pack(value: list[Any]) -> list[Any]:
        if not value:
            return []
        count = len(value)
        result: list[Any] = [pack_ids(list(map(read_id, value)))]
        for read, encoding, is_collapsible in others:
            column = list(map(read, value))
            if is_collapsible and count > 1 and column[0] == column[-1] and column.count(column[0]) == count:
                del column[1:]
            result.append(column if encoding.pack is None else encoding.pack(column))
        return result

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            raise_invalid(where, "expected an array")
        if not raw:
            return []
        if len(raw) < required:
            raise_invalid(where, f"expected a table of {required} or more columns")
        jobs = unpack_ids(raw[0])
        values: list[Any] = [jobs]
        # Unknown columns are ignored.
        for (_, encoding, is_collapsible), raw_column in zip(others, raw[1:], strict=False):
            column = encoding.unpack(raw_column)
            if len(column) != len(jobs):
                if not is_collapsible or len(column) != 1:
                    raise_invalid(where, "the table has columns of different lengths")
                values.append(repeat(column[0]))
            else:
                values.append(column)
        return list(make(*values))

    return Encoding(pack, unpack, passthrough=[])
