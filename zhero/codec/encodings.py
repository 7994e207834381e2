"""How values are written for msgpack, and read and checked again: a `Form` for each type, made of those of its parts.

Which form a type has is for `records` to say: nothing here looks at a type hint. A form is made once, and its two
closures then run for every value. A call is most of what a value costs: so a record looks at its plain and its empty
places itself, and what can't change is remembered from one time to the next (`remembering`).

Lists that grow with the number of jobs have forms whose price is per list, as far as that can be:

- **ids** (`ids`): one bin, of 17 bytes per run of ids that follow one another: the first one, and how many come after
  it (at most `RUN_MAX - 1`, so that what is declared stays bounded by what was received).
- **tables** (`table`): an array of columns, each as a list of its type would be. A column may have one place where all
  its values are equal, but not one of bytes, which may be large.
- **repeats** (`repeats`): nil stands for the same as the one before.

Whatever the bytes, reading raises nothing but a `WireError`: types, lengths, numbers and values are all checked.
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
"""Ids in one run: as much memory for 17 bytes as empty arrays take."""

_ID_BYTES = 16
_RUN_BYTES = _ID_BYTES + 1
_ID_END = 1 << 8 * _ID_BYTES
_NOTHING: Any = object()
"""Equals no value."""

type_of: Callable[[object], type[object]] = type  # so that checkers know what `type` of an `Any` is
_call: Callable[[Callable[[Any], Any], Any], Any] = call  # pyright: ignore[reportAssignmentType] can't solve it


class WireError(ZheroError):
    """Bytes that are no frame for us."""


class WireInvalid(WireError):
    """They are no frame at all, or it is beyond a limit; of a frame to be sent: it can't be."""


class Form(NamedTuple):
    """How a type is written.

    Attributes:
        pack: to what msgpack takes; None: it takes it as it is.
        unpack: checks, and back.
        folds: a column of a table whose values are all equal may be written once, and is one object then.
        kind: the type of what msgpack gives, where nothing else is checked.
        blank: a value that both closures leave as it is, so that nobody need call them for it.
    """

    pack: Callable[[Any], Any] | None
    unpack: Callable[[Any], Any]
    folds: bool = False
    kind: type | None = None
    blank: Any = _NOTHING


def refuse(where: str, what: str) -> NoReturn:
    """Raise a `WireInvalid`; `where`: the place, in the words of the code."""
    raise WireInvalid(f"{where}: {what}")


# --- single values ------------------------------------------------------------------------------------------------


def plain(kind: type, where: str) -> Form:
    """What msgpack has a type for."""
    what = f"no {kind.__name__}"

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not kind:
            refuse(where, what)
        return raw

    return Form(None, unpack, folds=kind is not bytes, kind=kind)


def node_id(where: str) -> Form:
    """An id that is bytes."""

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not bytes or len(raw) != _ID_BYTES:
            refuse(where, "no id")
        return raw

    return Form(None, unpack, folds=True)


def job_id(where: str) -> Form:
    """An id that is a number."""

    def pack(job: int) -> bytes:
        return job.to_bytes(_ID_BYTES)

    def unpack(raw: Any) -> int:
        if type_of(raw) is not bytes or len(raw) != _ID_BYTES:
            refuse(where, "no id")
        return int.from_bytes(raw)

    return Form(pack, unpack, folds=True)


def choice(values: dict[str, Any], where: str, pack: Callable[[Any], str] | None = None) -> Form:
    """One of a few: text -> what it stands for."""

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not str or raw not in values:
            refuse(where, "unknown value")
        return values[raw]

    return Form(pack, unpack, folds=True)


def optional(form: Form) -> Form:
    """The same, or None."""
    unpack_one, pack_one = form.unpack, form.pack

    def unpack(raw: Any) -> Any:
        return None if raw is None else unpack_one(raw)

    if pack_one is None:
        return Form(None, unpack, form.folds, blank=None)

    def pack(value: Any) -> Any:
        return None if value is None else pack_one(value)

    return Form(pack, unpack, form.folds, blank=None)


