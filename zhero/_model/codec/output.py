"""The output of a job: its encoded parts, the cursors that point between them, and the form in which it is stored.

A *part* is one value that the job has passed to `emit`. Several parts are stored and sent as the concatenation of their
encodings. The *generation* counts how often the job has raised `Continue`.
"""

import re
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import NamedTuple

from msgpack import Unpacker

_DIGEST_BYTES = 8
_GENERATION_BYTES = 8
STORED_HEADER_BYTES = 1 + _GENERATION_BYTES
_CURSOR_PATTERN = re.compile(rf"([0-9]{{1,9}})-([0-9a-f]{{{2 * _DIGEST_BYTES}}})")


class Cursor(NamedTuple):
    """A place in a job's output.

    Attributes:
        position: The number of parts before the place.
        digest: A hash of those parts and of their generation.
    """

    position: int
    digest: bytes

    def after(self, part: bytes) -> Cursor:
        return Cursor(self.position + 1, _chain(self.digest, part))

    def __str__(self) -> str:
        return f"{self.position}-{self.digest.hex()}"


def _chain(digest: bytes, part: bytes) -> bytes:
    return blake2b(digest + part, digest_size=_DIGEST_BYTES).digest()


def first_cursor(generation: int = 0) -> Cursor:
    """Return the place before the first part."""
    return Cursor(0, generation.to_bytes(_DIGEST_BYTES))


def parse_cursor(text: str) -> Cursor | None:
    """Return the cursor whose `str` is `text`, or None if the text is invalid. An empty text means the start."""
    if not text:
        return first_cursor()
    match = _CURSOR_PATTERN.fullmatch(text)
    return None if match is None else Cursor(int(match[1]), bytes.fromhex(match[2]))


def split_parts(data: bytes) -> list[bytes]:
    """Return the encoded parts in their concatenation.

    Raises:
        ValueError: The data is damaged.
    """
    reader, begin = Unpacker(), 0
    reader.feed(data)
    parts: list[bytes] = []
    while begin < len(data):
        try:
            reader.skip()
        except Exception as error:  # Arbitrary bytes can raise many kinds of error.
            raise ValueError("the output is damaged") from error
        parts.append(data[begin : (begin := reader.tell())])
    return parts


def fitting_count(parts: Iterable[bytes], max_bytes: int) -> int:
    """Return how many of the first parts fit into `max_bytes`."""
    count = 0
    for part in parts:
        if (max_bytes := max_bytes - len(part)) < 0:
            break
        count += 1
    return count


class Batch(NamedTuple):
    """The next parts for a reader.

    Attributes:
        start: The place before the parts.
        is_reset: Whether the parts that the reader has received so far are withdrawn.
        has_more: Whether further parts were left out, because of the size of the batch.
    """

    start: Cursor
    parts: Sequence[bytes]
    is_reset: bool = False
    has_more: bool = False


class Output:
    """The parts of one generation of a job.

    Attributes:
        parts: The encoded parts. Append to the list freely, but remove parts only with `cut`.
        is_truncated: Whether later parts were dropped.
    """

    __slots__ = ("_digests", "generation", "is_truncated", "parts")

    def __init__(self, generation: int = 0, parts: Iterable[bytes] = (), is_truncated: bool = False) -> None:
        self.generation = generation
        self.parts = [*parts]
        self.is_truncated = is_truncated
        self._digests = [first_cursor(generation).digest]  # by position; computed only for readers

    def cut(self, count: int) -> None:
        """Keep only the first `count` parts."""
        del self.parts[count:], self._digests[count + 1 :]

    def read(self, after: Cursor, max_bytes: int | None = None) -> Batch:
        """Return the parts after a cursor, or a reset if the parts before it differ. One part may exceed the size."""
        is_known = self._has_place(after)
        position = after.position if is_known else 0
        rest = self.parts[position:]
        count = len(rest) if max_bytes is None else max(1, fitting_count(rest, max_bytes))
        is_reset = not is_known and after.position > 0
        return Batch(Cursor(position, self._digests[position]), rest[:count], is_reset, count < len(rest))

    def _has_place(self, cursor: Cursor) -> bool:
        if not 0 <= cursor.position <= len(self.parts):
            return False
        digests = self._digests
        for part in self.parts[len(digests) - 1 : cursor.position]:
            digests.append(_chain(digests[-1], part))
        return digests[cursor.position] == cursor.digest


def pack_stored(output: Output, max_bytes: int) -> bytes:
    """Return the form in which a result contains the output. If that exceeds `max_bytes`, truncate it."""
    count = fitting_count(output.parts, max_bytes - STORED_HEADER_BYTES)
    is_truncated = output.is_truncated or count < len(output.parts)
    return b"".join([bytes([is_truncated]), output.generation.to_bytes(_GENERATION_BYTES), *output.parts[:count]])


def unpack_stored(data: bytes) -> Output:
    generation = int.from_bytes(data[1:STORED_HEADER_BYTES])
    return Output(generation, split_parts(data[STORED_HEADER_BYTES:]), bool(data[0]))
