"""The rule that a value arrives unchanged: find the part of a value that its loaded copy lacks or has in another form.

A conversion that the annotation asks for, such as a `Path` for a string, is no change. Neither is the basic type in
place of its subclass, if the two values are equal.
"""

from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from functools import lru_cache
from pathlib import PurePath
from typing import Any, cast

from zhero._system.os.signals import raise_if_from_handler

from .adapter import AnnotationMismatch
from .differences import Pair
from .encodings import type_of
from .models import declared_fields, is_record

MUST_NOT_CHANGE = ContextVar("zhero_must_not_change", default=False)
"""Whether an adapter refuses a model that would arrive changed. A step's result has its own check; see `saved`."""
ADVICE = "annotate its exact type, and keep its data in ordinary fields, which no serializer or validator changes"

_SCALARS = (str, bytes, int, float, bool)
_CONVERTIBLE = (*_SCALARS, list, tuple, dict)
"""The types in which a caller, or the default of a field, gives a value that the annotation converts."""
_EMPTY: Mapping[str, Any] = {}


def dump_unchanged[T](dump: Callable[..., T], *args: Any) -> T:
    """Call a function that converts values to plain data, with adapters that refuse to change a value."""
    token = MUST_NOT_CHANGE.set(True)
    try:
        return dump(*args)
    finally:
        MUST_NOT_CHANGE.reset(token)


def refuse_change(original: Any, loaded: Any) -> None:
    """Raise `AnnotationMismatch` if the loaded copy of a value differs from it."""
    if (path := find_change(original, loaded)) is not None:
        mismatch = AnnotationMismatch(f"this value would not arrive unchanged: {ADVICE}")
        mismatch.path.append(path)
        raise mismatch


def find_change(original: Any, loaded: Any) -> str | None:
    """Return the path of a part that differs, such as ".price", or None. It has no keys, which may be sensitive."""
    pending: list[tuple[str, Any, Any, bool]] = [("", original, loaded, True)]
    seen = set[int]()
    while pending:
        path, original, loaded, is_sent = pending.pop()
        kind: Any = type_of(original)
        if kind is not type_of(loaded):
            if not _is_conversion(original, loaded, is_sent):
                return path
        elif (unsent := _unsent_fields(cast("Any", kind))) is not None:
            if id(original) not in seen:  # A model may refer back to its parent.
                seen.add(id(original))
                others = _state_of(loaded)
                for name, part in _state_of(original).items():
                    if part is not (other := others.get(name)):
                        pending.append((f"{path}.{name}", part, other, is_sent and name not in unsent))
        elif issubclass(kind, list | tuple | dict):
            if len(original) != len(loaded):
                return path
            pairs: Iterable[Any] = zip(original, loaded, strict=True)
            if issubclass(kind, dict):  # A load keeps the order of the keys, but may convert them.
                pairs = [*pairs, *zip(original.values(), loaded.values(), strict=True)]
            pending += [(f"{path}[...]", part, other, is_sent) for part, other in pairs if part is not other]
        elif Pair((), original, loaded).differs():
            return path
    return None


def _is_conversion(original: Any, loaded: Any, is_sent: bool) -> bool:
    if is_sent and type_of(original) in _CONVERTIBLE and loaded is not None and type_of(loaded) not in _SCALARS:
        return True
    if isinstance(original, PurePath):  # A task that accepts both paths and strings treats them as interchangeable.
        return loaded in (str(original), original)
    try:
        return bool(original == loaded)
    except Exception as error:  # The application's `__eq__` may raise anything, or return an array.
        raise_if_from_handler(error)
        return False


@lru_cache(maxsize=1_024)
def _unsent_fields(kind: Any) -> frozenset[str] | None:
    """Return the fields that the dict of a model omits, or None if the class is not a model."""
    if hasattr(kind, "__pydantic_validator__") and hasattr(kind, "model_fields"):
        excluded = [name for name, field in kind.model_fields.items() if field.exclude]
        return frozenset([*excluded, *kind.__private_attributes__])
    return frozenset(field.name for field in declared_fields(kind) if not field.init) if is_record(kind) else None


def _state_of(model: Any) -> Mapping[str, Any]:
    """Return the attributes of a model, without cached properties and Python's own attributes."""
    kind: Any = type_of(model)
    own: Mapping[str, Any] = getattr(model, "__dict__", _EMPTY)
    names = _field_names(kind)
    # Reading a deprecated field as an attribute would warn.
    state = {name: own[name] if name in own else getattr(model, name, None) for name in names}
    if len(own) > len(names) or not own.keys() <= state.keys():
        state |= {name: part for name, part in own.items() if not (name.startswith("__") or _is_cache(kind, name))}
    if hasattr(model, "__pydantic_private__"):
        state |= model.__pydantic_private__ or _EMPTY
        state["model_extra"] = model.__pydantic_extra__
    return state


def _is_cache(kind: Any, name: str) -> bool:
    return hasattr(getattr(kind, name, None), "__get__")


@lru_cache(maxsize=1_024)
def _field_names(kind: Any) -> tuple[str, ...]:
    names = [field.name for field in declared_fields(kind)] or [*getattr(kind, "__struct_fields__", ())]
    return tuple(names or [*getattr(kind, "model_fields", ())])