# --- what has places ----------------------------------------------------------------------------------------------


def dict_of(form: Form, where: str) -> Form:
    """Text -> values of one form."""
    unpack_one, pack_one = form.unpack, form.pack

    def unpack(raw: Any) -> dict[str, Any]:
        if type_of(raw) is not dict:
            refuse(where, "no map")
        for key in raw:
            if type_of(key) is not str:
                refuse(where, "a key is no str")
        return {key: unpack_one(one) for key, one in raw.items()}

    if pack_one is None:
        return Form(None, unpack)

    def pack(value: dict[str, Any]) -> dict[str, Any]:
        return {key: pack_one(one) for key, one in value.items()}

    return Form(pack, unpack)


def tuple_of(forms: list[Form], where: str, make: Callable[..., Any] = lambda *values: values) -> Form:
    """A tuple or, with its class, a named one."""

    def unpack_other(raw: Any) -> NoReturn:
        refuse(where, f"no array of {len(forms)}")

    pack = None if all(form.pack is None for form in forms) else _pack_places(tuple, forms)
    return Form(pack, _unpack_places(make, forms, unpack_other), all(form.folds for form in forms))


def record(kind: Any, forms: list[Form]) -> Form:
    """A dataclass: the array of its fields, each in its form."""
    unpacks = [form.unpack for form in forms]

    def unpack_other(raw: Any) -> Any:
        if type_of(raw) is not list or len(raw) < required_count(kind):
            refuse(kind.__name__, f"no array of {required_count(kind)} or more")
        return kind(*map(_call, unpacks, raw))  # ends with the shorter: unknown fields are left, missing ones default

    pack = _pack_places(_rows_of(kind.__match_args__), forms)
    return Form(pack, _unpack_places(kind, forms, unpack_other), kind.__hash__ is not None)


@cache
def required_count(kind: Any) -> int:
    """How many of a record's fields have no default."""
    return sum(field.default is MISSING and field.default_factory is MISSING for field in fields(kind))


def _rows_of(names: tuple[str, ...]) -> Callable[[Any], Iterable[Any]]:
    """Reads what a record has in these fields."""
    if len(names) < 2:
        return lambda value: [getattr(value, name) for name in names]
    return attrgetter(*names)


def _pack_places(read: Callable[[Any], Iterable[Any]], forms: list[Form]) -> Callable[[Any], list[Any]]:
    """Makes a list of a value, and packs in place what msgpack can't take as it is."""
    packed = [(place, form.pack, form.blank) for place, form in enumerate(forms) if form.pack is not None]

    def pack(value: Any) -> list[Any]:
        row = [*read(value)]
        for place, pack_one, blank in packed:
            if row[place] or row[place] != blank:
                row[place] = pack_one(row[place])
        return row

    return pack


