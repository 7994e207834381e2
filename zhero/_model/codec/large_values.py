"""Replacing the large byte strings of an encoded record with references, so that msgpack never copies them.

The network sends such a value in chunks, and the journal writes it to a file of its own. A *row* is the output of an
encoding in `records.py`: nested lists of plain values. A reference is a msgpack extension that holds the value's id.

The id of a *shared* payload also states where its file is (see `_runtime/storage/journal/shared_files.py`).
"""

from collections.abc import Callable
from itertools import chain, compress, repeat
from operator import is_
from random import Random
from typing import Any

from msgpack import ExtType

from ..schema.limits import UNPACKED_BYTES
from .encodings import WireInvalid, type_of

ID_BYTES = 16
_REFERENCE = 1
"""The msgpack extension code of a reference."""
SHARED_BYTES = UNPACKED_BYTES
"""The size above which arguments are shared. A shard copies smaller ones, which then have no id."""
_SEARCHED = (list, bytes)
_SHARED_PREFIX = b"shared"
_SLOT_END = len(_SHARED_PREFIX) + 2


def new_shared_id(slot: int, rng: Random) -> bytes:
    """Return an id for a payload whose file is in the journal with this number."""
    return _SHARED_PREFIX + slot.to_bytes(2) + rng.randbytes(ID_BYTES - _SLOT_END)


def is_shared_id(payload_id: bytes) -> bool:
    return payload_id.startswith(_SHARED_PREFIX)


def slot_of(shared_id: bytes) -> int:
    return int.from_bytes(shared_id[len(_SHARED_PREFIX) : _SLOT_END])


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


def with_references(row: Any, size_bytes: int, id_of: Callable[[bytes], bytes | None]) -> Any:
    """Return a copy of the row with a reference in place of each byte string that is longer than `size_bytes`.

    A string for which `id_of` returns None stays in the row.
    """
    if type_of(row) is list:
        return [with_references(item, size_bytes, id_of) if type_of(item) in _SEARCHED else item for item in row]
    if type_of(row) is bytes and len(row) > size_bytes and (payload_id := id_of(row)) is not None:
        return ExtType(_REFERENCE, payload_id)
    return row


def reference_hook(value_of: Callable[[bytes], bytes]) -> Callable[[int, bytes], bytes]:
    """Return an `ext_hook` for msgpack that replaces each reference with `value_of(id)`."""

    def resolve(code: int, payload_id: bytes) -> bytes:
        if code != _REFERENCE or len(payload_id) != ID_BYTES:
            raise WireInvalid("expected a reference to a payload")
        return value_of(payload_id)

    return resolve
