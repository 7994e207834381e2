"""The adapter for a union, which decides to which alternative a value belongs."""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Any, TypeVar

from .adapter import Adapter, AnnotationMismatch, type_name
from .models import ambiguous_type_message


class UnionAdapter:
    """The adapter for a union of types.

    Types that need no conversion are tried first. For example, with `Colour | str`, a string stays a string.
    """

    def __init__(self, plain: list[Any], adapters: list[Adapter]) -> None:
        self._plain = plain
        self._adapters = adapters

    def is_instance(self, value: object) -> bool:
        return any(adapter.is_instance(value) for adapter in self._adapters)

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        matching = [adapter for adapter in self._adapters if adapter.is_instance(value)]
        if not matching:
            return value
        plain = _first_successful([adapter.dump for adapter in matching], value)
        round_tripped = self.load(plain)
        # A task that accepts both paths and strings treats them as interchangeable.
        if type(round_tripped) is not type(value) and round_tripped != value and not isinstance(value, PurePath):
            raise AnnotationMismatch(ambiguous_type_message(value, type_name(round_tripped)))
        return plain

    def load(self, value: Any) -> Any:
        if any(_matches_hint(value, hint) for hint in self._plain):
            return value
        matching = [adapter for adapter in self._adapters if adapter.is_instance(value)]
        return _first_successful([adapter.load for adapter in matching or self._adapters], value)


def _first_successful(converters: Iterable[Callable[[Any], Any]], value: Any) -> Any:
    """Return the result of the first converter that accepts the value. If all fail, raise the first error."""
    mismatches: list[AnnotationMismatch] = []
    for convert in converters:
        try:
            return convert(value)
        except AnnotationMismatch as mismatch:
            mismatches.append(mismatch)
    raise mismatches[0]


def _matches_hint(value: object, hint: Any) -> bool:
    """Return whether `value` matches the annotation `hint`. The annotation must be one that needs no conversion."""
    if hint is Any or isinstance(hint, TypeVar):
        return True
    origin = typing.get_origin(hint) or hint
    if origin is typing.Literal:
        return value in typing.get_args(hint)
    if origin is float:
        return isinstance(value, float | int)
    if typing.is_typeddict(origin):
        return isinstance(value, dict)
    try:
        return isinstance(origin, type) and isinstance(value, origin)
    except TypeError:  # The class is a Protocol that is not runtime-checkable.
        return False