def _unpack_places(make: Callable[..., Any], forms: list[Form], other: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Checks a row, which stays as it is, and makes a value of it; `other`: is given what is no row of that length."""
    typed = [(place, form.kind) for place, form in enumerate(forms) if form.kind is not None]
    made = [(place, form.unpack, form.blank) for place, form in enumerate(forms) if form.kind is None]
    count = len(forms)

    def unpack(raw: Any) -> Any:
        if type_of(raw) is not list or len(raw) != count:
            return other(raw)
        for place, kind in typed:
            if type_of(raw[place]) is not kind:
                forms[place].unpack(raw[place])  # says what is wrong
        row = raw[:]
        for place, unpack_one, blank in made:
            if row[place] != blank:
                row[place] = unpack_one(row[place])
        return make(*row)

    return unpack


def remembering(form: Form) -> Form:
    """The same for what can't change, and is most of the time what it was the last time: who speaks, or a header.

    Each memory is one tuple, read and replaced at once, as any thread may be here.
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
    """A list of records of several kinds: of each its number, then its fields. `form_of`: asked when one is met."""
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
            refuse(where, "no array")
        values: list[Any] = raw[:]
        for place, row in enumerate(raw):
            if type_of(row) is not list or not row:
                refuse(where, "no array that begins with a kind")
            if type_of(row[0]) is not int or row[0] not in by_number:
                refuse(where, "unknown kind")
            values[place] = form_of(by_number[row[0]]).unpack(row[1:])
        return values

    return Form(pack, unpack, blank=[])


def one_of(form: Form) -> Form:
    """One value as it is in a list of that form."""
    pack_list, unpack_list = form.pack, form.unpack
    assert pack_list is not None

    def pack(value: Any) -> Any:
        return pack_list([value])[0]

    def unpack(raw: Any) -> Any:
        return unpack_list([raw])[0]

    return Form(pack, unpack)


# --- lists --------------------------------------------------------------------------------------------------------


def list_of(form: Form, where: str) -> Form:
    """Values of one form."""
    unpack_one, pack_one = form.unpack, form.pack

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            refuse(where, "no array")
        return list(map(unpack_one, raw))

    if pack_one is None:
        return Form(None, unpack, blank=[])

    def pack(value: list[Any]) -> list[Any]:
        is_blank = form.blank is None and not any(map(is_not, value, repeat(None)))  # so are whole columns of tables
        return value[:] if is_blank else list(map(pack_one, value))

    return Form(pack, unpack, blank=[])


def as_tuple(form: Form) -> Form:
    """A tuple of any length, for what has to be hashable, of the form of a list."""
    pack_list, unpack_list = form.pack, form.unpack

    def unpack(raw: Any) -> tuple[Any, ...]:
        return tuple(unpack_list(raw))

    if pack_list is None:
        return Form(list, unpack)

    def pack(value: tuple[Any, ...]) -> Any:
        return pack_list(list(value))

    return Form(pack, unpack)


def plain_list(kind: type, where: str) -> Form:
    """Values that msgpack has a type for, which is compared for all of them at once."""
    what, kinds = f"a place is no {kind.__name__}", {kind}

    def unpack(raw: Any) -> list[Any]:
        if type_of(raw) is not list:
            refuse(where, "no array")
        if raw and set(map(type_of, raw)) != kinds:
            refuse(where, what)
        made: list[Any] = raw
        return made

    return Form(None, unpack)


def repeats(form: Form, where: str) -> Form:
    """Frozen records: nil for the same as the one before."""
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
            refuse(where, "no array")
        if raw and raw[0] is None:
            refuse(where, "nothing comes before a repeat")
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
    """Whether each is one more than the one before, and can be written."""
    more = len(jobs) - 1
    if more < 1 or jobs[-1] - jobs[0] != more or jobs[-1] >= _ID_END:
        return more == 0
    return all(map(lt, jobs, jobs[1:]))  # quicker than to count them up


def ids(where: str) -> Form:
    """Ids of jobs, as runs."""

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
            refuse(where, "no ids")
        jobs: list[int] = []
        for place in range(0, len(raw), _RUN_BYTES):
            first, more = int.from_bytes(raw[place : place + _ID_BYTES]), raw[place + _ID_BYTES]
            if more:
                if more >= RUN_MAX or first + more >= _ID_END:
                    refuse(where, "no run of ids")
                jobs += accumulate(repeat(1, more), initial=first)  # a range of such large numbers takes longer
            else:
                jobs.append(first)
        return jobs

    return Form(pack, unpack)


class Column(NamedTuple):
    """One place of all rows of a table. `read`: takes it from a row."""

    read: Callable[[Any], Any]
    form: Form
    folds: bool


def table(columns: list[Column], required: int, make: Callable[..., Iterable[Any]], where: str) -> Form:
    """Columns, of which the first one, with the ids, says how many rows there are."""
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
            refuse(where, "no array")
        if not raw:
            return []
        if len(raw) < required:
            refuse(where, f"no table of {required} or more columns")
        jobs = unpack_ids(raw[0])
        values: list[Any] = [jobs]
        for (_, form, folds), told in zip(others, raw[1:], strict=False):  # unknown columns are left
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
    """A table of ids and params, where that of one job alone takes a tenth of the calls."""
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
