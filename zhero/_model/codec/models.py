"""The fields of dataclasses, attrs classes and msgspec structs, which are called *records* here.

This module does not import attrs or msgspec. An application that uses such a library has already imported it.
"""

import dataclasses
from typing import Any

from .adapter import (
    IS_SAVED,
    type_name,
)
from .type_forms import signature_of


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


def required_parameters(model: type[Any]) -> list[str]:
    """Return the parameters of a record's constructor that have no default."""
    return [
        name
        for name, each in signature_of(model).parameters.items()
        if each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    ]


def nullable_parameters(model: type[Any]) -> set[str]:
    """Return the parameters of a record's constructor whose default is None. They accept None with any annotation."""
    return {name for name, each in signature_of(model).parameters.items() if each.default is None}


def declared_fields(model: Any) -> tuple[Any, ...]:
    """Return the field objects of a dataclass or an attrs class, including those that the constructor does not take."""
    return dataclasses.fields(model) if dataclasses.is_dataclass(model) else getattr(model, "__attrs_attrs__", ())


def is_stored_as_given(model: type[Any]) -> bool:
    """Return whether the constructor of a record takes every field, and does nothing but store it."""
    fields = declared_fields(model)
    is_generated = getattr(getattr(model, "__dataclass_params__", None), "init", True)
    has_hook = any(hasattr(model, name) for name in ("__post_init__", "__attrs_post_init__", "__attrs_init__"))
    # The generated constructor of a dataclass or an attrs class has no source file.
    code = getattr(model.__init__, "__code__", None)
    is_written = code is not None and not code.co_filename.startswith("<")
    has_plain_fields = all(field.init and getattr(field, "converter", None) is None for field in fields)
    return is_generated and has_plain_fields and not (has_hook or is_written)


def has_all_fields(record: object) -> bool:
    """Return whether every field of a dataclass or an attrs class has a value."""
    return all(hasattr(record, field.name) for field in declared_fields(type(record)))


def ambiguous_type_message(value: object, other: str) -> str:
    """Return the error message for a value that the receiver would rebuild as an instance of a different class."""
    if IS_SAVED.get():
        return f"this {type_name(value)} would be loaded as a {other}: name {type_name(value)} in the annotation"
    return (
        f"this {type_name(value)} would arrive as a {other} in the job: annotate the parameter with {type_name(value)}"
    )
