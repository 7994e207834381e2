"""Adapters that let tasks take and return models, enums, paths and other annotated types.

Such a value is sent as plain data and rebuilt by the receiver. Only the annotation decides which type is built, never a
name from the wire. A job therefore contains only the types that `values` supports, and any process can read it.

| annotation                                   | sent as                                                  |
|----------------------------------------------|----------------------------------------------------------|
| `Enum`                                       | the member's value                                       |
| `Path`                                       | a string                                                 |
| dataclass, attrs class or msgspec struct     | a dict of its fields (see `models`)                      |
| `NamedTuple`                                 | a tuple                                                  |
| any type that contains a pydantic model      | the output of pydantic's `TypeAdapter` (see `models`)    |
| `TypedDict`, `list[...]`, `dict[...]`, ...   | the same container, with converted elements              |
| subclass of a supported type                 | the base type; rebuilt if the result is equal            |
| union                                        | the first alternative that accepts the value             |

Most annotations need no adapter, and their values are sent unchanged. A caller may pass plain data in place of a model,
so `load` accepts both forms. `dump` calls `load` first, so that the data is validated before it is sent.
"""

from __future__ import annotations

import collections.abc
import sys
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from functools import partial
from inspect import Parameter
from pathlib import PurePath
from typing import Any, ForwardRef, TypeVar, cast

from .adapter import Adapter, Misfit, dumped, loaded, named
from .models import RecordAdapter, arrives_as, has_pydantic, is_record, pydantic_adapter
from .values import as_derived, supported_type

_CHOICES_SHOWN = 10
"""The maximum number of enum values that an error lists."""

_derives: Callable[[Any, Any], bool] = issubclass  # The alias stops type checkers from narrowing the class.
_type_of: Callable[[object], type[object]] = type  # The alias gives `type(Any)` a known type.

_MISSING_NAMES = (NameError, AttributeError, TypeError, SyntaxError)
"""The exceptions that evaluating an annotation raises if one of its names is undefined at runtime."""
_WRAPPERS = tuple(
    getattr(typing, name)
    for name in ("Annotated", "Required", "NotRequired", "ReadOnly", "Final")
    if hasattr(typing, name)
)
_SEQUENCES = (list, tuple, set, frozenset)


class Scope:
    """The module in which annotations are evaluated, and a cache of adapters that lets types be recursive."""

    def __init__(self, module: str | None) -> None:
        self.module = module
        self.known: dict[Any, Adapter] = {}

    def evaluated(self, hint: object) -> Any:
        """Evaluate an annotation if it is a string or a forward reference.

        Raises:
            NameError, AttributeError, TypeError, SyntaxError: The annotation cannot be evaluated at runtime.
        """
        if isinstance(hint, ForwardRef):
            hint = hint.__forward_arg__
        if not isinstance(hint, str):
            return hint
        return eval(hint, dict(vars(sys.modules[self.module])) if self.module in sys.modules else {})

    def within(self, module: str) -> Scope:
        """Return a scope for another module that shares this scope's adapter cache."""
        scope = Scope(module)
        scope.known = self.known
        return scope


def adapter_of(hint: Any, scope: Scope) -> Adapter | None:
    """Return the adapter for an annotation, or None if its values are sent unchanged."""
    try:
        hint = scope.evaluated(hint)
    except _MISSING_NAMES as error:
        return _Unknown(hint, str(error))
    if has_pydantic(hint):
        return pydantic_adapter(hint)
    kind, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind in _WRAPPERS:
        return adapter_of(parts[0], scope)
    if kind is typing.Union or kind is types.UnionType:
        return _union(parts, scope)
    for inner in ("__supertype__", "__value__"):  # Unwrap a `NewType` or a `type` alias.
        if not isinstance(kind, type) and hasattr(kind, inner):
            return adapter_of(getattr(kind, inner), scope)
    return _adapter_of_class(kind, parts, scope) if isinstance(kind, type) else None


def is_data(hint: Any, scope: Scope) -> bool:
    """Return whether an annotation names at least one class, other than None, whose values can be sent."""
    kinds = kinds_of(hint, scope)
    return any(_adapter_of_class(kind, (), scope) or supported_type(kind) for kind in kinds if kind is not type(None))


def never_data(hint: Any, scope: Scope) -> str | None:
    """Return the name of the annotated type if none of its values can ever be sent, and otherwise None."""
    kinds = [kind for kind in kinds_of(hint, scope) if kind is not type(None)]
    for kind in kinds:
        if kind is Any or getattr(kind, "_is_protocol", False):  # `Any` is a class too.
            return None
        if _derives(kind, collections.abc.Awaitable) or is_data(kind, scope):
            return None
        if any(_derives(it, kind) for it in (dict, list, str, int, float, bytes, set, tuple)):
            return None
    return " | ".join(kind.__qualname__ for kind in kinds) or None


