"""The text of an argument value, and its recovery from the forms that lists of jobs print.

The command line prints the `repr` of a value. The dashboard prints a string as it is, and any other value as JSON.
"""

import ast
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import islice, product
from typing import Any, cast
from uuid import UUID

from .zones import load_zone

_READINGS_COUNT = 8
"""The number of ways in which an ambiguous list or dict is read. Each one makes a search of the history slower."""
_PLAIN_DIGITS_MAX_COUNT = 400
"""The largest exponent of a number that `canonical_text` writes out in digits. It covers every float.

A filter matches a decimal with a larger exponent only as it is written.
"""
_COLLECTIONS = (list, tuple, set, frozenset)
_CONSTANTS = {"true": True, "false": False, "null": None, "utc": UTC}
_TYPES: dict[str, Callable[..., object]] = {
    kind.__name__: kind for kind in (date, datetime, time, timedelta, timezone, Decimal, UUID, set, frozenset)
}
_ESCAPE = r"""\\[\\'"bfnrtuUx]"""
_LITERAL = rf"""(?:
    b?'(?:[^'\\]|{_ESCAPE})*+' | b?"(?:[^"\\]|{_ESCAPE})*+"
    | -?\d++(?:\.\d++)?(?:e[-+]\d++)?(?![\w.])
    | [A-Za-z][A-Za-z.]*+
    | [(,]\ ?\w+= | [,:]\ ? | [][(){{}}]
)++"""
_ARGUMENT = rf"([^\s=]+)=({_LITERAL}|.*?)(?:\s++(?=[^\s=]++=)|\Z)"


def text_of(value: object) -> str:
    """Return a value as a user would type it on a command line. History files store hashes of these texts."""
    return value if type(value) is str else _text(value, text_of)


def _text(value: object, part_text: Callable[[object], str]) -> str:
    if type(value) is int:
        return _digits_of(value)
    if value is None or isinstance(value, bool):
        return {None: "null", True: "true", False: "false"}[value]
    if isinstance(value, Enum):
        return part_text(value.value)
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Mapping):
        items = cast("Mapping[object, object]", value).items()
        return "{" + ", ".join(sorted(f"{part_text(key)}: {part_text(item)}" for key, item in items)) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(part_text, cast("Iterable[object]", value))) + "]"
    if isinstance(value, set | frozenset):
        return "[" + ", ".join(sorted(map(part_text, cast("Iterable[object]", value)))) + "]"
    return _digits_of(value) if isinstance(value, int) else str(value)


def canonical_text(value: object) -> str:
    """Return a text that equal values share, such as 1 and 1.0, or one moment in two time zones. Files store hashes."""
    if isinstance(value, float | Decimal):
        # A fraction such as 0.1 means its shortest digits. Those of a large whole float are another integer.
        number = Decimal(str(value) if isinstance(value, float) and not value.is_integer() else value)
        if number.is_finite() and abs(number.adjusted()) <= _PLAIN_DIGITS_MAX_COUNT:
            digits = f"{number or 0:f}"
            return digits.rstrip("0").rstrip(".") if "." in digits else digits
    if isinstance(value, datetime) and value.utcoffset() is not None:
        with suppress(OverflowError):
            return value.astimezone(UTC).isoformat()
    return _text(value, canonical_text)


def canonical_texts(value: object) -> set[str]:
    """Return `canonical_text` of a filter's value. A string is also read as a number, a UUID and a time."""
    texts = {canonical_text(value)}
    for parse in (Decimal, UUID, datetime.fromisoformat, time.fromisoformat) if isinstance(value, str) else ():
        with suppress(ValueError, ArithmeticError):
            texts.add(canonical_text(parse(cast("str", value))))
    return texts


def _digits_of(value: int) -> str:
    try:
        return str(value)
    except ValueError:  # Python refuses to convert very long integers to decimal digits.
        return hex(value)


def scalars(values: Iterable[object]) -> Iterator[object]:
    """Yield the values, with each container replaced by the values in it."""
    for value in values:
        if isinstance(value, dict):
            yield from scalars(cast("dict[object, object]", value).values())
        elif isinstance(value, _COLLECTIONS):
            yield from scalars(cast("Iterable[object]", value))
        else:
            yield value


def read_arguments(printed: str) -> list[tuple[str, set[str]]]:
    """Return the name and the possible texts of each argument in a line such as `order=7 to='ann'`, if it is one."""
    if not re.match(r"[^\s=]+=", printed):
        return []
    # The dashboard separates arguments by two spaces, and its strings may contain unpaired quotes.
    pieces = re.split(r" {2,}(?=\w+=)", printed)
    pairs = [pair for piece in pieces for pair in re.findall(_ARGUMENT, piece, re.VERBOSE | re.DOTALL)]
    return [(name, read_value(value)) for name, value in pairs]


def read_value(printed: str) -> set[str]:
    """Return `text_of` each value that a list may print like this."""
    return {printed, *map(text_of, _parse(printed))}


def _parse(printed: str) -> list[object]:
    # The parser would emit warnings for other texts, such as those with an invalid escape sequence.
    if re.fullmatch(_LITERAL, printed, re.VERBOSE):
        with suppress(Exception):  # Each constructor has its own errors.
            return _readings(ast.parse(printed, mode="eval").body)
    return []


def _readings(node: Any) -> list[Any]:
    """Return the values that an expression may stand for, the likeliest one first. Only value types are called."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return [_CONSTANTS[name]]
        case ast.Call(ast.Attribute(_, "ZoneInfo"), [], [ast.keyword("key", ast.Constant(str(key)))]):
            return [load_zone(key)]
        case ast.Call(ast.Name(name) | ast.Attribute(_, name), arguments, keywords):
            named = {str(item.arg): _readings(item.value)[0] for item in keywords}
            return [_TYPES[name](*_combinations(arguments)[0], **named)]
        case ast.List(items) | ast.Tuple(items):
            return _combinations(items)
        case ast.Set(items):
            return [frozenset(_combinations(items)[0])]
        case ast.Dict(keys, items):
            return [dict(zip(_combinations(keys)[0], values, strict=True)) for values in _combinations(items)]
        case _:
            value = ast.literal_eval(node)
    if type(value) in (int, float) and abs(value) < 1e21 and value == int(value) == float(value):
        return [value, float(value) if type(value) is int else int(value)]  # A browser prints 5.0 as 5.
    if isinstance(value, str) and value.endswith((")", "'", "}")):
        return [*_parse(value)[:1], value]  # JSON has the `repr` of the types that it lacks.
    return [value]


def _combinations(nodes: Iterable[object]) -> list[tuple[Any, ...]]:
    return [*islice(product(*map(_readings, nodes)), _READINGS_COUNT)]
