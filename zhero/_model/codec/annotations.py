"""Adapters that let tasks take and return models, enums, paths and other annotated types.

An adapter converts such a value to *plain data*, which consists of the basic types that the `values` module can
serialize. The receiver rebuilds the value from the task's annotation, and never imports a class that a message names.
Any process can therefore decode a job, even without the application's classes.

| annotation                                   | sent as                                                  |
|----------------------------------------------|----------------------------------------------------------|
| `Enum`                                       | the member's value                                       |
| `Path`                                       | a string                                                 |
| dataclass, attrs class or msgspec struct     | a dict of its fields (see `record_adapter`)              |
| `NamedTuple`                                 | a tuple                                                  |
| any type that contains a pydantic model      | the output of pydantic's `TypeAdapter`                   |
| `TypedDict`, `list[...]`, `dict[...]`, ...   | the same container, with converted elements              |
| subclass of a supported type                 | the base type; rebuilt only if that gives an equal value |
| union                                        | the alternative that accepts the value (see `unions`)    |

Most annotations need no adapter, and their values are sent unchanged. A caller may pass plain data in place of a model,
so `load` accepts both forms. `dump` calls `load` first, so that the data is validated before it is sent.
"""

import collections.abc
import sys
import types
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from functools import partial
from inspect import Parameter
from pathlib import PurePath
from typing import Any, ForwardRef

from .adapter import Adapter, AnnotationMismatch, dump_part, load_part, type_name
from .containers import DictAdapter, ElementsAdapter, NamedTupleAdapter, TupleAdapter, TypedDictAdapter
from .encodings import type_of
from .models import attributes_of, is_record
from .pydantic_models import PydanticAdapter, has_pydantic, is_written_for_pydantic
from .record_adapter import RecordAdapter
from .type_forms import (
    bind_variables,
    is_literal,
    is_typed_dict,
    is_wrapper,
    own_annotations,
    substitute,
    variables_of_field,
    without_qualifiers,
)
from .unions import Alternative, FallbackAdapter, UnionAdapter
from .values import supported_type, to_subclass

_SHOWN_CHOICES_MAX_COUNT = 10
"""The maximum number of enum values that an error lists."""

_is_subclass: Callable[[Any, Any], bool] = issubclass  # The alias stops type checkers from narrowing the class.

_RESOLUTION_ERRORS = (NameError, AttributeError, TypeError, SyntaxError)
"""The exceptions that evaluating an annotation raises if one of its names is undefined at runtime."""
ADAPTER_ERRORS = (*_RESOLUTION_ERRORS, RuntimeError)
"""The exceptions that `adapter_for` raises if pydantic does not support an annotation."""


class AnnotationScope:
    """The context for evaluating type annotations.

    It consists of a module, whose names the annotations can use, and a cache of the adapters created so far. The cache
    makes it possible to create adapters for recursive types.
    """

    def __init__(self, module: str | None) -> None:
        self.module = module
        self.adapters: dict[Any, Adapter] = {}
        self.open_names: Mapping[object, Adapter] = {}  # the aliases and strings that enclose the current annotation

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

    def for_module(self, module: str | None) -> AnnotationScope:
        """Return a new scope that looks up names in `module`, and that shares its adapter cache with this scope."""
        scope = AnnotationScope(module)
        scope.adapters, scope.open_names = self.adapters, self.open_names
        return scope


def adapter_for(hint: Any, scope: AnnotationScope) -> Adapter | None:
    """Return the adapter for an annotation, or None if its values are sent unchanged."""
    if isinstance(hint, str | ForwardRef):
        try:
            evaluated = scope.evaluate(hint)
        except _RESOLUTION_ERRORS as error:
            return _UnresolvedAdapter(hint, str(error))
        return _adapter_for_name((scope.module, hint), evaluated, scope)
    if has_pydantic(hint := without_qualifiers(hint)):
        return PydanticAdapter(hint)
    adapter = _adapter_without_pydantic(hint, scope)
    if adapter is not None and is_written_for_pydantic(hint):
        # Dataclasses do not validate, so they may have types and values that pydantic refuses.
        with suppress(*ADAPTER_ERRORS):
            return FallbackAdapter(PydanticAdapter(hint), adapter)
    return adapter


def _adapter_without_pydantic(hint: Any, scope: AnnotationScope) -> Adapter | None:
    origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if is_wrapper(origin):
        return adapter_for(parts[0], scope) if parts else None
    if origin is typing.Union or origin is types.UnionType:
        return _union(parts, scope)
    if is_literal(origin):
        enums = [type_of(part) for part in parts if isinstance(part, Enum) and not supported_type(type_of(part))]
        return _LiteralAdapter(parts) if enums else None
    if (aliased := aliased_type(origin)) is not None:
        aliased = substitute(aliased, bind_variables(origin, parts))
        if has_pydantic(aliased):
            return PydanticAdapter(hint)  # Pydantic needs the alias itself to resolve the names in it.
        return _adapter_for_name(_cache_key(origin, parts), aliased, scope.for_module(origin.__module__))
    return _adapter_for_class(origin, parts, scope) if isinstance(origin, type) else None


