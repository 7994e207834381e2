"""The marks that annotations imply: the names under which pydantic's secret types are stored. See `sensitive`."""

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from .annotations import ADAPTER_ERRORS, AnnotationScope, classes_of, expand_union, field_hints
from .pydantic_models import is_secret_type
from .sensitive import is_secret_name
from .type_forms import is_literal

_DEPTH_MAX, _SEARCHED_MAX = 32, 10_000
"""The depth and the number of annotations at which the search ends. A generic type can expand without end."""


def marks_of(name: str, hint: Any, scope: AnnotationScope, declared: Collection[str] = ()) -> set[str]:
    """Return the marks for a value with this name and annotation: `name` itself, or the names of fields in it.

    `declared` has the names in the option `sensitive`.
    """
    marks, seen = set[str](), set[tuple[object, ...]]()
    pending: list[tuple[tuple[str, ...], Any, AnnotationScope, int]] = [((name,), hint, scope, 0)]
    while pending and len(seen) < _SEARCHED_MAX:
        names, hint, scope, depth = pending.pop(0)
        identity = (names, scope.module, id(hint) if isinstance(hint, type) else repr(hint))
        if identity in seen or depth > _DEPTH_MAX:
            continue
        seen.add(identity)
        with suppress(*ADAPTER_ERRORS):  # No value can be sent for such an annotation.
            if any(_has_secret_name(key, hint, scope) for key in names):
                marks.update(names)
                continue
            for origin, parts in expand_union(hint, scope):
                if is_secret_type(origin):
                    marks.update(names)
                elif isinstance(origin, type) and (fields := _fields_of(origin, parts)):
                    inner = scope.for_module(origin.__module__)
                    for key, item in fields.items():
                        keys, field = _keys_of(origin, key), _name_of(origin, key)
                        # The stored data lacks the name of such a field, so the value around it is hidden.
                        if not keys and (field in declared or _has_secret_name(field, item, inner)):
                            marks.update(names)
                        pending.append((keys or names, item, inner, depth + 1))
                elif not is_literal(origin):
                    pending += [(names, part, scope, depth + 1) for part in parts]
    return {*marks, name} if pending else marks  # The rest is unknown, so the whole value is hidden.


def _has_secret_name(name: str, hint: Any, scope: AnnotationScope) -> bool:
    return is_secret_name(name) and {*classes_of(hint, scope)} - {type(None)} != {bool}


def _fields_of(model: Any, parts: tuple[Any, ...]) -> dict[str, Any]:
    """Return `field_hints`, with the fields of a `namedtuple` that have no annotation."""
    return dict.fromkeys(map(str, range(len(_tuple_fields(model)))), object) | field_hints(model, parts)


def _name_of(model: Any, key: str) -> str:
    """Return the name of a field, given its key in `field_hints`."""
    return names[int(key)] if (names := _tuple_fields(model)) else key


def _tuple_fields(model: type) -> tuple[str, ...]:
    names: tuple[str, ...] = getattr(model, "_fields", ())
    return names if issubclass(model, tuple) else ()


def _keys_of(model: Any, field: str) -> tuple[str, ...]:
    """Return the keys under which a field can be stored, or nothing if the model is not stored as a dict of fields."""
    has_serializer = bool(getattr(getattr(model, "__pydantic_decorators__", None), "model_serializers", None))
    if issubclass(model, tuple) or getattr(model, "__pydantic_root_model__", False) or has_serializer:
        return ()
    # A client without the task's code sends its data as it is, and may use an alias.
    alias = getattr(getattr(model, "__pydantic_fields__", {}).get(field), "validation_alias", None)
    return (field,) if alias is None else (field, alias) if isinstance(alias, str) else ()
