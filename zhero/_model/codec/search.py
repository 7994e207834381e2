"""Text search in encoded job arguments, for waiting and finished jobs alike.

- A number or a boolean matches only as a whole, so "47" does not find order 4711.
- Any other value except None matches if its text contains the search text, ignoring case.
- `name=value` matches an argument with exactly this value, in any form that a list prints, and nothing else.
- A string that a list has shortened is searched by the part that the list shows.
"""

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from io import BytesIO
from typing import Any, cast

from msgpack import Unpacker

from zhero._system.errors import ParamsInvalid

from ..rules.search import fold, trim
from .sensitive import HIDDEN, hide, may_have_secret_names
from .texts import read_arguments, read_value, scalars, text_of
from .values import decode, encode

DECODED_MAX_BYTES = 32 * 1024
"""The size up to which an argument is decoded for a search. Of a larger one, only the text at its start is searched."""

_LONG_TEXTS = b"\xc5\xc6\xda\xdb"  # How msgpack begins long strings and bytes, which have no fields.
_PARSED_LENGTH = 1_000  # A longer search text is taken literally.
_NAME = r"(?!\d)\w+=(?!=*$)"  # The padding of Base64 is no value.
_SPACE_BEFORE_TIME = r"(?<=-\d\d) (?=\d)|(?<=\d) (?=\d\d:)"
# The minimum length keeps a few remaining letters from selecting unrelated jobs, which the caller may be discarding.
_SHORTENED_REPR = r"""(?:\w+=)?b?(['"])(.{20,}?)\\*\.\.\."""  # on the command line, possibly inside an escape sequence
_SHORTENED_TEXT = r"(?s)(?:\w+=)?(.{20,})… \([\d,]+ characters\)"  # on the dashboard
_BINARY_TYPES = {
    r"[\da-f-]+": [b"\xd8\x0a"],  # UUID
    r"[\d:.t-]{0,26}[+-][\d:]*|[\d:]{0,2}:[\d:]*|\d\d?": [b"\x05\x95", b"\x07\x95"],  # the offset of a datetime or time
    r"[\d:., days-]+": [b"\x08\x93"],  # timedelta
}
"""For the types that are not encoded as text: a pattern for the parts of their text, and how their encoding begins."""


def binary_markers(part: str) -> list[bytes]:
    """Return the first bytes of the encodings whose value may contain the text `part`, although the bytes do not."""
    return [marker for pattern, markers in _BINARY_TYPES.items() if re.fullmatch(pattern, part) for marker in markers]


def _encodings(whole: str) -> Iterator[bytes]:
    """Yield the encodings of the numbers and constants that have this text."""
    for convert in (int, float, {"true": True, "false": False, "null": None}.__getitem__):
        with suppress(ValueError, KeyError):
            yield encode(convert(whole), "text")


class ParamsSearch:
    """A search for one text in the arguments of many jobs. A job matches by any of the first three attributes.

    Attributes:
        parts: Folded texts, one of which is part of a value.
        wholes: Folded texts, one of which is a whole value.
        arguments: The names of arguments, each of which has one of the texts beside it.
        is_exact: Whether the text begins with `name=`. A link or an error that contains `customer=70` must not match
            `customer=7`, because the caller may be cancelling the jobs.
    """

    def __init__(self, text: str) -> None:
        text = trim(text)
        self.is_exact = len(text) <= _PARSED_LENGTH and re.match(_NAME, text) is not None
        self.parts = set[str]() if self.is_exact else {fold(text), re.sub(_SPACE_BEFORE_TIME, "t", fold(text))}
        self.wholes: set[str] = set()
        self.arguments: list[tuple[str, set[str]]] = []
        if len(text) <= _PARSED_LENGTH:
            # Errors often mention None, and a search for them must not select every job with such an argument.
            self.wholes = set() if self.is_exact else {*map(fold, read_value(text))} - {"null", ""}
            self.arguments = [(name, texts) for name, texts in read_arguments(text) if HIDDEN not in texts]
            if shown := re.fullmatch(_SHORTENED_REPR, text):
                self.parts |= {*map(fold, read_value(shown[1] + shown[2] + shown[1]))}
            elif shown := re.fullmatch(_SHORTENED_TEXT, text):
                self.parts.add(fold(shown[1]))
        # Matching arguments contain one of the hints as text, or one of the markers.
        self._hints = self.parts | self.wholes
        for name, texts in self.arguments[:1]:
            self._hints |= {fold(name if text.startswith(("[", "{")) else text) for text in texts}
        self._markers = {marker for hint in self._hints for marker in (*binary_markers(hint), *_encodings(hint))}

    def may_match(self, params: bytes) -> bool:
        """Return False if `matches` is certain to. This is much faster, because it decodes nothing."""
        if len(params) > DECODED_MAX_BYTES or any(map(params.__contains__, self._markers)):
            return True
        return any(map(fold(params.decode(errors="replace")).__contains__, self._hints))

    def matches(self, params: bytes, sensitive: Collection[str]) -> bool:
        """Return whether the arguments match. Sensitive values are not searched."""
        try:
            values = _searched_values(params, sensitive)
            public = hide(values, sensitive, []) if sensitive or may_have_secret_names(params) else values
            return self._has_arguments(values, public) or any(map(self._is_in, scalars([public])))
        except ParamsInvalid, RecursionError:
            return False

    def _is_in(self, value: object) -> bool:
        text = fold(text_of(value))
        has_parts = not (value is None or isinstance(value, int | float))
        return text in self.wholes or (has_parts and any(map(text.__contains__, self.parts)))

    def _has_arguments(self, values: dict[str, object], public: dict[str, object]) -> bool:
        for name, texts in self.arguments:
            if name not in values or text_of(values[name]) not in texts:
                return False
            if public[name] is not values[name]:
                return False  # A match would confirm the guess of a sensitive value.
        return bool(self.arguments)


def _searched_values(params: bytes, sensitive: Collection[str]) -> dict[str, object]:
    """Decode the arguments. A large one is represented by its first bytes."""
    if len(params) <= DECODED_MAX_BYTES:
        decoded = decode(params)
        return cast("dict[str, object]", decoded) if isinstance(decoded, dict) else {"": decoded}
    values: dict[str, object] = {}
    for name, start, size in _arguments(params):
        if size <= DECODED_MAX_BYTES:
            values[name] = decode(params[start : start + size])
        elif not sensitive:  # The value may have sensitive fields, as the record of a dynamic schedule does.
            first_bytes = params[start : start + DECODED_MAX_BYTES]
            if params[start] in _LONG_TEXTS or not may_have_secret_names(first_bytes):
                values[name] = first_bytes
    return values


def _arguments(params: bytes) -> Iterator[tuple[str, int, int]]:
    """Yield the name, the offset and the size of each encoded argument, without decoding its value."""
    unpacker: Any = Unpacker(BytesIO(params), max_buffer_size=len(params))
    with suppress(Exception):  # Arbitrary bytes can raise many kinds of error.
        for _ in range(unpacker.read_map_header()):
            name, start = unpacker.unpack(), unpacker.tell()
            unpacker.skip()
            yield str(name), start, unpacker.tell() - start
