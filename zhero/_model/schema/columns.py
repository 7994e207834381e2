"""The values in which the headers of otherwise equal jobs differ, stored in columns beside the job ids.

Jobs with custom ids, deduplication keys, deadlines or carried headers each have their own `Header`. Encoding,
validating and queueing it for each job would cost more than the rest of the job. A log entry or an assignment therefore
has the header of its first job, and one `Columns` object for all of its jobs.

To give another field of `Header` a column, add a list with the field's name at the end of `Columns`, and its range to
`_model/rules/validation.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import field
from itertools import repeat
from operator import attrgetter
from typing import Any

from zhero._system.lazy_dataclass import dataclass

from .constraints import UniqueKey
from .payloads import CarriedHeaders, carried_size
from .values import Header


@dataclass(slots=True)
class Columns:
    """The fields of `Header` that differ between some jobs. A list has one item for each job, or is empty.

    An empty list means that all jobs have the value in the shared header.

    Attributes:
        unique: The `UniqueKey.key` of each job. The other parts of a deduplication key are shared.
    """

    key: list[str] = field(default_factory=list[str])
    unique: list[bytes] = field(default_factory=list[bytes])
    carried: list[CarriedHeaders] = field(default_factory=list[CarriedHeaders])
    expires_ms: list[int] = field(default_factory=list[int])
    due_after_ms: list[int] = field(default_factory=list[int])

    def fit(self, shared: Header, count: int) -> bool:
        """Return whether these can be the columns of `count` jobs with the header `shared`."""
        has_rows = all(len(column) in (0, count) for column in _columns(self))
        return has_rows and (shared.unique is not None or not self.unique)

    def headers(self, shared: Header, count: int) -> list[Header]:
        """Return the complete header of each of the `count` jobs.

        Raises:
            ValueError: The columns do not `fit`.
        """
        if not self.fit(shared, count):
            raise ValueError("the columns do not match their jobs")
        values: list[Iterable[Any]] = [repeat(value, count) for value in _header_values(shared)]
        for index, column in zip(_INDEXES, _columns(self), strict=True):
            if column:
                values[index] = column
        if self.unique:
            values[_UNIQUE_INDEX] = map(UniqueKey, self.unique, *map(repeat, _rule_values(shared.unique)), strict=False)
        return [*map(Header, *values, strict=True)]

    def select(self, rows: Sequence[int]) -> Columns:
        """Return the columns of the jobs at these positions."""
        return Columns(*[[column[row] for row in rows] if column else [] for column in _columns(self)])

    def max_bytes(self) -> int:
        """Return an upper estimate of the encoded size."""
        texts = 4 * sum(map(len, self.key)) + sum(map(len, self.unique)) + sum(map(carried_size, self.carried))
        return texts + 10 * sum(map(len, (*_columns(self), *self.carried)))


_NAMES: tuple[str, ...] = Columns.__match_args__
_INDEXES = [Header.__match_args__.index(name) for name in _NAMES]
_UNIQUE_INDEX = Header.__match_args__.index("unique")
_columns = attrgetter(*_NAMES)
_header_values = attrgetter(*Header.__match_args__)
_shared_values = attrgetter(*[name for name in Header.__match_args__ if name not in _NAMES])
_rule_values = attrgetter(*UniqueKey.__match_args__[1:])
_READERS = [attrgetter("unique.key" if name == "unique" else name) for name in _NAMES]


def shared_part(header: Header) -> object:
    """Return a value that is equal for headers that can be stored as one header with columns."""
    # A shard stores and queues the jobs of an entry by its header, which must show whether they have these options.
    options = not header.expires_ms, not header.carried
    return _shared_values(header), header.unique and _rule_values(header.unique), options


def columns_of(headers: Sequence[Header]) -> Columns | None:
    """Return the values in which headers with one `shared_part` differ, or None if the headers are equal."""
    columns: list[list[Any]] = []
    for name, read in zip(_NAMES, _READERS, strict=True):
        column = [] if getattr(headers[0], name) is None else [*map(read, headers)]
        columns.append([] if column[1:] == column[:-1] else column)
    return Columns(*columns) if any(columns) else None
