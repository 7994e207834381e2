"""Conversion of dataclasses to and from JSON values, compiled from their type hints.

A dataclass becomes an object without the fields that have their default value. Bytes become Base64, and ids become
hexadecimal. Loading is strict: a wrong type, a missing field or an unknown field raises `ValueError`.
"""

import binascii
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import EnumType
from functools import cache
from types import NoneType, UnionType
from typing import Any, Literal, Union, cast, get_args, get_origin, get_type_hints

from zhero._model.schema.ids import JobId, NodeId, format_job_id, parse_job_id

INTEGER_MAX = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Converter:
    dump: Callable[[Any], Any]
    load: Callable[[Any], Any]


@cache
def converter_for(hint: Any) -> Converter:
    """Return the conversions for the values of a type."""
    origin, args = get_origin(hint), get_args(hint)
    if hint in _SCALARS:
        return _SCALARS[hint]
    if origin is Literal:
        return _choice({value: value for value in args})
    if isinstance(hint, EnumType):
        return _choice({member.value: member for member in cast("Any", hint)})
    if origin in (Union, UnionType):
        (present,) = [converter_for(arg) for arg in args if arg is not NoneType]
        return Converter(
            lambda value: None if value is None else present.dump(value),
            lambda raw: None if raw is None else present.load(raw),
        )
    if origin is tuple and args[1:] == (...,):
        item = converter_for(args[0])
        return Converter(lambda value: [*map(item.dump, value)], lambda raw: (*map(item.load, _expect(raw, list)),))
    if is_dataclass(hint):
        return _object(hint)
    return _array(args, lambda *items: items) if origin is tuple else _array(tuple(get_type_hints(hint).values()), hint)


def _expect[T](raw: object, kind: type[T]) -> Any:
    # The message does not show the value, because it may be sensitive.
    if type(raw) is not kind:
        raise ValueError(f"expected {kind.__name__}, not {type(raw).__name__}")
    return raw


def _load_integer(raw: object) -> int:
    number: int = _expect(raw, int)
    if abs(number) > INTEGER_MAX:
        raise ValueError("the number is too large")
    return number


def _load_id(raw: object) -> JobId:
    job = parse_job_id(_expect(raw, str))
    if job is None:
        raise ValueError("expected 32 hexadecimal digits")
    return job


_SCALARS: dict[Any, Converter] = {
    int: Converter(int, _load_integer),
    bool: Converter(bool, lambda raw: _expect(raw, bool)),
    str: Converter(str, lambda raw: _expect(raw, str)),
    bytes: Converter(
        lambda value: binascii.b2a_base64(value, newline=False).decode(),
        lambda raw: binascii.a2b_base64(_expect(raw, str), strict_mode=True),
    ),
    JobId: Converter(format_job_id, _load_id),
    NodeId: Converter(bytes.hex, lambda raw: _load_id(raw).to_bytes(16)),
}


def _choice(values: dict[str, Any]) -> Converter:
    names = {value: name for name, value in values.items()}

    def load(raw: object) -> Any:
        if _expect(raw, str) not in values:
            raise ValueError(f"expected one of {', '.join(values)}")
        return values[cast("str", raw)]

    return Converter(names.__getitem__, load)


def _array(hints: tuple[Any, ...], make: Callable[..., Any]) -> Converter:
    items = [converter_for(hint) for hint in hints]

    def load(raw: Any) -> Any:
        if len(_expect(raw, list)) != len(items):
            raise ValueError(f"expected {len(items)} items")
        return make(*[item.load(part) for item, part in zip(items, raw, strict=True)])

    return Converter(lambda value: [item.dump(part) for item, part in zip(items, value, strict=True)], load)


def _object(kind: Any) -> Converter:
    hints = get_type_hints(kind)
    defaults = {item.name: item.default for item in fields(kind)}
    converters = {name: converter_for(hints[name]) for name in defaults}
    required = [name for name, default in defaults.items() if default is MISSING]

    def dump(value: object) -> dict[str, Any]:
        return {
            name: converters[name].dump(item)
            for name, default in defaults.items()
            if (item := getattr(value, name)) is not default and item != default
        }

    def load(raw: Any) -> Any:
        values: dict[str, Any] = {}
        for name, item in _expect(raw, dict).items():
            if name not in converters:
                raise ValueError(f"unknown field {name[:40]!r}")
            try:
                values[name] = converters[name].load(item)
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
        for name in required:
            if name not in values:
                raise ValueError(f"the field {name!r} is missing")
        return kind(**values)

    return Converter(dump, load)
