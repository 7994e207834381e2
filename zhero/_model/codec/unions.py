"""The adapter for a union, which decides to which alternative a value belongs.

Plain data belongs to the first alternative that accepts it, and models whose `Literal` fields match it come first. Only
if that would give a model another class does its dict get a class tag.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from enum import Enum
from pathlib import PurePath
from typing import Any, NamedTuple, TypeVar

from zhero._system.os.signals import raise_if_from_handler

from .adapter import CLASS_TAG, IS_SAVED, Adapter, AnnotationMismatch, accepts, treating_as_saved, type_name
from .encodings import type_of
from .models import ambiguous_type_message
from .traversal import contains_key, contains_time, is_model, parts_of, tag_classes
from .type_forms import is_literal, is_typed_dict
from .values import supported_type

_TAGGED_VALUE = "__zhero_value__"
"""The key of a value that needs a class tag but is not a dict, such as the member of an enum."""


class Alternative(NamedTuple):
    """One alternative of a union.

    Attributes:
        adapter: Its adapter, or None if its values need no conversion.
        forms: The origin and the arguments of each type that it allows.
        is_direct: Whether the union names the type itself, and not an alias, a string or `Annotated`.
        keys: The names of its fields, if it is a model or a `TypedDict`.
        literals: The allowed values of those fields that are annotated with `Literal`.
    """

    adapter: Adapter | None
    forms: list[tuple[Any, tuple[Any, ...]]]
    is_direct: bool = True
    keys: Collection[str] = ()
    literals: Mapping[str, list[Any]] = {}

    def allows_unchanged(self, value: object) -> bool:
        """Return whether the alternative needs no conversion, and the value has its type."""
        return self.adapter is None and any(_has_type(value, origin, parts) for origin, parts in self.forms)

    def contradicts(self, value: Any) -> bool:
        """Return whether the value is a dict with a key or a literal that the alternative does not declare."""
        if type_of(value) is not dict or not self.keys:
            return False
        return any(key not in self.keys and key != CLASS_TAG for key in value) or any(
            _plain_choice(value[key]) not in map(_plain_choice, choices)
            for key, choices in self.literals.items()
            if key in value
        )


class UnionAdapter:
    """The adapter for a union of types.

    Types that need no conversion are tried first. For example, with `Colour | str`, a string stays a string.
    """

    def __init__(self, alternatives: list[Alternative]) -> None:
        self._alternatives = alternatives
        self._adapters = [each.adapter for each in alternatives if each.adapter is not None]
        self._has_choice = sum(each.forms != [(type(None), ())] for each in alternatives) > 1

    def is_instance(self, value: object) -> bool:
        return any(adapter.is_instance(value) for adapter in self._adapters)

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        matching = [adapter for adapter in self._ranked(value) if adapter.is_instance(value)]
        if not matching:
            return value
        try:
            plain = _first_successful([adapter.dump for adapter in matching], value)
        except AnnotationMismatch:
            if any(each.allows_unchanged(value) for each in self._alternatives) and _is_plain(value):
                return value
            raise
        loaded = self.load(plain)
        if self._has_choice and tag_classes(value, plain, loaded, self._needs_tag(value)):
            loaded = self.load(plain)
        # A task that accepts both paths and strings treats them as interchangeable.
        if type(loaded) is type(value) or loaded == value or isinstance(value, PurePath):
            return plain
        # An argument can be refused in time. When a result is saved, the function has had its effect.
        tagged = {CLASS_TAG: type_name(value), _TAGGED_VALUE: plain}
        if IS_SAVED.get() and type(self.load(tagged)) is type(value):
            return tagged
        raise AnnotationMismatch(ambiguous_type_message(value, type_name(loaded)))

    def load(self, value: Any) -> Any:
        if self._has_choice and type_of(value) is dict and _TAGGED_VALUE in value:
            return self._load_as(value.get(CLASS_TAG), value[_TAGGED_VALUE])
        unchanged = [each for each in self._alternatives if each.allows_unchanged(value)]
        # In the stored data of 0.4.0, only a direct alternative takes precedence over the adapters.
        if any(each.is_direct and not each.contradicts(value) for each in unchanged) and not contains_key(
            value, CLASS_TAG
        ):
            return value
        try:
            return _first_successful([adapter.load for adapter in self._candidates(value)], value)
        except AnnotationMismatch:
            if unchanged:
                return value
            raise

    def _ranked(self, value: Any) -> list[Adapter]:
        """Return the adapters, beginning with those of the alternatives that do not contradict the value."""
        if len(self._adapters) == 1:
            return self._adapters
        ranked = sorted(self._alternatives, key=lambda each: each.contradicts(value))
        return [each.adapter for each in ranked if each.adapter is not None]

    def _candidates(self, value: Any) -> list[Adapter]:
        """Return the adapters that may load the value, in the order in which to try them."""
        adapters = self._ranked(value)
        if len(adapters) == 1:
            return adapters
        if type_of(value) is dict and CLASS_TAG in value:
            return sorted(adapters, key=lambda adapter: adapter.is_instance(value))  # A mapping would keep the tag.
        matching = [adapter for adapter in adapters if adapter.is_instance(value)]
        # A dict that no mapping accepts may have the fields of a model.
        adapters = [*dict.fromkeys([*matching, *adapters])] if type_of(value) is dict else matching or adapters
        if not IS_SAVED.get():
            return adapters
        # Validation may be all that distinguishes two models, so one that still accepts the value comes first.
        fitting = self._fitting(value)
        with treating_as_saved(False):
            return sorted(adapters, key=lambda adapter: not (adapter in fitting and accepts(adapter, value)))

    def _fitting(self, value: Any) -> list[Adapter]:
        return [each.adapter for each in self._alternatives if each.adapter and not each.contradicts(value)]

    def _needs_tag(self, value: Any) -> Callable[[Any, dict[str, Any], Any], bool]:
        # The adapter of a model is responsible for its fields, so only the outermost models are of interest.
        outermost = outermost_models(value)

        def needs_tag(model: Any, fields: dict[str, Any], counterpart: Any) -> bool:
            if id(model) not in outermost:
                return False
            if type(counterpart) is not type(model):
                return True
            # Validators that compare with the clock could choose another alternative later.
            may_expire = IS_SAVED.get() and contains_time(fields)
            return may_expire and sum(accepts(adapter, fields) for adapter in self._fitting(fields)) > 1

        return needs_tag

    def _load_as(self, name: object, plain: Any) -> Any:
        for adapter in self._adapters:
            with suppress(AnnotationMismatch):
                if type_name(value := adapter.load(plain)) == name:
                    return value
        raise AnnotationMismatch(f"no alternative of the union accepts this {name}")


class FallbackAdapter:
    """Two adapters for one annotation. The second converts the values that the first refuses."""

    def __init__(self, first: Adapter, second: Adapter) -> None:
        self._first = first
        self._second = second

    def is_instance(self, value: object) -> bool:
        return self._second.is_instance(value)

    def dump(self, value: Any) -> Any:
        try:
            return self._first.dump(value)
        except Exception as error:  # The first adapter calls functions of the application, which may raise anything.
            raise_if_from_handler(error)
        return self._second.dump(value)

    def load(self, value: Any) -> Any:
        try:
            return self._first.load(value)
        except Exception as error:
            raise_if_from_handler(error)
        return self._second.load(value)


def _first_successful(converters: Iterable[Callable[[Any], Any]], value: Any) -> Any:
    """Return the result of the first converter that accepts the value. If all fail, raise the first error."""
    mismatches: list[AnnotationMismatch] = []
    for convert in converters:
        try:
            return convert(value)
        except AnnotationMismatch as mismatch:
            mismatches.append(mismatch)
    raise mismatches[0]


def outermost_models(value: object) -> set[int]:
    """Return the ids of the models in a value that are not inside another model."""
    return {id(value)} if is_model(value) else set[int]().union(*map(outermost_models, parts_of(value).values()))


def _is_plain(value: object) -> bool:
    return supported_type(type(value)) is not None and all(map(_is_plain, parts_of(value).values()))


def _plain_choice(choice: object) -> object:
    return choice.value if isinstance(choice, Enum) else choice


def _has_type(value: object, origin: Any, parts: tuple[Any, ...]) -> bool:
    """Return whether `value` matches the annotation `origin[parts]`, which must be one that needs no conversion."""
    if origin is Any or isinstance(origin, TypeVar):
        return True
    if not isinstance(origin, type):
        return is_literal(origin) and value in parts
    if origin is float:
        return isinstance(value, float | int)
    try:
        return isinstance(value, origin)
    except TypeError:  # The class is a `TypedDict`, or a `Protocol` that is not runtime-checkable.
        return is_typed_dict(origin) and isinstance(value, dict)