def _adapter_for_name(key: object, hint: Any, scope: AnnotationScope) -> Adapter | None:
    """Return the adapter for `hint`, for which an alias or a string stands. `hint` may use that name again."""
    if key in scope.open_names:
        return scope.open_names[key]
    reference, inner_scope = _ReferenceAdapter(), scope.for_module(scope.module)
    inner_scope.open_names = {**scope.open_names, key: reference}
    reference.target = adapter_for(hint, inner_scope)
    return reference.target


def _cache_key(origin: Any, parts: tuple[Any, ...]) -> object:
    return origin, repr(parts)  # The metadata of `Annotated` may be unhashable.


def aliased_type(origin: object) -> Any:
    """Return the type for which a `NewType` or a `type` alias stands, or None for any other annotation."""
    if isinstance(origin, type):
        return None
    try:
        return getattr(origin, "__supertype__", None) or getattr(origin, "__value__", None)
    except NameError:  # The value of a `type` alias is evaluated lazily, and may use a name that is not defined yet.
        return None


def field_hints(origin: Any, parts: tuple[Any, ...] = ()) -> dict[str, Any]:
    """Return the annotation of each field of a model, by the key under which the field is sent.

    The key of a field of a `NamedTuple` is its index. The result is empty for a class that is not a model.
    """
    if hasattr(origin, "__pydantic_validator__") and hasattr(origin, "model_fields"):
        return {name: field.rebuild_annotation() for name, field in origin.model_fields.items()}
    if is_typed_dict(origin):
        return _hints_of(origin, parts)
    if is_record(origin):
        attributes = attributes_of(origin)
    elif _is_subclass(origin, tuple) and hasattr(origin, "_fields"):
        attributes = {str(index): name for index, name in enumerate(origin._fields)}
    else:
        return {}
    hints = _hints_of(origin, parts)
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
    if is_wrapper(origin):
        return alternatives_of(parts[0], scope)
    if origin is typing.Union or origin is types.UnionType:
        return [origin for part in parts for origin in alternatives_of(part, scope)]
    return [origin] if isinstance(origin, type) and origin not in (Any, object, Parameter.empty) else [None]


def refuses_none(hint: Any, scope: AnnotationScope, *, as_item: bool = False) -> bool:
    """Return whether an annotation is known to exclude None, or with `as_item`, a list that contains None."""
    alternatives = expand_union(hint, scope)
    if not as_item:
        unknown = (Any, object, Parameter.empty, type(None))
        return all(
            None not in parts if origin is typing.Literal else isinstance(origin, type) and origin not in unknown
            for origin, parts in alternatives
        )
    lists = [
        [part for part in parts if part is not ...]
        for origin, parts in alternatives
        if origin not in (None, type(None))
    ]
    return bool(lists) and all(parts and all(refuses_none(part, scope) for part in parts) for parts in lists)


def expand_union(hint: Any, scope: AnnotationScope) -> list[tuple[Any, tuple[Any, ...]]]:
    """Return the origin and the arguments of each alternative of an annotation, with aliases resolved."""
    try:
        hint = scope.evaluate(hint)
    except _RESOLUTION_ERRORS:
        return [(Any, ())]
    origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if is_wrapper(origin) and parts:
        return expand_union(parts[0], scope)
    if origin is typing.Union or origin is types.UnionType:
        return [item for part in parts for item in expand_union(part, scope)]
    if (aliased := aliased_type(origin)) is not None:
        return expand_union(substitute(aliased, bind_variables(origin, parts)), scope.for_module(origin.__module__))
    return [(origin, parts)]


def _adapter_for_class(origin: Any, parts: tuple[Any, ...], scope: AnnotationScope) -> Adapter | None:
    if (key := _cache_key(origin, parts)) in scope.adapters:
        return scope.adapters[key]
    if _is_subclass(origin, Enum):
        return _EnumAdapter(origin)
    if _is_subclass(origin, PurePath):
        return _PathAdapter(origin)
    if is_record(origin):
        adapter = scope.adapters[key] = RecordAdapter(origin, partial(_field_adapters, origin, parts, scope))
        return adapter
    if is_typed_dict(origin):
        return _typed_dict(origin, parts, scope)
    if _is_subclass(origin, tuple) and hasattr(origin, "_fields"):
        return _named_tuple(origin, parts, scope)
    if _is_subclass(origin, tuple) and parts and parts[-1] is not ...:
        part_adapters = [adapter_for(part, scope) for part in parts]
        return TupleAdapter(part_adapters) if any(part_adapters) else None
    return _adapter_for_contents(origin, parts, scope) or _adapter_for_subclass(origin)


