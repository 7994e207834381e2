"""Parsing of job arguments from the command line, as in `zhero enqueue deploy -p version=1.10`.

Each argument should be converted to the type in its parameter's annotation. The command-line tool cannot do this,
because it does not load the tasks. It sends the raw text (`Enqueue.typed`), and the node converts the text.

The tool also sends a value whose type it has guessed from the text. This value is used if the parameter has no
annotation, or if the node does not have the task.
"""

import json
from collections.abc import Callable, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import NoneType
from typing import Any, NoReturn
from uuid import UUID

from zhero._model.codec.annotations import AnnotationScope, alternatives_of, classes_of
from zhero._system.units import FLAGS

PARSERS: dict[type, Callable[[str], Any]] = {
    NoneType: lambda text: {"null": None, "none": None}[text.lower()],
    bool: lambda text: FLAGS[text.lower()],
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
"""For each supported type, the function that parses a command-line argument as a value of that type.

The order matters for a union such as `int | str`, where the parsers are tried in this order until one succeeds. `str`
is last because it accepts every text.
"""


def guess_value(text: str) -> Any:
    """Parse the text as JSON, or return it unchanged if it is not JSON.

    A number stays a string if parsing would change how it is written. For example, the version "1.10" must not become
    1.1.
    """
    try:
        value = json.loads(text, parse_constant=_reject_constant)
    except ValueError, RecursionError:
        return text
    return text if type(value) in (int, float) and json.dumps(value) != text else value


def guess_values(texts: Mapping[str, str]) -> dict[str, Any]:
    return {name: guess_value(text) for name, text in texts.items()}


def parse_as(hint: Any, scope: AnnotationScope, text: str) -> Any:
    """Parse the text as the type that the annotation `hint` describes, or raise `ValueError`."""
    kinds = classes_of(hint, scope)
    for kind in kinds:
        if issubclass(kind, Enum):
            for member in kind:
                if text in (str(member.value), member.name):
                    return member.value
        elif issubclass(kind, PurePath):
            return text
    parsers = [parser for kind, parser in PARSERS.items() if kind in kinds]
    if not kinds or len(parsers) < len(kinds):  # models, enums and lists are built from plain data later
        return text if str in kinds else guess_value(text)
    for parser in parsers:
        try:
            return parser(text)
        except ValueError, KeyError, ArithmeticError:
            continue
    if None in alternatives_of(hint, scope):  # `Literal["auto"] | int` may still accept it
        return guess_value(text)
    names = " or ".join("null" if kind is NoneType else kind.__name__ for kind in kinds)
    raise ValueError(f"{text!r} cannot be parsed as {names}")


def refuses_strings(hint: Any, scope: AnnotationScope) -> bool:
    """Return whether the annotation `hint` excludes `str` and allows only types that `parse_as` can parse from text."""
    return all(
        kind is not None and kind is not str and (kind in PARSERS or issubclass(kind, Enum))
        for kind in alternatives_of(hint, scope)
    )


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not valid JSON")
