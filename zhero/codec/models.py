"""Adapters for dataclasses, attrs classes, msgspec structs and pydantic models.

The first three are sent as a dict of their constructor's arguments, and rebuilt by calling the constructor. Defaults
fill in fields that a sender with another version did not know. Pydantic does its own conversion and validation.

This module imports none of these libraries: an application that uses one has already imported it.
"""

from __future__ import annotations

import dataclasses
import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any, cast

from ..spelling import closest_match
from .adapter import Adapter, Misfit, dumped, loaded, named
from .values import supported_type

_type_of: Callable[[object], type[object]] = type  # The alias gives `type(Any)` a known type.

_MISTAKES_SHOWN = 3
"""The maximum number of pydantic validation errors in one message."""


def is_record(kind: type[Any]) -> bool:
    """Return whether a class is a dataclass, an attrs class or a msgspec struct."""
    return dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__") or hasattr(kind, "__struct_fields__")


def _attributes_of(kind: type[Any]) -> dict[str, str]:
    """Map each constructor parameter of a record class to the attribute that stores it."""
    if hasattr(kind, "__attrs_attrs__"):
        return {getattr(it, "alias", None) or it.name.lstrip("_"): it.name for it in kind.__attrs_attrs__ if it.init}
    if hasattr(kind, "__struct_fields__"):
        return {name: name for name in kind.__struct_fields__}
    return {it.name: it.name for it in dataclasses.fields(kind) if it.init}


def arrives_as(value: object, other: str) -> str:
    """Return the error message for a value whose plain data would be rebuilt as a different type."""
    return (
        f"this {named(value)} would arrive as a {other}: annotate it with {named(value)}; "
        f"in a union, give each type a distinguishing field, such as kind: Literal['{named(value).lower()}']"
    )


class RecordAdapter:
    """The adapter for a dataclass, an attrs class or a msgspec struct.

    Args:
        model: The class.
        find_field_adapters: A function that returns the adapter of each field. It is called on first use, because the
            class may be recursive.
    """

    def __init__(self, kind: type[Any], find_parts: Callable[[], dict[str, Adapter]]) -> None:
        self._kind = kind
        self._find_parts = find_parts
        self._parts: dict[str, Adapter] | None = None
        self._attributes = _attributes_of(kind)
        takes = list(inspect.signature(kind).parameters.values())
        self._required = [it.name for it in takes if it.default is it.empty and it.kind is not it.VAR_KEYWORD]
        self._or_none = {it.name for it in takes if it.default is None}  # These accept None whatever their annotation.

    def owns(self, value: object) -> bool:
        return isinstance(value, self._kind)

    def dump(self, value: Any) -> dict[str, Any]:
        value = self.load(value)
        if type(value) is not self._kind:
            raise Misfit(arrives_as(value, self._kind.__name__))
        unheld = next((name for name in self._required if name not in self._attributes), None)
        if unheld is not None:
            raise Misfit(
                f"a {named(value)} cannot be rebuilt: it does not store {unheld!r}, which its constructor needs"
            )
        return {name: self._part(dumped, name, getattr(value, held)) for name, held in self._attributes.items()}

    def load(self, value: Any) -> Any:
        if isinstance(value, self._kind):
            return value
        name = self._kind.__name__
        if not isinstance(value, Mapping):
            raise Misfit(f"expected a {name} or a dict of its fields, got {named(value)}")
        given = cast("Mapping[str, object]", value)
        for key in given:
            if key not in self._attributes:
                near = closest_match(str(key), self._attributes)
                raise Misfit(f"{name} has no field {key!r}{f'; did you mean {near!r}?' if near else ''}")
        missing = next((key for key in self._required if key not in given), None)
        if missing is not None:
            raise Misfit(f"{name} needs the field {missing!r}")
        fields = {key: self._part(loaded, key, one) for key, one in given.items()}
        try:
            return self._kind(**fields)
        except Exception as error:  # The class's own validation may raise anything.
            raise Misfit(f"{name} rejected these fields: {type(error).__name__}: {error}") from error

    def _part(self, work: Callable[[Adapter | None, Any, str], Any], name: str, value: Any) -> Any:
        if self._parts is None:
            self._parts = self._find_parts()
        if value is None and name in self._or_none:
            return None
        return work(self._parts.get(self._attributes[name]), value, f".{name}")


