"""Detection of annotations whose values cannot be serialized, before any such value exists.

Only a certain failure is reported. An optional field may always be None, a list in a field may always be empty, and a
name that is imported only for type checkers may stand for plain data.
"""

import sys
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from .annotations import (
    ADAPTER_ERRORS,
    AnnotationScope,
    adapter_for,
    alternatives_of,
    expand_union,
    field_hints,
    unserializable_type_name,
)
from .models import attributes_of, is_record, nullable_parameters, required_parameters
from .pydantic_models import PydanticAdapter
from .record_adapter import RecordAdapter
from .type_forms import is_optional_key, is_typed_dict
from .unions import FallbackAdapter
from .values import supported_type

_DEPTH_MAX = 8
"""The number of nested annotations after which the search ends. A generic type can expand without end."""
_CONTAINER_MODULES = ("builtins", "collections", "collections.abc")
"""The modules whose generic collections have the types of their elements as arguments."""


def find_obstacle(hint: Any, scope: AnnotationScope) -> str | None:
    """Return why no value of an annotation can be serialized, apart from None or an empty container, or else None."""
    return _find(hint, scope, ())


def _find(hint: Any, scope: AnnotationScope, enclosing: tuple[Any, ...], *, is_field: bool = False) -> str | None:
    """Search one annotation. `enclosing` has the annotations around it, so that the search of a recursive type ends."""
    if hint in enclosing or len(enclosing) > _DEPTH_MAX:
        return None
    try:
        adapter = adapter_for(hint, scope)
        if isinstance(adapter, PydanticAdapter):
            if not is_field and alternatives_of(hint, scope) == [sys.modules["pydantic"].BaseModel]:
                return "BaseModel has no fields: annotate the model's own class, or a union of such classes"
            return _first(
                _in_class(origin, scope) for origin in adapter.index.required_instances(is_filled=not is_field)
            )
        if isinstance(adapter, FallbackAdapter):
            return None
        forms = [form for form in expand_union(hint, scope) if enclosing or form[0] is not type(None)]
    except ADAPTER_ERRORS as error:
        return _summary(error)
    reason = None
    # One alternative that works ends the search, and the simplest one, None, usually comes last.
    for origin, parts in reversed(forms):
        try:
            reason = _in_form(origin, parts, scope, (*enclosing, hint), is_field)
        except ADAPTER_ERRORS as error:
            reason = _summary(error)
        if reason is None:
            break
    return reason


def _summary(error: Exception) -> str:
    return str(error).partition("\n")[0]


def _in_form(
    origin: Any, parts: tuple[Any, ...], scope: AnnotationScope, enclosing: tuple[Any, ...], is_field: bool
) -> str | None:
    if not _is_class(origin, object) or hasattr(origin, "__pydantic_validator__"):
        return None
    if is_record(origin) or field_hints(origin):
        return _in_fields(origin, parts, scope.for_module(origin.__module__), enclosing)
    if origin is tuple and ... not in parts:
        return _first(_find(part, scope, enclosing, is_field=True) for part in parts)
    if not is_field and parts and _is_class(origin, Collection) and origin.__module__ in _CONTAINER_MODULES:
        if _is_class(origin, Mapping) and isinstance(adapter_for(parts[0], scope), RecordAdapter):
            return "a model cannot be the key of a dict"
        # A collection of errors is empty whenever all goes well.
        elements = [part for part in parts if not _is_class(part, BaseException)]
        return _in_class(origin, scope) or _first(_find(part, scope, enclosing) for part in elements)
    return _in_class(origin, scope)


def _in_fields(origin: Any, parts: tuple[Any, ...], scope: AnnotationScope, enclosing: tuple[Any, ...]) -> str | None:
    hints = field_hints(origin, parts)
    if is_record(origin):
        required = required_parameters(origin)
        if unstored := _first(name for name in required if name not in attributes_of(origin)):
            return f"{origin.__name__} does not store {unstored!r}, which its constructor needs"
        # Any other default is sent like a value that the caller has passed.
        required = [name for name in hints if name not in nullable_parameters(origin)]
    elif is_typed_dict(origin):
        required = [name for name in hints if name in origin.__required_keys__ and not is_optional_key(hints[name])]
    else:
        required = [key for key in hints if origin._fields[int(key)] not in origin._field_defaults]
    for name, hint in hints.items():
        if name not in required:
            adapter_for(hint, scope)  # The first conversion builds the adapters of all fields, which may raise.
        elif reason := _find(hint, scope, enclosing, is_field=True):
            return f"{origin.__name__}.{name}: {reason}"
    return None


def _in_class(origin: Any, scope: AnnotationScope) -> str | None:
    name = unserializable_type_name(origin, scope)
    return None if name is None or _has_plain_subclass(origin) else f"{name} cannot be serialized"


def _has_plain_subclass(origin: type[Any]) -> bool:
    subclasses: list[type[Any]] = type.__subclasses__(origin)
    return any(supported_type(each) or _has_plain_subclass(each) for each in subclasses)


def _is_class(origin: object, base: Any) -> bool:
    return isinstance(origin, type) and issubclass(origin, base)


def _first(reasons: Iterable[str | None]) -> str | None:
    return next(filter(None, reasons), None)
