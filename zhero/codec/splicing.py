"""Insertion of encoded values into other encoded values, without decoding them.

Workflows use this to pass the result of one step as an argument of the next. It works because a msgpack array or map is
a header with a count, followed by its encoded elements.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, cast

from msgpack import Packer

from ..core.dispatch.flows import Values
from ..errors import ParamsInvalid
from .values import decode, encode, encode_all


def _list_of(values: Sequence[bytes]) -> bytes:
    return _header("array", len(values)) + b"".join(values)


def _header(kind: str, count: int) -> bytes:
    """Return the msgpack header of an "array" or "map" with the given number of elements."""
    packer: Any = Packer()  # Type checkers do not know the header methods.
    made: bytes = getattr(packer, f"pack_{kind}_header")(count)
    return made


def _filled(params: bytes, given: Sequence[tuple[str, bytes]]) -> bytes:
    """Add encoded values to encoded arguments, replacing arguments of the same name."""
    table = cast("dict[str, Any]", decode(params))
    names = dict(given)
    if not names.keys().isdisjoint(table):
        table = {name: value for name, value in table.items() if name not in names}
        params = encode(table, "params")
    before, now = _header("map", len(table)), _header("map", len(table) + len(names))
    return now + params[len(before) :] + b"".join([encode(name, "name") + value for name, value in names.items()])


def _elements(value: bytes) -> list[bytes] | None:
    """Split an encoded list, tuple or set into its encoded elements. Return None for any other value."""
    try:
        several: Any = decode(value)
        is_list = isinstance(several, list | tuple | set | frozenset)
        return encode_all(cast("Iterable[object]", several), "element") if is_list else None
    except ParamsInvalid:
        return None


VALUES = Values(_filled, _list_of, _elements)
"""The splicing operations that the engine uses for workflows."""