# --- pydantic -----------------------------------------------------------------------------------------------------


def has_pydantic(hint: Any) -> bool:
    """Return whether an annotation contains a pydantic model."""
    if "pydantic" not in sys.modules:
        return False
    if isinstance(hint, type) and hasattr(hint, "__pydantic_validator__"):
        return True
    return any(has_pydantic(part) for part in typing.get_args(hint))


def pydantic_adapter(hint: Any) -> Adapter:
    """Return the adapter for an annotation that contains a pydantic model."""
    return _PydanticAdapter(hint)


class _PydanticAdapter:
    def __init__(self, hint: Any) -> None:
        self._pydantic = sys.modules["pydantic"]
        self._adapter = self._pydantic.TypeAdapter(hint)
        # Fields are sent by name, but callers may pass plain data by alias. Before 2.11, pydantic cannot accept both.
        takes_names = "by_name" in inspect.signature(self._adapter.validate_python).parameters
        self._reading = {"by_name": True, "by_alias": True} if takes_names else {}
        self._writing = {"by_alias": not takes_names}

    def owns(self, value: object) -> bool:
        return value is not None  # Pydantic handles all unions except the one that a default of None adds.

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        plain = _plain(self._adapter.dump_python(value, round_trip=True, warnings=False, **self._writing))
        wrong = _other_type(value, self.load(plain))
        if wrong:
            raise Misfit(wrong)
        return plain

    def load(self, value: Any) -> Any:
        try:
            return self._adapter.validate_python(value, strict=False, **self._reading)
        except self._pydantic.ValidationError as error:
            mistakes = error.errors(include_url=False, include_context=False, include_input=False)
            told = [f"{'.'.join(map(str, it['loc']))}: {it['msg']}" if it["loc"] else it["msg"] for it in mistakes]
            more = f"; and {len(told) - _MISTAKES_SHOWN} more" if len(told) > _MISTAKES_SHOWN else ""
            raise Misfit("; ".join(told[:_MISTAKES_SHOWN]) + more) from None


def _plain(value: Any) -> Any:
    """Convert the objects that remain in pydantic's output to plain data that pydantic can parse again."""
    if isinstance(value, Enum):
        return _plain(value.value)
    if isinstance(value, dict):
        return {_plain(key): _plain(one) for key, one in cast("dict[object, object]", value).items()}
    if isinstance(value, list | tuple | set | frozenset):
        parts = cast("list[Any]", value)
        return (tuple if isinstance(value, tuple) else list)(_plain(one) for one in parts)
    if supported_type(_type_of(value)) is not None:
        return value
    if hasattr(value, "get_secret_value"):
        return _plain(value.get_secret_value())
    return str(value) if isinstance(value, PurePath) else sys.modules["pydantic_core"].to_jsonable_python(value)


def _other_type(sent: Any, received: Any) -> str:
    """Return an error message if a round trip changed the class of a model, and otherwise "".

    That happens to a subclass of the annotated model, and to union alternatives with the same fields.
    """
    if hasattr(_type_of(sent), "__pydantic_validator__") and _type_of(sent) is not _type_of(received):
        return arrives_as(sent, named(received))
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        sent, received = (
            cast("Mapping[object, object]", sent).values(),
            cast("Mapping[object, object]", received).values(),
        )
    elif not isinstance(sent, list | tuple):
        return ""
    pairs = zip(cast("list[Any]", sent), cast("list[Any]", received), strict=False)
    return next(filter(None, (_other_type(one, other) for one, other in pairs)), "")
