"""Traversal of a value that contains models, side by side with its plain data."""

from collections.abc import Callable, Iterator, Mapping
from datetime import date
from typing import Any, cast

from .adapter import CLASS_TAG, type_name
from .encodings import type_of
from .models import attributes_of, is_record

_CONTAINERS = frozenset((dict, list, tuple))


def is_model(value: object) -> bool:
    """Return whether a value is a record or an instance of a pydantic model."""
    return is_record(type(value)) or hasattr(type(value), "__pydantic_validator__")


def parts_of(value: object) -> dict[Any, Any]:
    """Return the fields of a model by name, or the elements of a container by position. Other values have no parts."""
    if isinstance(value, list | tuple | set | frozenset):
        return dict(enumerate(cast("list[Any]", value)))
    if isinstance(value, Mapping):
        return dict(enumerate(cast("Mapping[object, object]", value).values()))
    if is_record(type(value)):
        return {key: getattr(value, name, None) for key, name in attributes_of(type(value)).items()}
    return dict(vars(value)) if is_model(value) else {}


def contains_time(value: object) -> bool:
    """Return whether a value is or contains a date or a datetime. A model may refer back to its parent."""
    pending, seen = [value], set[int]()
    while pending:
        if isinstance(part := pending.pop(), date):
            return True
        if id(part) not in seen:
            seen.add(id(part))
            pending.extend(parts_of(part).values())
    return False


def contains_key(plain: Any, key: str) -> bool:
    """Return whether any dict in plain data has the key. A caller's data may contain itself."""
    pending: list[Any] = [plain] if type_of(plain) in _CONTAINERS else []
    seen = set[int]()
    while pending:
        if id(container := pending.pop()) in seen:
            continue
        seen.add(id(container))
        if type_of(container) is dict:
            if key in container:
                return True
            container = container.values()
        pending += [part for part in container if type_of(part) in _CONTAINERS]
    return False


def replace_dicts(plain: Any, key: str, replace: Callable[[Any, dict[Any, Any]], Any]) -> Any:
    """Copy plain data, and replace each dict that has the key with `replace(the key's value, the other items)`."""
    if type_of(plain) is dict:
        items = {name: replace_dicts(part, key, replace) for name, part in plain.items() if name != key}
        return replace(plain[key], items) if key in plain else items
    if type_of(plain) in (list, tuple):
        return plain.__class__(replace_dicts(part, key, replace) for part in plain)
    return plain


def models_in(
    value: Any, plain: Any, loaded: Any = None, *, into_sets: bool = True
) -> Iterator[tuple[Any, dict[str, Any], Any]]:
    """Yield each model in `value`, with its dict in `plain` and with the object at its place in `loaded`.

    The elements of a set correspond to their dicts only if `plain` was made from that very set.
    """
    if type_of(plain) not in _CONTAINERS or (not into_sets and type_of(value) in (set, frozenset)):
        return
    if getattr(type_of(value), "__pydantic_root_model__", False):
        yield from models_in(value.root, plain, getattr(loaded, "root", None), into_sets=into_sets)
        return
    if is_model(value) and type_of(plain) is dict:
        yield value, plain, loaded
        plain_parts = plain
    else:
        plain_parts = parts_of(plain)
    loaded_parts = parts_of(loaded)
    if type_of(loaded) in (set, frozenset):  # Equal sets can have different orders.
        equals = {part: part for part in loaded}
        loaded_parts = {key: equals.get(part, loaded_parts.get(key)) for key, part in parts_of(value).items()}
    for key, part in parts_of(value).items():
        yield from models_in(part, plain_parts.get(key), loaded_parts.get(key), into_sets=into_sets)


def tag_classes(value: Any, plain: Any, loaded: Any, needs_tag: Callable[[Any, dict[str, Any], Any], bool]) -> bool:
    """Add the class tag to each dict that `needs_tag` selects from `models_in`. Return whether any was added."""
    found = [item for item in models_in(value, plain, loaded) if CLASS_TAG not in item[1] and needs_tag(*item)]
    for model, fields, _ in found:
        fields[CLASS_TAG] = type_name(model)
    return bool(found)
