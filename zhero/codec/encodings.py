"""Building blocks that convert typed values to msgpack data, and validate and convert it back.

An `Encoding` is a pair of closures for one type, composed from the encodings of its parts. `records` selects them from
type hints. Function calls dominate the cost, so a record handles its plain and empty fields inline, and immutable
values cache their last conversion (`cache_last`).

Lists that grow with the number of jobs have compact encodings:

- `ids`: one binary string with 17 bytes for each run of consecutive ids: the first id, and the number that follow.
- `table`: an array of columns. A column whose values are all equal may be stored as one value, unless they are bytes,
  which may be large.
- `repeats`: an array in which nil repeats the previous element.

Decoding checks every type, length and value, and raises only `WireError`, whatever the input.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, fields
from functools import cache
from itertools import accumulate, repeat
from operator import attrgetter, call, is_, is_not, lt
from typing import Any, NamedTuple, NoReturn

from ..errors import ZheroError

RUN_MAX = 32
"""The maximum number of ids in one run. It bounds the memory that 17 received bytes can expand to."""

_ID_BYTES = 16
_RUN_BYTES = _ID_BYTES + 1
_ID_END = 1 << 8 * _ID_BYTES
_NOTHING: Any = object()
"""A sentinel that equals no other value."""

type_of: Callable[[object], type[object]] = type  # The alias gives `type(Any)` a known type.
_call: Callable[[Callable[[Any], Any], Any], Any] = call  # pyright: ignore[reportAssignmentType]  # pyright cannot infer it


class WireError(ZheroError):
    """The base class of errors for bytes that this node cannot accept as a frame."""


class WireInvalid(WireError):
    """An error for a frame that is malformed, exceeds a limit, or cannot be encoded."""


class Form(NamedTuple):
    """The conversion of one type to and from msgpack data.

    Attributes:
        pack: Converts a value to data that msgpack accepts. None if msgpack accepts the value unchanged.
        unpack: Validates data from msgpack and converts it to a value.
        is_collapsible: Whether a table column of equal values may be stored once and decoded as one shared object.
        raw_type: The type that msgpack must return, if that is the only check that `unpack` makes.
        passthrough: A value that `pack` and `unpack` leave unchanged, so that callers can skip them for it.
    """

    pack: Callable[[Any], Any] | None
    unpack: Callable[[Any], Any]
    folds: bool = False
    kind: type | None = None
    blank: Any = _NOTHING


def refuse(where: str, what: str) -> NoReturn:
    """Raise `WireInvalid`. `where` names the class and field that contain the problem."""
    raise WireInvalid(f"{where}: {what}")


# --- single values ------------------------------------------------------------------------------------------------


def plain(kind: type, where: str) -> Form:
    """Return the encoding of a type that msgpack supports directly."""
    what = f"expected {kind.__name__}"

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not kind:
            refuse(where, what)
        return raw

    return Form(None, unpack, folds=kind is not bytes, kind=kind)


def node_id(where: str) -> Form:
    """Return the encoding of a node id, which is 16 bytes."""

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not bytes or len(raw) != _ID_BYTES:
            refuse(where, "expected a 16-byte id")
        return raw

    return Form(None, unpack, folds=True)


def job_id(where: str) -> Form:
    """Return the encoding of a job id, which is a 128-bit integer sent as 16 bytes."""

    def pack(job: int) -> bytes:
        return job.to_bytes(_ID_BYTES)

    def unpack(raw: Any) -> int:
        if type_of(raw) is not bytes or len(raw) != _ID_BYTES:
            refuse(where, "expected a 16-byte id")
        return int.from_bytes(raw)

    return Form(pack, unpack, folds=True)


def choice(values: dict[str, Any], where: str, pack: Callable[[Any], str] | None = None) -> Form:
    """Return the encoding of an enum or a literal. `values` maps each wire string to its value."""

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not str or raw not in values:
            refuse(where, "unknown value")
        return values[raw]

    return Form(pack, unpack, folds=True)


def optional(form: Form) -> Form:
    """Extend an encoding to accept None."""
    unpack_one, pack_one = form.unpack, form.pack

    def unpack(raw: Any) -> Any:
        return None if raw is None else unpack_one(raw)

    if pack_one is None:
        return Form(None, unpack, form.folds, blank=None)

    def pack(value: Any) -> Any:
        return None if value is None else pack_one(value)

    return Form(pack, unpack, form.folds, blank=None)


# --- dicts, tuples and records ----------------------------------------------------------------------------------------


def dict_of(form: Form, where: str) -> Form:
    """Return the encoding of a dict with string keys and values in the given encoding."""
    unpack_one, pack_one = form.unpack, form.pack

    def unpack(raw: Any) -> dict[str, Any]:
        if type_of(raw) is not dict:
            refuse(where, "expected a map")
        for key in raw:
            if type_of(key) is not str:
                refuse(where, "a key is not a str")
        return {key: unpack_one(one) for key, one in raw.items()}

    if pack_one is None:
        return Form(None, unpack)

    def pack(value: dict[str, Any]) -> dict[str, Any]:
        return {key: pack_one(one) for key, one in value.items()}

    return Form(pack, unpack)


def tuple_of(forms: list[Form], where: str, make: Callable[..., Any] = lambda *values: values) -> Form:
    """Return the encoding of a fixed-length tuple. For a named tuple, pass its class as `make`."""

    def unpack_other(raw: Any) -> NoReturn:
        refuse(where, f"expected an array of length {len(forms)}")

    pack = None if all(form.pack is None for form in forms) else _pack_places(tuple, forms)
    return Form(pack, _unpack_places(make, forms, unpack_other), all(form.folds for form in forms))


def record(kind: Any, forms: list[Form]) -> Form:
    """Return the encoding of a dataclass as an array of its fields."""
    unpacks = [form.unpack for form in forms]

    def unpack_other(raw: Any) -> Any:
        if type_of(raw) is not list or len(raw) < required_count(kind):
            refuse(kind.__name__, f"expected an array of length {required_count(kind)} or more")
        # `map` stops at the shorter input: unknown fields are ignored, and missing ones take their defaults.
        return kind(*map(_call, unpacks, raw))

    pack = _pack_places(_rows_of(kind.__match_args__), forms)
    return Form(pack, _unpack_places(kind, forms, unpack_other), kind.__hash__ is not None)


@cache
def required_count(kind: Any) -> int:
    """Return the number of dataclass fields that have no default."""
    return sum(field.default is MISSING and field.default_factory is MISSING for field in fields(kind))


def _rows_of(names: tuple[str, ...]) -> Callable[[Any], Iterable[Any]]:
    """Return a function that reads the named attributes of a record as a sequence."""
    if len(names) < 2:
        return lambda value: [getattr(value, name) for name in names]
    return attrgetter(*names)


def _pack_places(read: Callable[[Any], Iterable[Any]], forms: list[Form]) -> Callable[[Any], list[Any]]:
    """Return a function that reads a value's fields into a list, and packs those that msgpack cannot accept."""
    packed = [(place, form.pack, form.blank) for place, form in enumerate(forms) if form.pack is not None]

    def pack(value: Any) -> list[Any]:
        row = [*read(value)]
        for place, pack_one, blank in packed:
            if row[place] or row[place] != blank:
                row[place] = pack_one(row[place])
        return row

    return pack


