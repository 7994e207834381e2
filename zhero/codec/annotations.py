"""Adapters that let tasks take and return models, enums, paths and other annotated types.

An adapter converts such a value to *plain data*, which consists of the basic types that the `values` module can
serialize. The receiver rebuilds the value from the task's annotation, never from a class name in the message. Any
process can therefore decode a job, even without the application's classes.

| annotation                                   | sent as                                                  |
|----------------------------------------------|----------------------------------------------------------|
| `Enum`                                       | the member's value                                       |
| `Path`                                       | a string                                                 |
| dataclass, attrs class or msgspec struct     | a dict of its fields (see `models`)                      |
| `NamedTuple`                                 | a tuple                                                  |
| any type that contains a pydantic model      | the output of pydantic's `TypeAdapter`                   |
| `TypedDict`, `list[...]`, `dict[...]`, ...   | the same container, with converted elements              |
| subclass of a supported type                 | the base type; rebuilt only if that gives an equal value |
| union                                        | the first alternative that accepts the value             |

Most annotations need no adapter, and their values are sent unchanged. A caller may pass plain data in place of a model,
so `load` accepts both forms. `dump` calls `load` first, so that the data is validated before it is sent.
"""

from __future__ import annotations

import collections.abc
import sys
import types
import typing
from collections.abc import Callable
from enum import Enum
from functools import partial
from inspect import Parameter
from pathlib import PurePath
from typing import Any, ForwardRef

from .adapter import Adapter, AnnotationMismatch, type_name
from .containers import DictAdapter, ElementsAdapter, NamedTupleAdapter, TupleAdapter, TypedDictAdapter
from .encodings import type_of
from .models import RecordAdapter, attributes_of, is_record
from .pydantic_models import PydanticAdapter, has_pydantic
from .unions import UnionAdapter
from .values import supported_type, to_subclass

_SHOWN_CHOICES_MAX_COUNT = 10
"""The maximum number of enum values that an error lists."""

_is_subclass: Callable[[Any, Any], bool] = issubclass  # The alias stops type checkers from narrowing the class.

_RESOLUTION_ERRORS = (NameError, AttributeError, TypeError, SyntaxError)
"""The exceptions that evaluating an annotation raises if one of its names is undefined at runtime."""
WRAPPERS = tuple(
    getattr(typing, name)
    for name in ("Annotated", "Required", "NotRequired", "ReadOnly", "Final")
    if hasattr(typing, name)
)
"""The special forms that add information to the type in their first argument."""


class AnnotationScope:
    """The context for evaluating type annotations.

    It consists of a module, whose names the annotations can use, and a cache of the adapters created so far. The cache
    makes it possible to create adapters for recursive types.
    """

    def __init__(self, module: str | None) -> None:
        self.module = module
        self.adapters: dict[Any, Adapter] = {}

    def evaluate(self, hint: object) -> Any:
        """Evaluate an annotation if it is a string or a forward reference.

        Raises:
            NameError, AttributeError, TypeError, SyntaxError: The annotation cannot be evaluated at runtime.
        """
        if isinstance(hint, ForwardRef):
            hint = hint.__forward_arg__
        if not isinstance(hint, str):
            return hint
        return eval(hint, dict(vars(sys.modules[self.module])) if self.module in sys.modules else {})

    def for_module(self, module: str) -> AnnotationScope:
        """Return a new scope that looks up names in `module`, and that shares its adapter cache with this scope."""
        scope = AnnotationScope(module)
        scope.adapters = self.adapters
        return scope


def adapter_for(hint: Any, scope: AnnotationScope) -> Adapter | None:
    """Return the adapter for an annotation, or None if its values are sent unchanged."""
    try:
        hint = scope.evaluate(hint)
    except _RESOLUTION_ERRORS as error:
        return _UnresolvedAdapter(hint, str(error))
    if has_pydantic(hint):
        return PydanticAdapter(hint)
    origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in WRAPPERS:
        return adapter_for(parts[0], scope)
    if origin is typing.Union or origin is types.UnionType:
        return _union(parts, scope)
    if (aliased := aliased_type(origin)) is not None:
        return adapter_for(aliased, scope)
    return _adapter_for_class(origin, parts, scope) if isinstance(origin, type) else None


def aliased_type(origin: object) -> Any:
    """Return the type for which a `NewType` or a `type` alias stands, or None for any other annotation."""
    if isinstance(origin, type):
        return None
    try:
        return getattr(origin, "__supertype__", None) or getattr(origin, "__value__", None)
    except NameError:  # The value of a `type` alias is evaluated lazily, and may use a name that is not defined yet.
        return None