def takes_dict(hint: Any, scope: Scope) -> bool:
    """Return whether an annotation allows a dict, or names no class at all."""
    kinds = kinds_of(hint, scope)
    return not kinds or any(_derives(kind, collections.abc.Mapping) for kind in kinds)


def kinds_of(hint: Any, scope: Scope) -> list[type[Any]]:
    """Return the classes that an annotation names."""
    return [kind for kind in alternatives_of(hint, scope) if kind is not None]


def alternatives_of(hint: Any, scope: Scope) -> list[type[Any] | None]:
    """Return the class of each alternative of an annotation, or None for one that names no class, such as `Any`."""
    try:
        hint = scope.evaluated(hint)
    except _MISSING_NAMES:
        return [None]
    kind, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind in _WRAPPERS:
        return alternatives_of(parts[0], scope)
    if kind is typing.Union or kind is types.UnionType:
        return [kind for part in parts for kind in alternatives_of(part, scope)]
    return [kind] if isinstance(kind, type) and kind not in (Any, object, Parameter.empty) else [None]


def _adapter_of_class(kind: Any, parts: tuple[Any, ...], scope: Scope) -> Adapter | None:
    if kind in scope.known:
        return scope.known[kind]
    if _derives(kind, Enum):
        return _EnumAdapter(kind)
    if _derives(kind, PurePath):
        return _PathAdapter(kind)
    if is_record(kind):
        adapter = scope.known[kind] = RecordAdapter(kind, partial(_parts_of, kind, scope.within(kind.__module__)))
        return adapter
    if typing.is_typeddict(kind):
        return _typed_dict(kind, scope)
    if _derives(kind, tuple) and hasattr(kind, "_fields"):
        return _NamedTupleAdapter(kind, scope)
    if _derives(kind, tuple) and parts and parts[-1] is not ...:
        each = [adapter_of(part, scope) for part in parts]
        return _TupleAdapter(each) if any(each) else None
    if _derives(kind, collections.abc.Mapping) and len(parts) == 2:
        of_key, of_value = (adapter_of(part, scope) for part in parts)
        if of_key or of_value:
            return _DictAdapter(kind, of_key, of_value)
    if _derives(kind, collections.abc.Iterable) and parts:
        element = adapter_of(parts[0], scope)
        if element:
            return _ElementsAdapter(kind, element)
    base = supported_type(kind)
    return None if base is None or base is kind else _DerivedAdapter(kind)


def _parts_of(kind: type[Any], scope: Scope) -> dict[str, Adapter]:
    """Return the adapter of each field of a class that needs one, by attribute name."""
    found = {name: adapter_of(hint, scope) for name, hint in _hints_of(kind).items()}
    return {name: adapter for name, adapter in found.items() if adapter is not None}


def _hints_of(kind: type[Any]) -> dict[str, Any]:
    """Return the annotations of a class and its bases. They stay unevaluated if any of them cannot be resolved."""
    try:
        return typing.get_type_hints(kind, include_extras=True)
    except _MISSING_NAMES:
        return {
            name: hint
            for base in reversed(kind.__mro__)
            for name, hint in vars(base).get("__annotations__", {}).items()
        }


# --- single values ------------------------------------------------------------------------------------------------


class _Unknown:
    """The adapter for an annotation that cannot be evaluated at runtime. Plain data still passes through."""

    def __init__(self, hint: object, why: str) -> None:
        self._why = (
            f"its annotation {hint!r} cannot be resolved ({why}): define and import it at the top level of the module"
        )

    def owns(self, value: object) -> bool:
        return False

    def dump(self, value: Any) -> Any:
        if supported_type(_type_of(value)) is None:
            raise Misfit(f"this {named(value)} cannot be sent, because {self._why}")
        return value

    def load(self, value: Any) -> Any:
        return value


class _EnumAdapter:
    def __init__(self, kind: type[Enum]) -> None:
        self._kind = kind

    def owns(self, value: object) -> bool:
        return isinstance(value, self._kind)

    def dump(self, value: Any) -> Any:
        return self.load(value).value

    def load(self, value: Any) -> Enum:
        try:
            return self._kind(value)
        except ValueError:
            choices = [repr(member.value) for member in self._kind]
            shown = ", ".join(choices[:_CHOICES_SHOWN]) + (", ..." if len(choices) > _CHOICES_SHOWN else "")
            raise Misfit(f"no member of {self._kind.__name__} has this value; valid values are {shown}") from None


