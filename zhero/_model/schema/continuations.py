"""The data with which a job starts afresh under its own id, after it has raised `Continue`.

The worker reports such a run as a suspension whose result is a `FreshStart`. The primary then replaces the job's
arguments, as it does for a duplicate under `then="replace"`. What the job keeps is in one of its carried headers.
"""

from collections.abc import Mapping
from typing import NamedTuple

from .payloads import CarriedHeaders

CONTINUATION_HEADER = "zhero-continuation"
FRESH_START_PREFIX = b"\xc1continue1"
"""The beginning of a packed `FreshStart`. No encoded value begins with its first byte."""
_SEPARATOR = b"\xff"
"""A byte that does not occur in UTF-8."""


class Continuation(NamedTuple):
    """The state that a job keeps when it starts afresh.

    Attributes:
        generation: How often the job has started afresh.
        positions: The names of the job's queues, each with how many of its messages were read under zhero 0.5.0.
        read: The marks of the plain messages that were read under that release.
    """

    generation: int
    positions: Mapping[str, int]
    read: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The value of `CONTINUATION_HEADER`. A message's name has no line break."""
        first_line = " ".join([str(self.generation), *self.read])
        return "\n".join([first_line, *[f"{count} {name}" for name, count in self.positions.items()]])


FIRST_GENERATION = Continuation(0, {})


def continuation_of(carried: CarriedHeaders) -> Continuation:
    """Return the continuation in a job's headers. A job that has none, or an unreadable one, is in its first."""
    text = dict(carried).get(CONTINUATION_HEADER) if carried else None
    if text is None:
        return FIRST_GENERATION
    first_line, *lines = text.split("\n")
    generation, *read = first_line.split(" ")
    try:
        positions = {name: int(count) for count, name in [line.split(" ", 1) for line in lines]}
        return Continuation(int(generation), positions, tuple(read))
    except ValueError:
        return FIRST_GENERATION


def with_continuation(carried: CarriedHeaders, text: str) -> CarriedHeaders:
    return (*[header for header in carried if header[0] != CONTINUATION_HEADER], (CONTINUATION_HEADER, text))


class FreshStart(NamedTuple):
    """The request of a run to start its job afresh.

    Attributes:
        continuation: The `Continuation.text` of the next generation.
        definition: The `Definition.text` of the code that has made the request, or "" to keep that of the job.
        params: The new arguments, encoded.
    """

    continuation: str
    definition: str
    params: bytes

    def pack(self) -> bytes:
        texts = [text.encode(errors="replace") for text in (self.continuation, self.definition)]
        return FRESH_START_PREFIX + _SEPARATOR.join([*texts, self.params])


def fresh_start_in(result: bytes) -> FreshStart | None:
    """Return the request in the result of a postponed run, or None if it has no valid one."""
    parts = result[len(FRESH_START_PREFIX) :].split(_SEPARATOR, 2) if result.startswith(FRESH_START_PREFIX) else []
    if len(parts) != 3:
        return None
    return FreshStart(parts[0].decode(errors="replace"), parts[1].decode(errors="replace"), parts[2])