def field_hints(origin: Any) -> dict[str, Any]:
    """Return the annotation of each field of a model, by the key under which the field is sent.

    The key of a field of a `NamedTuple` is its index. The result is empty for a class that is not a model.
    """
    if hasattr(origin, "__pydantic_validator__") and hasattr(origin, "model_fields"):
        return {name: field.rebuild_annotation() for name, field in origin.model_fields.items()}
    if typing.is_typeddict(origin):
        return _hints_of(origin)
    if is_record(origin):
        attributes = attributes_of(origin)
    elif _is_subclass(origin, tuple) and hasattr(origin, "_fields"):
        attributes = {str(index): name for index, name in enumerate(origin._fields)}
    else:
        return {}
    hints = _hints_of(origin)
    return {key: hints[name] for key, name in attributes.items() if name in hints}


def is_serializable(hint: Any, scope: AnnotationScope) -> bool:
    """Return whether the annotation allows at least one type, other than `None`, that zhero can serialize."""
    classes = classes_of(hint, scope)
    return any(
        _adapter_for_class(origin, (), scope) or supported_type(origin)
        for origin in classes
        if origin is not type(None)
    )


def unserializable_type_name(hint: Any, scope: AnnotationScope) -> str | None:
    """Return the name of the annotated type if zhero can never serialize a value of that type, and otherwise None."""
    classes = [origin for origin in classes_of(hint, scope) if origin is not type(None)]
    for origin in classes:
        if origin is Any or getattr(origin, "_is_protocol", False):  # `Any` is a class too.
            return None
        if _is_subclass(origin, collections.abc.Awaitable) or has_pydantic(origin) or is_serializable(origin, scope):
            return None
        if any(_is_subclass(builtin, origin) for builtin in (dict, list, str, int, float, bytes, set, tuple)):
            return None
    return " | ".join(origin.__qualname__ for origin in classes) or None


def accepts_dict(hint: Any, scope: AnnotationScope) -> bool:
    """Return whether the annotation `hint` allows a dict as its value, as `dict`, `Mapping` and `Any` do."""
    classes = classes_of(hint, scope)
    return not classes or any(_is_subclass(origin, collections.abc.Mapping) for origin in classes)


def classes_of(hint: Any, scope: AnnotationScope) -> list[type[Any]]:
    """Return the classes that an annotation allows, such as `[int, str]` for `int | str`."""
    return [origin for origin in alternatives_of(hint, scope) if origin is not None]


def alternatives_of(hint: Any, scope: AnnotationScope) -> list[type[Any] | None]:
    """Return the class of each alternative of a union, or None for one that names no class, such as `Any`."""
    try:
        hint = scope.evaluate(hint)
    except _RESOLUTION_ERRORS:
        return [None]
    origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in WRAPPERS:
        return alternatives_of(parts[0], scope)
    if origin is typing.Union or origin is types.UnionType:
        return [origin for part in parts for origin in alternatives_of(part, scope)]
    return [origin] if isinstance(origin, type) and origin not in (Any, object, Parameter.empty) else [None]


def expand_union(hint: Any, scope: AnnotationScope) -> list[tuple[Any, tuple[Any, ...]]]:
    """Return the origin and the arguments of each alternative of an annotation, with aliases resolved."""
    try:
        hint = scope.evaluate(hint)
    except _RESOLUTION_ERRORS:
        return [(Any, ())]
    origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in WRAPPERS:
        return expand_union(parts[0], scope)
    if origin is typing.Union or origin is types.UnionType:
        return [item for part in parts for item in expand_union(part, scope)]
    if (aliased := aliased_type(origin)) is not None:
        return expand_union(aliased, scope)
    return [(origin, parts)]


def _adapter_for_class(origin: Any, parts: tuple[Any, ...], scope: AnnotationScope) -> Adapter | None:
    if origin in scope.adapters:
        return scope.adapters[origin]
    if _is_subclass(origin, Enum):
        return _EnumAdapter(origin)
    if _is_subclass(origin, PurePath):
        return _PathAdapter(origin)
    if is_record(origin):
        adapter = scope.adapters[origin] = RecordAdapter(
            origin, partial(_field_adapters, origin, scope.for_module(origin.__module__))
        )
        return adapter
    if typing.is_typeddict(origin):
        return _typed_dict(origin, scope)
    if _is_subclass(origin, tuple) and hasattr(origin, "_fields"):
        return _named_tuple(origin, scope)
    if _is_subclass(origin, tuple) and parts and parts[-1] is not ...:
        part_adapters = [adapter_for(part, scope) for part in parts]
        return TupleAdapter(part_adapters) if any(part_adapters) else None
    if _is_subclass(origin, collections.abc.Mapping) and len(parts) == 2:
        key_adapter, value_adapter = (adapter_for(part, scope) for part in parts)
        if key_adapter or value_adapter:
            return DictAdapter(origin, key_adapter, value_adapter)
    if _is_subclass(origin, collections.abc.Iterable) and parts:
        element = adapter_for(parts[0], scope)
        if element:
            return ElementsAdapter(origin, element)
    base = supported_type(origin)
    return None if base is None or base is origin else _SubclassAdapter(origin)


