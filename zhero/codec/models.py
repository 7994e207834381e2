"""Adapters for dataclasses, attrs classes, msgspec structs and pydantic models.

The first three are sent as a dict of their constructor's arguments, and rebuilt by calling the constructor. Defaults
fill in fields that a sender with another version did not know. Pydantic does its own conversion and validation.

This module does not import attrs, msgspec or pydantic. An application that uses such a library has already imported it.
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

from ..diagnostics.spelling import closest_match
from .adapter import Adapter, AnnotationMismatch, dump_part, load_part, type_name
from .encodings import type_of
from .values import supported_type

_SHOWN_ERRORS_MAX_COUNT = 3
"""The maximum number of pydantic validation errors in one message."""


def is_record(model: type[Any]) -> bool:
    """Return whether a class is a dataclass, an attrs class or a msgspec struct."""
    return dataclasses.is_dataclass(model) or hasattr(model, "__attrs_attrs__") or hasattr(model, "__struct_fields__")


def attributes_of(model: type[Any]) -> dict[str, str]:
    """Map each constructor parameter of a dataclass, attrs class or msgspec struct to the attribute that stores it."""
    if hasattr(model, "__attrs_attrs__"):
        return {
            getattr(field, "alias", None) or field.name.lstrip("_"): field.name
            for field in model.__attrs_attrs__
            if field.init
        }
    if hasattr(model, "__struct_fields__"):
        return {name: name for name in model.__struct_fields__}
    return {field.name: field.name for field in dataclasses.fields(model) if field.init}


def ambiguous_type_message(value: object, other: str) -> str:
    """Return the error message for a value that the receiver would rebuild as an instance of a different class."""
    return (
        f"this {type_name(value)} would arrive as a {other} in the job: annotate the parameter with "
        f"{type_name(value)}; "
        f"in a union, give each type a distinguishing field, such as kind: Literal['{type_name(value).lower()}']"
    )


class RecordAdapter:
    """The adapter for a dataclass, an attrs class or a msgspec struct.

    Args:
        find_field_adapters: A function that returns the adapter of each field. It is called on first use, because the
            class may be recursive.
    """

    def __init__(self, model: type[Any], find_field_adapters: Callable[[], dict[str, Adapter]]) -> None:
        self._model = model
        self._find_field_adapters = find_field_adapters
        self._field_adapters: dict[str, Adapter] | None = None
        self._attributes = attributes_of(model)
        parameters = list(inspect.signature(model).parameters.values())
        self._required = [
            parameter.name
            for parameter in parameters
            if parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD
        ]
        # A parameter whose default is None accepts None, whatever its annotation.
        self._nullable = {parameter.name for parameter in parameters if parameter.default is None}

    def is_instance(self, value: object) -> bool:
        return isinstance(value, self._model)

    def dump(self, value: Any) -> dict[str, Any]:
        value = self.load(value)
        if type(value) is not self._model:
            raise AnnotationMismatch(ambiguous_type_message(value, self._model.__name__))
        unstored = next((name for name in self._required if name not in self._attributes), None)
        if unstored is not None:
            raise AnnotationMismatch(
                f"a {type_name(value)} cannot be rebuilt: it does not store {unstored!r}, which its constructor needs"
            )
        return {
            name: self._convert_field(dump_part, name, getattr(value, attribute))
            for name, attribute in self._attributes.items()
        }

    def load(self, value: Any) -> Any:
        if isinstance(value, self._model):
            return value
        name = self._model.__name__
        if not isinstance(value, Mapping):
            raise AnnotationMismatch(f"expected a {name} or a dict of its fields, got {type_name(value)}")
        values = cast("Mapping[str, object]", value)
        for key in values:
            if key not in self._attributes:
                suggestion = closest_match(str(key), self._attributes)
                raise AnnotationMismatch(
                    f"{name} has no field {key!r}{f'; did you mean {suggestion!r}?' if suggestion else ''}"
                )
        missing = next((key for key in self._required if key not in values), None)
        if missing is not None:
            raise AnnotationMismatch(f"{name} needs the field {missing!r}")
        fields = {key: self._convert_field(load_part, key, item) for key, item in values.items()}
        try:
            return self._model(**fields)
        except Exception as error:  # The class's own validation may raise anything.
            raise AnnotationMismatch(f"{name} rejected these fields: {type(error).__name__}: {error}") from error

    def _convert_field(self, convert: Callable[[Adapter | None, Any, str], Any], name: str, value: Any) -> Any:
        if self._field_adapters is None:
            self._field_adapters = self._find_field_adapters()
        if value is None and name in self._nullable:
            return None
        return convert(self._field_adapters.get(self._attributes[name]), value, f".{name}")


# --- pydantic -----------------------------------------------------------------------------------------------------


def has_pydantic(hint: Any) -> bool:
    """Return whether an annotation contains a pydantic model."""
    if "pydantic" not in sys.modules:
        return False
    if isinstance(hint, type) and hasattr(hint, "__pydantic_validator__"):
        return True
    return any(has_pydantic(part) for part in typing.get_args(hint))


class PydanticAdapter:
    """The adapter for an annotation that contains a pydantic model."""

    def __init__(self, hint: Any) -> None:
        self._pydantic = sys.modules["pydantic"]
        self._adapter = self._pydantic.TypeAdapter(hint)
        # Fields are sent by name, but callers may pass plain data by alias. Before 2.11, pydantic cannot accept both.
        supports_by_name = "by_name" in inspect.signature(self._adapter.validate_python).parameters
        self._load_options = {"by_name": True, "by_alias": True} if supports_by_name else {}
        self._dump_options = {"by_alias": not supports_by_name}

    def is_instance(self, value: object) -> bool:
        return value is not None  # Pydantic handles all unions except the one that a default of None adds.

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        plain = _to_plain(self._adapter.dump_python(value, round_trip=True, warnings=False, **self._dump_options))
        mismatch = _find_type_change(value, self.load(plain))
        if mismatch:
            raise AnnotationMismatch(mismatch)
        return plain

    def load(self, value: Any) -> Any:
        try:
            return self._adapter.validate_python(value, strict=False, **self._load_options)
        except self._pydantic.ValidationError as error:
            details = error.errors(include_url=False, include_context=False, include_input=False)
            messages = [
                f"{'.'.join(map(str, detail['loc']))}: {detail['msg']}" if detail["loc"] else detail["msg"]
                for detail in details
            ]
            omitted_count = len(messages) - _SHOWN_ERRORS_MAX_COUNT
            more = f"; and {omitted_count} more" if omitted_count > 0 else ""
            raise AnnotationMismatch("; ".join(messages[:_SHOWN_ERRORS_MAX_COUNT]) + more) from None


def _to_plain(value: Any) -> Any:
    """Replace enums, paths and other objects in the output of `dump_python` with values that pydantic can parse."""
    if isinstance(value, Enum):
        return _to_plain(value.value)
    if isinstance(value, dict):
        return {_to_plain(key): _to_plain(item) for key, item in cast("dict[object, object]", value).items()}
    if isinstance(value, list | tuple | set | frozenset):
        parts = cast("list[Any]", value)
        return (tuple if isinstance(value, tuple) else list)(_to_plain(item) for item in parts)
    if supported_type(type_of(value)) is not None:
        return value
    if hasattr(value, "get_secret_value"):
        return _to_plain(value.get_secret_value())
    return str(value) if isinstance(value, PurePath) else sys.modules["pydantic_core"].to_jsonable_python(value)


def _find_type_change(sent: Any, received: Any) -> str:
    """Return an error message if a pydantic model in `sent` has a different class in `received`, and otherwise "".

    `received` is the result of serializing and rebuilding `sent`.
    """
    # The class changes if the value is a subclass of the annotated model, or if two models in a union have the same
    # fields.
    if hasattr(type_of(sent), "__pydantic_validator__") and type_of(sent) is not type_of(received):
        return ambiguous_type_message(sent, type_name(received))
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        sent, received = (
            cast("Mapping[object, object]", sent).values(),
            cast("Mapping[object, object]", received).values(),
        )
    elif not isinstance(sent, list | tuple):
        return ""
    pairs = zip(cast("list[Any]", sent), cast("list[Any]", received), strict=False)
    return next(filter(None, (_find_type_change(item, other) for item, other in pairs)), "")
