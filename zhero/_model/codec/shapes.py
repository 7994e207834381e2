"""The *shape* of a task's arguments: what `equality.py` needs to know of their annotations. Members exchange it."""

from collections.abc import Mapping, Sequence, Set
from types import NoneType
from typing import Any

from ..schema.limits import SHAPE_MAX_BYTES
from .annotations import AnnotationScope, expand_union, field_hints
from .equality import CONTAINERS, CONVERTERS, Shape
from .function_adapter import FunctionAdapter
from .type_forms import is_literal
from .values import encode, supported_type

_ABSTRACT: dict[type, str] = {Sequence: "list", Set: "set", Mapping: "dict"}
_DEPTHS = (3, 1, 0)
"""How many levels of fields and items a shape describes. The first depth whose shape is small enough is used."""


def encode_shape(adapter: FunctionAdapter, takes_dict: bool) -> bytes:
    """Return the encoded shape of the arguments of a function, which is empty if none of them is converted."""
    for depth in _DEPTHS:
        if takes_dict:
            shape = _shape_of(*adapter.dict_hint(), depth + 1)
        else:
            shape = _known({name: _shape_of(*hint, depth) for name, hint in adapter.hints().items()})
        if shape and len(encoded := encode(shape, "shape")) <= SHAPE_MAX_BYTES:
            return encoded
    return b""


def _shape_of(hint: Any, scope: AnnotationScope, depth: int) -> Shape:
    found = expand_union(hint, scope)
    alternatives: list[tuple[Any, Any]] = [item for item in found if item[0] is not NoneType and item[0] is not None]
    if alternatives and all(is_literal(kind) for kind, _ in alternatives):
        kinds: set[Any] = {type(choice) for _, choices in alternatives for choice in choices if choice is not None}
        alternatives = [(kind, ()) for kind in kinds]
    if len(alternatives) != 1 or not isinstance(alternatives[0][0], type):
        return None  # In a union such as `int | str`, 7 and "7" are two values.
    ((kind, parts),) = alternatives
    name = _ABSTRACT.get(kind) or getattr(supported_type(kind), "__name__", "")
    if name in CONVERTERS:
        return name
    if not depth:
        return None
    if hints := field_hints(kind, parts):
        inner = scope.for_module(kind.__module__)
        fields = {key: _shape_of(hint, inner, depth - 1) for key, hint in hints.items()}
        return [name, *fields.values()] if name == "tuple" else _known(fields)
    if name not in CONTAINERS:
        return None
    items = parts[1:] if name == "dict" else [part for part in parts if part is not ...]
    return [name, *[_shape_of(item, scope, depth - 1) for item in items]]


def _known(fields: dict[str, Shape]) -> Shape:
    return {key: shape for key, shape in fields.items() if shape} or None
