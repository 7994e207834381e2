"""The one rule that decides whether two argument values are equal, for `unique`, limits, overrides and filters.

Two values are equal if `canonical` gives them the same encoding. It first converts a value by its *shape*, which is
what the engine needs to know of an annotation, which is its *shape*:

| shape                 | meaning                                                                                |
|-----------------------|----------------------------------------------------------------------------------------|
| `"int"`               | a key of `CONVERTERS`                                                                  |
| `["list", item, ...]` | a key of `CONTAINERS`, with the shape of all its items or the shape of each            |
| `{"field": shape}`    | the arguments of a job, or a model                                                     |
| None                  | no conversion                                                                          |

A value that cannot be converted stays as it is. The job always receives the value that it was given.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any
from uuid import UUID

from ..schema.limits import SHAPE_MAX_BYTES
from .annotations import AnnotationScope, expand_union, field_hints
from .function_adapter import FunctionAdapter
from .texts import canonical_text
from .type_forms import is_literal
from .values import encode, supported_type

Shape = Any

_FINAL_TYPES = frozenset((int, str, bytes, bool, type(None)))
_ANY_DAY = date(2000, 1, 2)
_NUMBERS = (int, float, Decimal)
_FLAGS = {"true": True, "false": False, "1": True, "0": False}


def _text(value: object) -> str:
    """Return the text from which a value is converted to another type."""
    if not isinstance(value, (str, *_NUMBERS, UUID, date, time)):
        raise TypeError("the value has no text")
    return canonical_text(value)


def _number(value: object) -> Decimal:
    return Decimal(value if isinstance(value, int) else _text(value))


def _float(value: object) -> object:
    number = _number(value)
    is_integer = value.lstrip("+-").isdecimal() if isinstance(value, str) else number == number.to_integral_value()
    return number if is_integer else float(number)  # A float would round a large integer.


CONVERTERS: dict[str, Callable[[Any], object]] = {
    "bool": lambda value: _FLAGS[_text(value).lower()],
    "int": _number,
    "float": _float,
    "Decimal": _number,
    "str": _text,
    "UUID": lambda value: UUID(_text(value)),
    "datetime": lambda value: datetime.fromisoformat(_text(value)),
    "date": lambda value: date.fromisoformat(_text(value)),
    "time": lambda value: time.fromisoformat(_text(value)),
    "timedelta": lambda value: timedelta(seconds=float(_number(value))),
}
"""The function that converts a value of another type, by the name of the wanted type."""
CONTAINERS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset, dict)}


def canonical(value: Any, shape: Shape = None) -> Any:
    """Return the form of a decoded value that is the same for all values that are equal to it."""
    if type(shape) is str and shape != type(value).__name__:
        with suppress(TypeError, ValueError, KeyError, ArithmeticError):
            value = CONVERTERS[shape](value)
    if type(value) in _FINAL_TYPES:
        return value
    if type(value) is dict:
        return {key: canonical(item, shape_of_part(shape, key)) for key, item in _sorted_items(value)}
    if type(value) in CONTAINERS.values():
        items = [canonical(item, shape_of_part(shape, index)) for index, item in enumerate(value)]
        return _container_for(value, shape)(items)
    if type(value) is Decimal and value.is_finite():
        digits = canonical_text(value)
        if digits.lstrip("-").isdecimal():
            return int(digits)
        return float(value) if shape is None and canonical_text(float(value)) == digits else Decimal(digits)
    if isinstance(value, time) and value.utcoffset() is not None:
        return datetime.combine(_ANY_DAY, value).astimezone(UTC).timetz()
    if isinstance(value, datetime) and value.utcoffset() is not None:
        with suppress(OverflowError):
            return value.astimezone(UTC).replace(fold=0)
    return literal_form(value)


def _container_for(value: Any, shape: Any) -> Any:
    wanted = CONTAINERS.get(shape[0]) if isinstance(shape, list) else None  # pyright: ignore[reportUnknownArgumentType]
    needs_order = wanted in (list, tuple) and type(value) in (set, frozenset)
    return CONTAINERS[type(value).__name__] if wanted in (None, dict) or needs_order else wanted


def shape_of_part(shape: Shape, key: object) -> Shape:
    """Return the shape of the field or the item `key` of a value that has `shape`."""
    match shape:
        case {**fields}:
            return fields.get(key)
        case [_, item]:
            return item
        case [_, *items] if type(key) is int and key < len(items):
            return items[key]
        case _:
            return None


def literal_form(value: Any) -> Any:
    """Return a value with sorted dicts, and with integers for whole floats. Stored hashes depend on this form.

    It is what step records compare, and what zhero 0.5.0 compares in keys.
    """
    if type(value) in _FINAL_TYPES:
        return value
    untyped: Any = value  # Prevent type checkers from narrowing the value.
    if isinstance(value, dict):
        return {key: literal_form(item) for key, item in _sorted_items(untyped)}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map(literal_form, untyped))
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _sorted_items(mapping: Any) -> list[tuple[Any, Any]]:
    return sorted(mapping.items(), key=lambda item: encode(item[0], "key"))


def is_same(value: object, wanted: object) -> bool:
    """Return whether a job's argument is equal to the value of a filter.

    The type of each value takes the place of the annotation. The filter was converted to the annotated type, unless the
    parameter has none, or the filter's caller and the members lacked the task.
    """
    if type(value) is type(wanted) and type(value) in _FINAL_TYPES:
        return value == wanted
    return any(_are_equal(value, wanted, _shape_like(model)) for model in (wanted, value, None))


def _are_equal(first: object, second: object, shape: Shape) -> bool:
    try:
        return encode(canonical(first, shape), "value") == encode(canonical(second, shape), "value")
    except TypeError, RecursionError:  # A set cannot hold lists.
        return False


def _shape_like(value: Any) -> Shape:
    name = type(value).__name__
    if name == "dict":
        return {key: _shape_like(item) for key, item in value.items()}
    if name in CONTAINERS:
        shapes = [*map(_shape_like, value)]
        return [name, *(shapes if name in ("list", "tuple") else shapes[:1])]
    return name if name in CONVERTERS else None


# --- shapes -----------------------------------------------------------------------------------------------------------
# The *shape* of a task's arguments: what the comparison needs to know of their annotations. Members exchange it.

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