class _PathAdapter:
    def __init__(self, kind: type[PurePath]) -> None:
        self._kind = kind

    def owns(self, value: object) -> bool:
        return isinstance(value, PurePath)

    def dump(self, value: Any) -> str:
        return str(self.load(value))

    def load(self, value: Any) -> PurePath:
        if isinstance(value, self._kind):
            return value
        if not isinstance(value, str | PurePath):
            raise Misfit(f"expected a path or a string, got {named(value)}")
        return self._kind(value)


class _DerivedAdapter:
    """The adapter for a subclass of a supported type, such as an application's own `str` subclass."""

    def __init__(self, kind: type[Any]) -> None:
        self._kind = kind

    def owns(self, value: object) -> bool:
        return isinstance(value, self._kind)

    def dump(self, value: Any) -> Any:
        return value

    def load(self, value: Any) -> Any:
        return as_derived(self._kind, value)


# --- containers -------------------------------------------------------------------------------------------------------


class _ElementsAdapter:
    """The adapter for a list, a set, or a tuple of variable length."""

    def __init__(self, kind: type[Any], element: Adapter | None) -> None:
        self._kind = kind
        self._element = element

    def owns(self, value: object) -> bool:
        return isinstance(value, _SEQUENCES)

    def dump(self, value: Any) -> Any:
        return self._made(value, dumped, next((kind for kind in _SEQUENCES if isinstance(value, kind)), list))

    def load(self, value: Any) -> Any:
        same = next((kind for kind in _SEQUENCES if isinstance(value, kind)), list)
        return self._made(value, loaded, self._kind if self._kind in _SEQUENCES else same)

    def _made(self, value: Any, work: Callable[[Adapter | None, Any, str], Any], kind: type[Any]) -> Any:
        if not isinstance(value, _SEQUENCES):
            raise Misfit(f"expected a list, got {named(value)}")
        parts = [work(self._element, part, f"[{index}]") for index, part in enumerate(cast("Iterable[Any]", value))]
        try:
            return kind(parts)
        except TypeError:  # The set's elements have become dicts, which are unhashable.
            return parts


class _TupleAdapter:
    """The adapter for a tuple of fixed length."""

    def __init__(self, parts: list[Adapter | None]) -> None:
        self._parts = parts

    def owns(self, value: object) -> bool:
        return isinstance(value, tuple)

    def dump(self, value: Any) -> tuple[Any, ...]:
        return tuple(dumped(part, one, f"[{index}]") for index, (part, one) in enumerate(self._pairs(value)))

    def load(self, value: Any) -> tuple[Any, ...]:
        return tuple(loaded(part, one, f"[{index}]") for index, (part, one) in enumerate(self._pairs(value)))

    def _pairs(self, value: Any) -> Iterator[tuple[Adapter | None, Any]]:
        if not isinstance(value, tuple | list) or len(cast("list[Any]", value)) != len(self._parts):
            raise Misfit(f"expected a tuple of length {len(self._parts)}")
        return zip(self._parts, cast("list[Any]", value), strict=True)


class _NamedTupleAdapter:
    def __init__(self, kind: type[Any], scope: Scope) -> None:
        scope.known[kind] = self
        parts = _parts_of(kind, scope.within(kind.__module__))
        self._kind = kind
        self._parts = {name: parts.get(name) for name in kind._fields}

    def owns(self, value: object) -> bool:
        return isinstance(value, self._kind)

    def dump(self, value: Any) -> tuple[Any, ...]:
        return tuple(
            dumped(part, one, f".{name}")
            for (name, part), one in zip(self._parts.items(), self.load(value), strict=True)
        )

    def load(self, value: Any) -> Any:
        if isinstance(value, self._kind):
            return value
        if isinstance(value, Mapping):
            given = dict(cast("Mapping[str, Any]", value))
        elif isinstance(value, tuple | list) and len(cast("list[Any]", value)) <= len(self._parts):
            given = dict(zip(self._parts, cast("list[Any]", value), strict=False))
        else:
            raise Misfit(f"expected a {self._kind.__name__}, or its {len(self._parts)} values")
        parts = {name: loaded(self._parts.get(name), one, f".{name}") for name, one in given.items()}
        try:
            return self._kind(**parts)
        except TypeError as error:
            raise Misfit(str(error)) from None


