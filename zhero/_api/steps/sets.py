"""Make the sets in a saved value iterate in the same order in every process.

The hashes of strings and of many other values differ between processes. A loop over such a set would reach its steps in
another order in each run.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Any
from uuid import UUID

from zhero._model.codec.models import attributes_of, is_record
from zhero._model.codec.step_record import RecordEntry
from zhero._system.errors import ParamsInvalid

from .arguments import encode_plain

_LEAVES = frozenset((str, int, float, bool, bytes, type(None)))
_STABLE_HASHES = (int, float, bool, Decimal, UUID)
_OPERATIONS = (
    *("copy", "difference", "intersection", "symmetric_difference", "union"),
    *("__and__", "__or__", "__sub__", "__xor__", "__rand__", "__ror__", "__rsub__", "__rxor__"),
)


def _in_order(items: Iterable[Any]) -> Iterator[Any]:
    def key(item: object) -> tuple[str, bytes]:
        try:
            return (item, b"") if type(item) is str else ("", encode_plain(item, "item"))
        except ParamsInvalid:  # The task has added this item.
            return "", b""

    return iter(sorted(items, key=key))


class StableSet(set[Any]):
    """A set that iterates in sorted order, as do the results of its operations."""

    def __iter__(self) -> Iterator[Any]:
        return _in_order(super().__iter__())

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def pop(self) -> Any:
        if not self:
            return super().pop()
        self.remove(item := next(iter(self)))
        return item


class StableFrozenSet(frozenset[Any]):
    """Like `StableSet`, but immutable."""

    def __iter__(self) -> Iterator[Any]:
        return _in_order(super().__iter__())

    def __repr__(self) -> str:
        return f"frozenset({StableSet(self) or ''})"


_STABLE_TYPES: dict[type, type] = {set: StableSet, frozenset: StableFrozenSet}


def _with_stable_result(operation: Callable[..., Any]) -> Callable[..., Any]:
    def call(*operands: object) -> Any:
        result = operation(*operands)
        return _STABLE_TYPES[result.__class__](result) if result.__class__ in _STABLE_TYPES else result

    return call


for _base, _stable in _STABLE_TYPES.items():
    for _name in _OPERATIONS:
        setattr(_stable, _name, _with_stable_result(getattr(_base, _name)))


def _has_stable_hash(item: Any) -> bool:
    return all(map(_has_stable_hash, item)) if item.__class__ is tuple else item.__class__ in _STABLE_HASHES


def in_stable_order(value: Any, entry: RecordEntry) -> Any:
    """Replace the sets in the value of an entry, which has just been loaded. Containers and models change in place."""
    # With a fixed hash seed, a job of zhero 0.4.0 can be halfway through a set in the interpreter's own order.
    has_own_order = entry.reached_after_s is None and os.environ.get("PYTHONHASHSEED", "").isdigit()
    return value if has_own_order else _replace_sets(value)


def _replace_sets(value: Any) -> Any:
    kind: Any = value.__class__
    if kind in _LEAVES:
        return value
    if kind in _STABLE_TYPES:  # A set of numbers keeps the order on which the records of zhero 0.4.0 rely.
        return value if all(map(_has_stable_hash, value)) else _STABLE_TYPES[kind](map(_replace_sets, value))
    if kind is tuple or hasattr(kind, "_make"):
        return getattr(kind, "_make", tuple)(map(_replace_sets, value))
    if issubclass(kind, list):
        value[:] = map(_replace_sets, value)
    elif issubclass(kind, dict):
        for key in value:
            value[key] = _replace_sets(value[key])
    elif is_record(kind) or hasattr(kind, "__pydantic_validator__"):
        names: Iterable[str] = attributes_of(kind).values() if is_record(kind) else [*value.__dict__]
        for name in names:
            if (stable := _replace_sets(field := getattr(value, name))) is not field:
                _set_field(value, name, stable)
    return value


def _set_field(model: object, name: str, value: object) -> None:
    """Set a field without validation, even if the model is frozen."""
    if hasattr(model, "__dict__") and name in vars(model):
        vars(model)[name] = value
    else:
        getattr(type(model), name).__set__(model, value)
