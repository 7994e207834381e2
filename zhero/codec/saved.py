"""Conversion of a value that a job saves once and loads in every later run: a step's result or a received message.

Every load must give an equal value. Therefore:

- The value is validated when it is saved. At a load, its structure must still fit the annotation, but `FutureDatetime`
  and the application's validators cannot reject it (see `lenient_schemas`).
- The values of default factories are saved even for fields that are not otherwise sent.
"""

from __future__ import annotations

from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, cast
from uuid import UUID

from .adapter import Adapter, treating_as_saved
from .encodings import type_of
from .models import declared_fields
from .traversal import contains_key, is_model, models_in, parts_of, replace_dicts
from .values import supported_type

_GENERATED = "__zhero_generated__"
"""The key under which a model's dict has the values of the default factories that would otherwise run at each load."""
_TIMES_AND_NUMBERS = (date, time, timedelta, UUID, int, float, Decimal)


def dump_saved(adapter: Adapter | None, value: Any) -> Any:
    """Validate a value, which may be given as plain data, and return the plain data for `load_saved`.

    Raises:
        AnnotationMismatch: The value does not match the annotation.
    """
    if adapter is None:
        return value
    if not _consists_of_models(value):  # A model was validated when it was created, and may have expired since.
        value = adapter.load(value)
    with treating_as_saved(True):
        plain = adapter.dump(value)
    for model, fields, _ in models_in(value, plain, into_sets=False):
        if generated := {name: item for name, item in _generated_values(model).items() if name not in fields}:
            fields[_GENERATED] = generated
    return plain


def load_saved(adapter: Adapter | None, plain: Any) -> Any:
    """Convert the output of `dump_saved`, or a value that an earlier release has saved, to its annotated type.

    Raises:
        AnnotationMismatch: The structure of the data does not fit the annotation.
    """
    if adapter is None:
        return plain
    with treating_as_saved(True):
        if not contains_key(plain, _GENERATED):
            return adapter.load(plain)
        value = adapter.load(replace_dicts(plain, _GENERATED, lambda _, fields: fields))
    for model, fields, _ in models_in(value, plain, into_sets=False):
        for name in _generated_values(model).keys() & fields.get(_GENERATED, ()):
            assign = setattr if name in _private_attributes(model) else object.__setattr__  # The model may be frozen.
            assign(model, name, fields[_GENERATED][name])
    return value


def _consists_of_models(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_consists_of_models, parts_of(cast("object", value)).values()))
    return is_model(value)


def _generated_values(model: object) -> dict[str, Any]:
    """Return the single values of those fields that have a default factory, and that the model's dict may omit."""
    kinds: tuple[type, ...]
    if fields := declared_fields(type(model)):
        names = [field.name for field in fields if not field.init and _has_factory(field)]
        kinds = (*_TIMES_AND_NUMBERS, str, bytes)
    else:
        excluded = {name: field for name, field in getattr(type(model), "model_fields", {}).items() if field.exclude}
        names = [name for name, field in (excluded | _private_attributes(model)).items() if _has_factory(field)]
        kinds = _TIMES_AND_NUMBERS  # A text that the application keeps out of serialized data may be a secret.
    values = {name: getattr(model, name, None) for name in names}
    return {
        name: value
        for name, value in values.items()
        if isinstance(value, kinds) and supported_type(type_of(value)) is type_of(value)
    }


def _private_attributes(model: object) -> dict[str, Any]:
    return getattr(type(model), "__private_attributes__", {})


def _has_factory(field: Any) -> bool:
    return callable(getattr(field, "default_factory", None)) or hasattr(field.default, "factory")