def _unpack_places(make: Callable[..., Any], forms: list[Form], other: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a function that validates a list of fields and builds a value from it, without changing the list.

    Input that is not a list of the expected length is passed to `fallback`.
    """
    typed = [(place, form.kind) for place, form in enumerate(forms) if form.kind is not None]
    made = [(place, form.unpack, form.blank) for place, form in enumerate(forms) if form.kind is None]
    count = len(forms)

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not list or len(raw) != count:
            return other(raw)
        for place, kind in typed:
            if type_of(raw[place]) is not kind:
                forms[place].unpack(raw[place])  # Raises the error for this field.
        row = raw[:]
        for place, unpack_one, blank in made:
            if row[place] != blank:
                row[place] = unpack_one(row[place])
        return make(*row)

    return unpack


def remembering(form: Form) -> Form:
    """Wrap the encoding of an immutable type so that it caches its last conversion in each direction.

    This helps for values that rarely change, such as a frame's sender or a job's header. Each cache is one tuple that
    is read and replaced atomically, so any thread may use it.
    """
    pack_new, unpack_new = form.pack, form.unpack
    packed = unpacked = _NOTHING, _NOTHING

    def unpack(raw: Any) -> Any:
        nonlocal unpacked
        known, value = unpacked
        if raw != known:
            value = unpack_new(raw)
            unpacked = raw, value
        return value

    if pack_new is None:
        return Form(None, unpack, form.folds)

    def pack(value: Any) -> Any:
        nonlocal packed
        known, row = packed
        if value is not known:
            row = pack_new(value)
            packed = value, row
        return row

    return Form(pack, unpack, form.folds)


def kinds(numbers: Mapping[type, int], form_of: Callable[[type], Form], where: str) -> Form:
    """Return the encoding of a list of mixed record types. Each element is its type id followed by its fields.

    The encoding of each record type is looked up only when that type occurs.
    """
    by_number = {number: kind for kind, number in numbers.items()}

    def pack(values: list[Any]) -> list[Any]:
        rows = values[:]
        for place, value in enumerate(values):
            pack_fields = form_of(type_of(value)).pack
            assert pack_fields is not None
            rows[place] = [numbers[type_of(value)], *pack_fields(value)]
        return rows

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            refuse(where, "expected an array")
        values: list[Any] = raw[:]
        for place, row in enumerate(raw):
            if type_of(row) is not list or not row:
                refuse(where, "expected an array that begins with a type id")
            if type_of(row[0]) is not int or row[0] not in by_number:
                refuse(where, "unknown type id")
            values[place] = form_of(by_number[row[0]]).unpack(row[1:])
        return values

    return Form(pack, unpack, blank=[])


def one_of(form: Form) -> Form:
    """Derive the encoding of a single value from the encoding of a list of such values."""
    pack_list, unpack_list = form.pack, form.unpack
    assert pack_list is not None

    def pack(value: Any) -> Any:
        return pack_list([value])[0]

    def unpack(raw: Any) -> Any:
        return unpack_list([raw])[0]

    return Form(pack, unpack)


# --- lists --------------------------------------------------------------------------------------------------------


def list_of(form: Form, where: str) -> Form:
    """Return the encoding of a list whose elements use the given encoding."""
    unpack_one, pack_one = form.unpack, form.pack

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            refuse(where, "expected an array")
        return list(map(unpack_one, raw))

    if pack_one is None:
        return Form(None, unpack, blank=[])

    def pack(value: list[Any]) -> list[Any]:
        # Whole table columns are often None.
        is_blank = form.blank is None and not any(map(is_not, value, repeat(None)))
        return value[:] if is_blank else list(map(pack_one, value))

    return Form(pack, unpack, blank=[])


def as_tuple(form: Form) -> Form:
    """Derive the encoding of a variable-length tuple from that of a list, for values that must be hashable."""
    pack_list, unpack_list = form.pack, form.unpack

    def unpack(raw: Any) -> tuple[Any, ...]:
        return tuple(unpack_list(raw))

    if pack_list is None:
        return Form(list, unpack)

    def pack(value: tuple[Any, ...]) -> Any:
        return pack_list(list(value))

    return Form(pack, unpack)


def plain_list(kind: type, where: str) -> Form:
    """Return the encoding of a list of a native msgpack type. It checks the types of all elements in one pass."""
    what, kinds = f"expected only elements of type {kind.__name__}", {kind}

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            refuse(where, "expected an array")
        if raw and set(map(type_of, raw)) != kinds:
            refuse(where, what)
        made: list[Any] = raw
        return made

    return Form(None, unpack)


def repeats(form: Form, where: str) -> Form:
    """Return the encoding of a list of frozen records, in which nil repeats the previous element."""
    unpack_one, pack_one = form.unpack, form.pack
    assert pack_one is not None

    def pack(value: list[Any]) -> list[Any]:
        if value and all(map(is_, value, repeat(value[0]))):
            return [pack_one(value[0]), *[None] * (len(value) - 1)]
        row: list[Any] = []
        last = last_packed = None
        for one in value:
            packed = last_packed if one is last else pack_one(one)
            row.append(None if packed == last_packed else packed)
            last, last_packed = one, packed
        return row

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            refuse(where, "expected an array")
        if raw and raw[0] is None:
            refuse(where, "the first element cannot be a repeat")
        if raw and raw.count(None) == len(raw) - 1:
            return [unpack_one(raw[0])] * len(raw)
        made: list[Any] = []
        last = None
        for one in raw:
            if one is not None:
                last = unpack_one(one)
            made.append(last)
        return made

    return Form(pack, unpack)


def _follow_one_another(jobs: list[int]) -> bool:
    """Return whether the ids are consecutive and fit in 128 bits."""
    more = len(jobs) - 1
    if more < 1 or jobs[-1] - jobs[0] != more or jobs[-1] >= _ID_END:
        return more == 0
    return all(map(lt, jobs, jobs[1:]))  # Faster than comparing with a range.


def ids(where: str) -> Form:
    """Return the encoding of a list of job ids as runs of consecutive ids."""

    def pack(jobs: list[int]) -> bytes:
        if len(jobs) == 1:
            return jobs[0].to_bytes(_ID_BYTES) + b"\x00"
        runs: list[bytes] = []
        follow = _follow_one_another(jobs)
        for place in range(0, len(jobs), RUN_MAX):
            part = jobs[place : place + RUN_MAX]
            if follow or _follow_one_another(part):
                runs.append(part[0].to_bytes(_ID_BYTES) + (len(part) - 1).to_bytes(1))
            else:
                runs += [job.to_bytes(_ID_BYTES) + b"\x00" for job in part]
        return b"".join(runs)

    def unpack(raw: Any) -> list[int]:
        if type_of(raw) is bytes and raw[_ID_BYTES:] == b"\x00":
            return [int.from_bytes(raw[:_ID_BYTES])]
        if type_of(raw) is not bytes or len(raw) % _RUN_BYTES:
            refuse(where, "expected a list of ids")
        jobs: list[int] = []
        for place in range(0, len(raw), _RUN_BYTES):
            first, more = int.from_bytes(raw[place : place + _ID_BYTES]), raw[place + _ID_BYTES]
            if more:
                if more >= RUN_MAX or first + more >= _ID_END:
                    refuse(where, "invalid run of ids")
                jobs += accumulate(repeat(1, more), initial=first)  # `range` is slower for such large numbers.
            else:
                jobs.append(first)
        return jobs

    return Form(pack, unpack)


class Column(NamedTuple):
    """One column of a table. `read` extracts the column's value from a row."""

    read: Callable[[Any], Any]
    form: Form
    folds: bool


def table(columns: list[Column], required: int, make: Callable[..., Iterable[Any]], where: str) -> Form:
    """Return the encoding of a list of rows as columns. The first column has the job ids and sets the row count."""
    (read_id, (pack_ids, unpack_ids, *_), _), *others = columns
    assert pack_ids is not None

    def pack(value: list[Any]) -> list[Any]:
        if not value:
            return []
        count = len(value)
        made: list[Any] = [pack_ids(list(map(read_id, value)))]
        for read, form, folds in others:
            column = list(map(read, value))
            if folds and count > 1 and column[0] == column[-1] and column.count(column[0]) == count:
                del column[1:]
            made.append(column if form.pack is None else form.pack(column))
        return made

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            refuse(where, "expected an array")
        if not raw:
            return []
        if len(raw) < required:
            refuse(where, f"expected a table of {required} or more columns")
        jobs = unpack_ids(raw[0])
        values: list[Any] = [jobs]
        for (_, form, folds), told in zip(others, raw[1:], strict=False):  # Unknown columns are ignored.
            column = form.unpack(told)
            if len(column) != len(jobs):
                if not folds or len(column) != 1:
                    refuse(where, "columns of different lengths")
                values.append(repeat(column[0]))
            else:
                values.append(column)
        return list(make(*values))

    return Form(pack, unpack, blank=[])


def jobs_table(form: Form) -> Form:
    """Add a fast path for a single job to the encoding of a table of ids and arguments. It saves 90% of the calls."""
    pack_many, unpack_many = form.pack, form.unpack
    assert pack_many is not None

    def pack(value: list[tuple[int, bytes]]) -> Any:
        match value:
            case [(job, params)]:
                return [job.to_bytes(_ID_BYTES) + b"\x00", [params]]
            case _:
                return pack_many(value)

    def unpack(raw: Any) -> Any:
        match raw:
            case [job, [params]] if type_of(job) is type_of(params) is bytes and job[_ID_BYTES:] == b"\x00":
                return [(int.from_bytes(job[:_ID_BYTES]), params)]
            case _:
                return unpack_many(raw)

    return Form(pack, unpack, blank=[])
