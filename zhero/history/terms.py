"""The search terms of a job: the words that a text search looks at, and a hash of each argument for exact filters."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import date, time
from enum import Enum
from hashlib import blake2b
from typing import cast

from ..runtime.execution.failures import escape_surrogates
from ..views.redaction import safe_repr

WORDS_MAX_LENGTH = 20_000
"""The maximum length of a job's searchable text, in characters."""
_SEPARATOR = "\x1f"  # keeps a search from matching across two values


def text_of(value: object) -> str:
    """Return a value as a user would type it on a command line."""
    if type(value) is str:
        return value
    if value is None or isinstance(value, bool):
        return {None: "null", True: "true", False: "false"}[value]
    if isinstance(value, Enum):
        return text_of(value.value)
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Mapping):
        items = cast("Mapping[object, object]", value).items()
        return "{" + ", ".join(sorted(f"{text_of(key)}: {text_of(item)}" for key, item in items)) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(text_of, cast("Iterable[object]", value))) + "]"
    if isinstance(value, set | frozenset):
        return "[" + ", ".join(sorted(map(text_of, cast("Iterable[object]", value)))) + "]"
    return safe_repr(value) if isinstance(value, int) else str(value)


def field_hash(name: str, value: object) -> bytes:
    """Return the hash by which a search finds the jobs whose argument `name` has this value."""
    return blake2b(f"{name}{_SEPARATOR}{text_of(value)}".encode(errors="backslashreplace"), digest_size=8).digest()


def fold(text: str) -> str:
    """Return the form in which a text is stored and searched."""
    return escape_surrogates(text.casefold()).replace("\0", " ")


def words_of(texts: Iterable[str], values: Iterable[object]) -> str:
    """Return the searchable text of a job, which consists of `texts` and the scalars in its argument values."""
    return fold(_SEPARATOR.join([*filter(None, texts), *map(text_of, _scalars(values))])[:WORDS_MAX_LENGTH])


def _scalars(values: Iterable[object]) -> Iterator[object]:
    for value in values:
        if isinstance(value, dict):
            yield from _scalars(cast("dict[object, object]", value).values())
        elif isinstance(value, list | tuple | set | frozenset):
            yield from _scalars(cast("Iterable[object]", value))
        else:
            yield value