def _named_tuple(origin: type[Any], scope: AnnotationScope) -> Adapter:
    adapter = scope.adapters[origin] = NamedTupleAdapter(origin)
    adapter.parts.update(_field_adapters(origin, scope.for_module(origin.__module__)))
    return adapter


def _typed_dict(origin: type[Any], scope: AnnotationScope) -> Adapter | None:
    adapter = scope.adapters[origin] = TypedDictAdapter()
    adapter.parts = _field_adapters(origin, scope.for_module(origin.__module__))
    if not adapter.parts:
        del scope.adapters[origin]
        return None
    return adapter


def _union(parts: tuple[Any, ...], scope: AnnotationScope) -> Adapter | None:
    candidates = [(part, adapter_for(part, scope)) for part in parts]
    adapters = [adapter for _, adapter in candidates if adapter is not None]
    return UnionAdapter([part for part, adapter in candidates if adapter is None], adapters) if adapters else None


def list_of(adapter: Adapter | None) -> Adapter:
    """Return an adapter for a list that converts each element with `adapter`. With None, elements are not converted."""
    return ElementsAdapter(list, adapter)


def optional(adapter: Adapter) -> Adapter:
    """Return an adapter that passes None through unchanged, and converts all other values with `adapter`."""
    return UnionAdapter([type(None)], [adapter])


def _field_adapters(origin: type[Any], scope: AnnotationScope) -> dict[str, Adapter]:
    """Return a dict from field name to adapter, for those fields of a class whose values need conversion."""
    candidates = {name: adapter_for(hint, scope) for name, hint in _hints_of(origin).items()}
    return {name: adapter for name, adapter in candidates.items() if adapter is not None}


def _hints_of(origin: type[Any]) -> dict[str, Any]:
    """Return the annotations of a class and its bases. If one cannot be evaluated, all are returned as written."""
    try:
        return typing.get_type_hints(origin, include_extras=True)
    except _RESOLUTION_ERRORS:
        return {
            name: hint
            for base in reversed(origin.__mro__)
            for name, hint in vars(base).get("__annotations__", {}).items()
        }


# --- single values ------------------------------------------------------------------------------------------------


class _UnresolvedAdapter:
    """The adapter for an annotation that cannot be evaluated. It accepts only values that need no conversion."""

    def __init__(self, hint: object, reason: str) -> None:
        self._reason = (
            f"its annotation {hint!r} cannot be resolved ({reason}): define and import the type at the top level of "
            "the module"
        )

    def is_instance(self, value: object) -> bool:
        return False

    def dump(self, value: Any) -> Any:
        if supported_type(type_of(value)) is None:
            raise AnnotationMismatch(f"this {type_name(value)} cannot be sent, because {self._reason}")
        return value

    def load(self, value: Any) -> Any:
        return value


class _EnumAdapter:
    def __init__(self, origin: type[Enum]) -> None:
        self._type = origin

    def is_instance(self, value: object) -> bool:
        return isinstance(value, self._type)

    def dump(self, value: Any) -> Any:
        return self.load(value).value

    def load(self, value: Any) -> Enum:
        try:
            return self._type(value)
        except ValueError:
            choices = [repr(member.value) for member in self._type]
            choices_text = ", ".join(choices[:_SHOWN_CHOICES_MAX_COUNT]) + (
                ", ..." if len(choices) > _SHOWN_CHOICES_MAX_COUNT else ""
            )
            raise AnnotationMismatch(
                f"no member of {self._type.__name__} has this value; valid values are {choices_text}"
            ) from None


class _PathAdapter:
    def __init__(self, origin: type[PurePath]) -> None:
        self._type = origin

    def is_instance(self, value: object) -> bool:
        return isinstance(value, PurePath)

    def dump(self, value: Any) -> str:
        return str(self.load(value))

    def load(self, value: Any) -> PurePath:
        if isinstance(value, self._type):
            return value
        if not isinstance(value, str | PurePath):
            raise AnnotationMismatch(f"expected a path or a string, got {type_name(value)}")
        return self._type(value)


class _SubclassAdapter:
    """The adapter for a subclass of a supported type, such as an application's own `str` subclass."""

    def __init__(self, origin: type[Any]) -> None:
        self._type = origin

    def is_instance(self, value: object) -> bool:
        return isinstance(value, self._type)

    def dump(self, value: Any) -> Any:
        return value

    def load(self, value: Any) -> Any:
        return to_subclass(self._type, value)
