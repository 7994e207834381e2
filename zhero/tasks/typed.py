"""Params typed in a shell, where everything is text: `zhero enqueue deploy -p version=1.10`.

A value becomes what the task's annotation says. The shell has no tasks, so it sends the text together with the best
guess, and the node that takes the job reads the text (`Enqueue.typed`). The guess is what counts where nothing is
annotated, and for a member that does not know of texts yet: JSON, if it would be typed like that again, else the text.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import NoneType
from typing import Any, NoReturn
from uuid import UUID

from ..codec.annotations import Scope, alternatives_of, kinds_of

_TRUTHS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}
_READERS: dict[type, Callable[[str], Any]] = {
    NoneType: lambda text: {"null": None, "none": None}[text.lower()],
    bool: lambda text: _TRUTHS[text.lower()],
    int: int,
    float: float,
    Decimal: Decimal,
    UUID: UUID,
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    time: time.fromisoformat,
    bytes: str.encode,
    str: str,
}
"""Type -> reads its text. In a union the first that can takes it, so those that take any text are last."""


def guessed(text: str) -> Any:
    """What a text means where nothing says it: a version 1.10 is no number, or it would come back as 1.1."""
    try:
        value = json.loads(text, parse_constant=_no_constant)
    except (ValueError, RecursionError):
        return text
    return text if type(value) in (int, float) and json.dumps(value) != text else value


def read_as(hint: Any, scope: Scope, text: str) -> Any:
    """What a text means for an annotation.

    Raises:
        ValueError: it is nothing of the kind.
    """
    kinds = kinds_of(hint, scope)
    for kind in kinds:
        if issubclass(kind, Enum):
            for member in kind:
                if text in (str(member.value), member.name):
                    return member.value
        elif issubclass(kind, PurePath):
            return text
    readers = [reader for kind, reader in _READERS.items() if kind in kinds]
    if not kinds or len(readers) < len(kinds):  # models, enums and lists are made of plain data later
        return text if str in kinds else guessed(text)
    for reader in readers:
        try:
            return reader(text)
        except (ValueError, KeyError, ArithmeticError):
            continue
    if None in alternatives_of(hint, scope):  # `Literal["auto"] | int` may still accept it
        return guessed(text)
    names = " or ".join("null" if kind is NoneType else kind.__name__ for kind in kinds)
    raise ValueError(f"{text!r} can't be read as {names}")


def refuses_strings(hint: Any, scope: Scope) -> bool:
    """Return whether an annotation allows only types that `read_as` can read, and `str` is not among them."""
    return all(
        kind is not None and kind is not str and (kind in _READERS or issubclass(kind, Enum))
        for kind in alternatives_of(hint, scope)
    )


def _no_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is no JSON")
