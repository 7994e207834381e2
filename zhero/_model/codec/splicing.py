"""Insertion of encoded values into other encoded values, without decoding them.

Workflows use this to pass the result of one step as an argument of the next. It works because a msgpack array or map is
a header with a count, followed by its encoded elements.
"""

from collections.abc import Iterable, Sequence
from typing import Any, cast

from msgpack import Packer

from zhero._system.errors import ParamsInvalid

from ..rules.codec import ValueCodec
from .search import ParamsSearch
from .values import decode, decode_dict, encode, encode_all


def _list_of(values: Sequence[bytes]) -> bytes:
    return _header("array", len(values)) + b"".join(values)


def _header(kind: str, count: int) -> bytes:
    """Return the msgpack header of an "array" or "map" with the given number of elements."""
    packer: Any = Packer()  # Type checkers do not know the header methods.
    header: bytes = getattr(packer, f"pack_{kind}_header")(count)
    return header


def _with_params(params: bytes, replacements: Sequence[tuple[str, bytes]]) -> bytes:
    """Add already encoded values to a job's encoded arguments. A new value replaces an argument with the same name."""
    existing = decode_dict(params)
    if existing is None:  # The job fails when its worker decodes the arguments.
        return params
    names = dict(replacements)
    if not names.keys().isdisjoint(existing):
        existing = {name: value for name, value in existing.items() if name not in names}
        params = encode(existing, "params")
    old_header, new_header = _header("map", len(existing)), _header("map", len(existing) + len(names))
    return (
        new_header
        + params[len(old_header) :]
        + b"".join([encode(name, "name") + value for name, value in names.items()])
    )


def _elements(value: bytes) -> list[bytes] | None:
    """Split an encoded list, tuple or set into its encoded elements. Return None for any other value."""
    try:
        decoded: Any = decode(value)
        is_list = isinstance(decoded, list | tuple | set | frozenset)
        return encode_all([*cast("Iterable[object]", decoded)], "element") if is_list else None
    except ParamsInvalid:
        return None


VALUES = ValueCodec(_with_params, _list_of, _elements, lambda value: encode(value, "value"), ParamsSearch)
"""The functions that the engine uses to pass results between workflow steps without decoding the results."""