class _DictAdapter:
    def __init__(self, kind: type[Any], of_key: Adapter | None, of_value: Adapter | None) -> None:
        self._kind = kind
        self._of_key = of_key
        self._of_value = of_value

    def owns(self, value: object) -> bool:
        return isinstance(value, Mapping)

    def dump(self, value: Any) -> dict[Any, Any]:
        return self._made(value, dumped)

    def load(self, value: Any) -> Any:
        return as_derived(self._kind, self._made(value, loaded))

    def _made(self, value: Any, work: Callable[[Adapter | None, Any, str], Any]) -> dict[Any, Any]:
        if not isinstance(value, Mapping):
            raise Misfit(f"expected a dict, got {named(value)}")
        items = cast("Mapping[object, object]", value).items()
        try:
            return {work(self._of_key, key, " (a key)"): work(self._of_value, one, f"[{key!r}]") for key, one in items}
        except TypeError:
            raise Misfit("a key would be sent as a dict, which is unhashable: use another key type") from None


class _TypedDictAdapter:
    def __init__(self) -> None:
        self.parts: dict[str, Adapter] = {}

    def owns(self, value: object) -> bool:
        return isinstance(value, dict)

    def dump(self, value: Any) -> Any:
        return self._made(value, dumped)

    def load(self, value: Any) -> Any:
        return self._made(value, loaded)

    def _made(self, value: Any, work: Callable[[Adapter | None, Any, str], Any]) -> dict[str, Any]:
        if not isinstance(value, Mapping):
            raise Misfit(f"expected a dict, got {named(value)}")
        items = cast("Mapping[str, Any]", value).items()
        return {name: work(self.parts.get(name), one, f"[{name!r}]") for name, one in items}


def _typed_dict(kind: type[Any], scope: Scope) -> Adapter | None:
    adapter = scope.known[kind] = _TypedDictAdapter()
    adapter.parts = _parts_of(kind, scope.within(kind.__module__))
    if not adapter.parts:
        del scope.known[kind]
        return None
    return adapter


# --- unions -------------------------------------------------------------------------------------------------------


class _UnionAdapter:
    """The adapter for a union. Types that need no adapter take priority, so `Colour | str` keeps a string as is."""

    def __init__(self, plain: list[Any], adapters: list[Adapter]) -> None:
        self._plain = plain
        self._adapters = adapters

    def owns(self, value: object) -> bool:
        return any(adapter.owns(value) for adapter in self._adapters)

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        owners = [adapter for adapter in self._adapters if adapter.owns(value)]
        if not owners:
            return value
        plain = _first(adapter.dump for adapter in owners)(value)
        back = self.load(plain)
        # A task that accepts both paths and strings treats them as interchangeable.
        if type(back) is not type(value) and back != value and not isinstance(value, PurePath):
            raise Misfit(arrives_as(value, named(back)))
        return plain

    def load(self, value: Any) -> Any:
        if any(_is_of(value, hint) for hint in self._plain):
            return value
        owners = [adapter for adapter in self._adapters if adapter.owns(value)]
        return _first(adapter.load for adapter in owners or self._adapters)(value)


def _first(works: Iterable[Callable[[Any], Any]]) -> Callable[[Any], Any]:
    """Return a converter that tries each given one in turn. If all fail, it raises the first error."""
    tried = list(works)

    def work(value: Any) -> Any:
        misfits: list[Misfit] = []
        for one in tried:
            try:
                return one(value)
            except Misfit as misfit:
                misfits.append(misfit)
        raise misfits[0]

    return work


def _union(parts: tuple[Any, ...], scope: Scope) -> Adapter | None:
    found = [(part, adapter_of(part, scope)) for part in parts]
    adapters = [adapter for _, adapter in found if adapter is not None]
    return _UnionAdapter([part for part, adapter in found if adapter is None], adapters) if adapters else None


def list_of(adapter: Adapter | None) -> Adapter:
    """Return an adapter for a list whose elements use the given adapter, or are unconverted if it is None."""
    return _ElementsAdapter(list, adapter)


def optional(adapter: Adapter) -> Adapter:
    """Return an adapter that also accepts None."""
    return _UnionAdapter([type(None)], [adapter])


def _is_of(value: object, hint: Any) -> bool:
    """Return whether a value matches an annotation that needs no adapter."""
    if hint is Any or isinstance(hint, TypeVar):
        return True
    kind = typing.get_origin(hint) or hint
    if kind is typing.Literal:
        return value in typing.get_args(hint)
    if kind is float:
        return isinstance(value, float | int)
    if typing.is_typeddict(kind):
        return isinstance(value, dict)
    try:
        return isinstance(kind, type) and isinstance(value, kind)
    except TypeError:  # The class is a Protocol that is not runtime-checkable.
        return False