def _adapter_for_contents(origin: Any, parts: tuple[Any, ...], scope: AnnotationScope) -> Adapter | None:
    """Return the adapter of a mapping or collection, or None if its keys, values or elements need none."""
    if _is_subclass(origin, collections.abc.Mapping) and len(parts) == 2:
        key_adapter, value_adapter = (adapter_for(part, scope) for part in parts)
        if key_adapter or value_adapter:
            return DictAdapter(origin, key_adapter, value_adapter)
    if _is_subclass(origin, collections.abc.Iterable) and parts and (element := adapter_for(parts[0], scope)):
        return ElementsAdapter(origin, element)
    return None


def _adapter_for_subclass(origin: Any) -> Adapter | None:
    base = supported_type(origin)
    return None if base is None or base is origin else _SubclassAdapter(origin)


def _named_tuple(origin: type[Any], parts: tuple[Any, ...], scope: AnnotationScope) -> Adapter:
    adapter = scope.adapters[_cache_key(origin, parts)] = NamedTupleAdapter(origin)
    adapter.parts.update(_field_adapters(origin, parts, scope))
    return adapter


def _typed_dict(origin: type[Any], parts: tuple[Any, ...], scope: AnnotationScope) -> Adapter | None:
    adapter = scope.adapters[_cache_key(origin, parts)] = TypedDictAdapter()
    adapter.parts = _field_adapters(origin, parts, scope)
    if not adapter.parts:
        del scope.adapters[_cache_key(origin, parts)]
        return None
    return adapter


def _union(parts: tuple[Any, ...], scope: AnnotationScope) -> Adapter | None:
    candidates = [(part, adapter_for(part, scope)) for part in parts]
    if not any(adapter for _, adapter in candidates):
        return None
    return UnionAdapter([_alternative(part, adapter, scope) for part, adapter in candidates])


def _alternative(hint: Any, adapter: Adapter | None, scope: AnnotationScope) -> Alternative:
    forms = expand_union(hint, scope)
    origin, parts = forms[0]
    fields = field_hints(origin, parts) if len(forms) == 1 and isinstance(origin, type) else {}
    literals: dict[str, list[Any]] = {}
    for name, field in fields.items():
        field_forms = expand_union(field, scope)
        if all(is_literal(form) for form, _ in field_forms):
            literals[name] = [choice for _, choices in field_forms for choice in choices]
    is_direct = origin is (typing.get_origin(hint) or hint)
    return Alternative(adapter, forms, is_direct=is_direct, keys=fields.keys(), literals=literals)


def list_of(adapter: Adapter | None) -> Adapter:
    """Return an adapter for a list that converts each element with `adapter`. With None, elements are not converted."""
    return ElementsAdapter(list, adapter)


def optional(adapter: Adapter) -> Adapter:
    """Return an adapter that passes None through unchanged, and converts all other values with `adapter`."""
    return UnionAdapter([Alternative(None, [(type(None), ())]), Alternative(adapter, [])])


def _field_adapters(origin: type[Any], parts: tuple[Any, ...], scope: AnnotationScope) -> dict[str, Adapter]:
    """Return a dict from field name to adapter, for those fields of a class whose values need conversion."""
    hints = _hints_of(origin, tuple(_evaluate_if_possible(part, scope) for part in parts))
    candidates = {name: adapter_for(hint, scope.for_module(origin.__module__)) for name, hint in hints.items()}
    return {name: adapter for name, adapter in candidates.items() if adapter is not None}


def _hints_of(origin: type[Any], parts: tuple[Any, ...]) -> dict[str, Any]:
    """Return the annotations of `origin[parts]` and its bases. One that cannot be evaluated is returned as written."""
    try:
        hints = typing.get_type_hints(origin, include_extras=True)
    except _RESOLUTION_ERRORS:
        hints = {
            name: _evaluate_if_possible(hint, AnnotationScope(base.__module__))
            for base in reversed(origin.__mro__)
            for name, hint in own_annotations(base).items()
        }
    return {name: substitute(hint, variables_of_field(origin, parts, name)) for name, hint in hints.items()}


def _evaluate_if_possible(hint: Any, scope: AnnotationScope) -> Any:
    try:
        return scope.evaluate(hint)
    except _RESOLUTION_ERRORS:
        return hint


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


class _ReferenceAdapter:
    """The adapter for a recursive alias inside its own definition."""

    def __init__(self) -> None:
        self.target: Adapter | None = None

    def is_instance(self, value: object) -> bool:
        return self.target is not None and self.target.is_instance(value)

    def dump(self, value: Any) -> Any:
        return dump_part(self.target, value, "")

    def load(self, value: Any) -> Any:
        return load_part(self.target, value, "")


class _LiteralAdapter:
    """The adapter for a `Literal` that lists members of an enum."""

    def __init__(self, choices: tuple[Any, ...]) -> None:
        self._choices = choices

    def is_instance(self, value: object) -> bool:
        return value in self._choices

    def dump(self, value: Any) -> Any:
        choice = self.load(value)
        return choice.value if isinstance(choice, Enum) else choice

    def load(self, value: Any) -> Any:
        if value in self._choices:
            return value
        for choice in self._choices:
            if isinstance(choice, Enum) and choice.value == value:
                return choice
        raise AnnotationMismatch(f"expected one of {', '.join(map(str, self._choices))}")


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
