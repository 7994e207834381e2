"""Find the parts in which a loaded value differs from the value that was saved, and replace such parts."""

from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from typing import Any, NamedTuple

from .encodings import type_of
from .models import declared_fields
from .traversal import is_model, parts_of

Path = tuple[str | int, ...]
"""The attribute names and the positions that lead to a part. It has no keys of dicts, which may be sensitive."""
FIELDS_SET = "__pydantic_fields_set__"


class Pair(NamedTuple):
    """A part of a value, and the part at the same place of its loaded copy."""

    path: Path
    original: Any
    loaded: Any
    fields: tuple[tuple[Any, str], ...] = ()  # each model around the original, with the field that leads to it

    def differs(self) -> bool:
        original, loaded, kind = self.original, self.loaded, type_of(self.original)
        if original is loaded or (issubclass(type_of(original), Mapping) and is_model(loaded)):
            return False
        kinds = {kind, type_of(loaded)}
        if len(kinds) > 1 and kinds != {int, float} and not all(issubclass(each, AbstractSet) for each in kinds):
            return True
        if kind.__eq__ is object.__eq__ and not issubclass(kind, Enum):  # Two locks, for example, are never equal.
            return False
        try:
            return bool(original != loaded) and not (kind is float and repr(original) == repr(loaded))  # NaN
        except Exception:  # The application's `__eq__` may raise anything, or return an array.
            return False


def pair_parts(original: Any, loaded: Any) -> Iterator[Pair]:
    """Yield the innermost parts of two values that correspond to each other."""
    pending, seen = [Pair((), original, loaded)], set[tuple[int, int]]()
    while pending:
        path, original, loaded, fields = pair = pending.pop()
        if not _have_one_shape(original, loaded):
            yield pair
        elif (ids := (id(original), id(loaded))) not in seen:  # A model may refer back to its parent.
            seen.add(ids)
            others = _state_of(loaded)
            for key, part in reversed(_state_of(original).items()):
                around = (*fields, (original, key)) if isinstance(key, str) else fields
                pending.append(Pair((*path, key), part, others.get(key), around))


def _have_one_shape(original: Any, loaded: Any) -> bool:
    kind = type_of(original)
    if kind is not type_of(loaded) or kind in (str, int, float, bool, set, type(None)):
        return False
    if issubclass(kind, dict):
        return [*original] == [*loaded]
    return len(original) == len(loaded) if issubclass(kind, list | tuple) else is_model(original)


def _state_of(value: Any) -> dict[Any, Any]:
    if hasattr(value, FIELDS_SET):
        names = [*value.__class__.model_fields, *(value.__pydantic_private__ or ()), "__pydantic_extra__", FIELDS_SET]
        state: dict[str, Any] = value.__dict__  # Reading a deprecated field as an attribute would warn.
        return {name: state[name] if name in state else getattr(value, name, None) for name in names}
    return {field.name: getattr(value, field.name, None) for field in declared_fields(type_of(value))} or parts_of(
        value
    )


def replace_part(value: Any, path: Sequence[Any], kind_name: str, new: Any) -> Any:
    """Replace a part whose type has the given name, and return the value. A deploy may have changed or removed it."""
    kind = type_of(value)
    if not path:
        return new if kind.__name__ == kind_name else value
    key, *rest = path
    if isinstance(key, str):
        if is_model(value) and key in (state := _state_of(value)):
            _assign(value, key, replace_part(state[key], rest, kind_name, new))
    elif issubclass(kind, tuple):
        return getattr(value, "_make", tuple)(replace_part([*value], path, kind_name, new))
    elif issubclass(kind, list | dict) and key < len(value):
        key = [*value][key] if issubclass(kind, dict) else key
        value[key] = replace_part(value[key], rest, kind_name, new)
    return value


def _assign(model: Any, name: str, value: Any) -> None:
    """Set an attribute without validation, even if the model is frozen."""
    for state in (getattr(model, "__pydantic_private__", None), getattr(model, "__dict__", None)):
        if state and name in state:
            state[name] = value
            return
    getattr(type_of(model), name).__set__(model, value)
