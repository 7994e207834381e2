"""Replacing the large byte strings of an encoded record with references, so that msgpack never copies them.

The network sends such a value in chunks, and the journal writes it to a file of its own. A *row* is the output of an
encoding in `records.py`: nested lists of plain values. A reference is a msgpack extension that holds the value's id.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain, compress, repeat
from operator import is_
from typing import Any

from msgpack import ExtType

from .encodings import WireInvalid, type_of

ID_BYTES = 16
_REFERENCE = 1
"""The msgpack extension code of a reference."""


def has_value_above(row: Any, size_bytes: int) -> bool:
    """Return whether the row contains a byte string that is longer than `size_bytes`."""
    # Examine one level of nesting at a time, so that C code does the work for each item.
    level: list[Any] = [row]
    while level:
        kinds = [*map(type_of, level)]
        if bytes in kinds and max(map(len, compress(level, map(is_, kinds, repeat(bytes))))) > size_bytes:
            return True
        level = [*chain.from_iterable(compress(level, map(is_, kinds, repeat(list))))]
    return False


def with_references(row: Any, size_bytes: int, id_of: Callable[[bytes], bytes]) -> Any:
    """Return a copy of the row with a reference in place of each byte string that is longer than `size_bytes`."""
    if type_of(row) is list:
        return [with_references(item, size_bytes, id_of) for item in row]
    if type_of(row) is bytes and len(row) > size_bytes:
        return ExtType(_REFERENCE, id_of(row))
    return row


def reference_hook(value_of: Callable[[bytes], bytes]) -> Callable[[int, bytes], bytes]:
    """Return an `ext_hook` for msgpack that replaces each reference with `value_of(id)`."""

    def resolve(code: int, payload_id: bytes) -> bytes:
        if code != _REFERENCE or len(payload_id) != ID_BYTES:
            raise WireInvalid("expected a reference to a payload")
        return value_of(payload_id)

    return resolve
