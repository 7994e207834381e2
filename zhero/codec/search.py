"""Text search in encoded job arguments, on behalf of the engine, which treats them as opaque bytes.

A number or a boolean matches only as a whole, so "47" does not find order 4711. Any other value matches if its text
contains the search text, ignoring case. The names of the arguments and of their fields are not searched.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import datetime
from io import BytesIO
from typing import Any, cast

from msgpack import Unpacker

from ..errors import ParamsInvalid
from .values import decode, encode

DECODED_MAX_BYTES = 32 * 1024
"""The size up to which an argument is decoded for a search. Of a larger one, only the text at its start is searched."""

_NUMBER = re.compile(r"-?\d{1,40}(\.\d{1,40})?", re.ASCII)
_UUID_PART = re.compile(r"[0-9a-f-]+")
_UUID_MARKER = b"\xd8\x0a"
_DATE_AND_TIME = re.compile(r"(?<=\d\d-\d\d)t(?=\d)")


class ParamsSearch:
    """A search for one text in the arguments of many jobs."""

    def __init__(self, text: str) -> None:
        self._text = text.lower()
        self._number: float | None = None
        # One of these byte strings occurs in the encoding of each matching value that is not encoded as text.
        markers = [_UUID_MARKER] if _UUID_PART.fullmatch(self._text) else []
        if found := _NUMBER.fullmatch(text):
            number = self._number = float(text) if found[1] else int(text)
            markers += [encode(value, "text") for value in (number, int(number), float(number)) if value == number]
        elif self._text in ("true", "false"):
            markers.append(encode(self._text == "true", "text"))
        self._markers = markers

    def may_match(self, params: bytes) -> bool:
        """Return False if `matches` is certain to. This is ten times as fast, because it decodes nothing."""
        if len(params) > DECODED_MAX_BYTES or self._is_in_text(params):
            return True
        return any(map(params.__contains__, self._markers))

    def matches(self, params: bytes, sensitive: Collection[str]) -> bool:
        """Return whether an argument contains the text. Arguments and fields named in `sensitive` are not searched."""
        if len(params) <= DECODED_MAX_BYTES:
            return self._is_in_value(params, sensitive)
        for name, start, size in _arguments(params):
            if name in sensitive:
                continue
            value = params[start : start + min(size, DECODED_MAX_BYTES)]
            if size <= DECODED_MAX_BYTES:
                is_found = self._is_in_value(value, sensitive)
            else:  # The value may have sensitive fields, as the record of a dynamic schedule does.
                is_found = not sensitive and self._is_in_text(value)
            if is_found:
                return True
        return False

    def _is_in_text(self, data: bytes) -> bool:
        # A datetime is encoded with a "T" before its time, but displayed with a space.
        text = data.decode(errors="ignore").lower()
        return self._text in text or (" " in self._text and self._text in _DATE_AND_TIME.sub(" ", text))

    def _is_in_value(self, data: bytes, sensitive: Collection[str]) -> bool:
        try:
            stack: list[Any] = [decode(data)]
        except ParamsInvalid:
            return False
        while stack:
            value = stack.pop()
            if isinstance(value, dict):
                stack += [item for key, item in cast("dict[object, object]", value).items() if key not in sensitive]
            elif isinstance(value, list | tuple | set | frozenset):
                stack += cast("list[Any]", value)
            elif self._is_in_scalar(value):
                return True
        return False

    def _is_in_scalar(self, value: object) -> bool:
        if isinstance(value, bool):
            return self._text == str(value).lower()
        if isinstance(value, int | float):
            return value == self._number
        if isinstance(value, bytes):
            return self._is_in_text(value)
        if isinstance(value, datetime) and self._text in value.isoformat().lower():
            return True
        return value is not None and self._text in str(value).lower()


def _arguments(params: bytes) -> Iterator[tuple[str, int, int]]:
    """Yield the name, the offset and the size of each encoded argument, without decoding its value."""
    unpacker: Any = Unpacker(BytesIO(params), max_buffer_size=len(params))
    with suppress(Exception):  # Arbitrary bytes can raise many kinds of error.
        for _ in range(unpacker.read_map_header()):
            name, start = unpacker.unpack(), unpacker.tell()
            unpacker.skip()
            yield str(name), start, unpacker.tell() - start
