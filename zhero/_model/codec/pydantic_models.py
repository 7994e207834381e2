"""The adapter for annotations that pydantic converts and validates.

This module does not import pydantic. An application that uses it has already imported it.
"""

import inspect
import sys
import typing
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property
from pathlib import PurePath
from typing import Any, cast

from zhero._system.os.signals import raise_if_from_handler

from .adapter import CLASS_TAG, IS_SAVED, AnnotationMismatch, accepts, type_name
from .changes import MUST_NOT_CHANGE, refuse_change
from .encodings import type_of
from .lenient_schemas import SchemaIndex, lenient_validator
from .models import ambiguous_type_message, is_record
from .traversal import contains_key, contains_time, replace_dicts, tag_classes
from .type_forms import signature_of
from .values import supported_type

_SHOWN_ERRORS_MAX_COUNT = 3
"""The maximum number of pydantic validation errors in one message."""


def has_pydantic(hint: Any) -> bool:
    """Return whether an annotation contains a pydantic model or a secret type."""
    if "pydantic" not in sys.modules:
        return False
    if isinstance(hint, type) and hasattr(hint, "__pydantic_validator__"):
        return True
    return is_secret_type(typing.get_origin(hint) or hint) or any(map(has_pydantic, typing.get_args(hint)))


def is_secret_type(kind: Any) -> bool:
    """Return whether a class is one of pydantic's `SecretStr`, `SecretBytes` and `Secret`, or derives from one."""
    names = ("get_secret_value", "__get_pydantic_core_schema__")
    return isinstance(kind, type) and all(hasattr(kind, name) for name in names)


def is_written_for_pydantic(hint: Any) -> bool:
    """Return whether an annotation without a pydantic model relies on code that only pydantic calls.

    Such annotations are a union whose discriminator is a function, and a record that has its own schema and takes
    arguments beyond its fields.
    """
    if "pydantic" not in sys.modules:
        return False
    if isinstance(hint, type) and is_record(hint) and hasattr(hint, "__get_pydantic_core_schema__"):
        return any(each.kind is each.VAR_KEYWORD for each in signature_of(hint).parameters.values())
    found = [getattr(item, "discriminator", None) for item in getattr(hint, "__metadata__", ())]
    return any(callable(getattr(each, "discriminator", each)) for each in found)  # `Field` can wrap a `Discriminator`.


class PydanticAdapter:
    """The adapter for an annotation that contains a pydantic model."""

    def __init__(self, hint: Any) -> None:
        self._pydantic = sys.modules["pydantic"]
        self._adapter = self._pydantic.TypeAdapter(hint)
        # Fields are sent by name, but callers may pass plain data by alias. Before 2.11, pydantic cannot accept both.
        supports_by_name = "by_name" in inspect.signature(self._adapter.validate_python).parameters
        self._load_options = {"by_name": True, "by_alias": True} if supports_by_name else {}
        self._dump_options = {"by_alias": not supports_by_name}
        self._class_adapters: dict[type[Any], PydanticAdapter] = {}

    @cached_property
    def index(self) -> SchemaIndex:
        """The index of the annotation's schema. Pydantic raises its own error if a name in it is still undefined."""
        return SchemaIndex(dict(self._adapter.core_schema))

    @cached_property
    def _rivals(self) -> dict[type[Any], set[type[Any]]]:
        return self.index.rivals()

    @cached_property
    def _lenient(self) -> Any:
        return lenient_validator(dict(self._adapter.core_schema))

    @cached_property
    def _lossless_models(self) -> list[type[Any]] | None:
        """The classes of the schema's models, or None if the schema itself may change a value."""
        return self.index.models() if self.index.is_lossless() else None

    def _may_change(self) -> bool:
        # A field may hold a subclass of its model, which can be defined at any time.
        return (models := self._lossless_models) is None or any(model.__subclasses__() for model in models)

    def is_instance(self, value: object) -> bool:
        return value is not None  # Pydantic handles all unions except the one that a default of None adds.

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        plain = self._serialize(value)
        loaded = self.load(plain)
        try:
            # A model that gets its own class back can reveal an ambiguous union among its fields.
            while self._rivals and tag_classes(value, plain, loaded, self._needs_tag):
                loaded = self.load(plain)
        except Exception as error:  # The enclosing validators may not expect a tagged dict to be a model.
            raise_if_from_handler(error)
            loaded = self.load(plain := self._serialize(value))
        if mismatch := _find_type_change(value, loaded):
            raise AnnotationMismatch(mismatch)
        if MUST_NOT_CHANGE.get() and self._may_change():
            refuse_change(value, loaded)
        return plain

    def load(self, value: Any) -> Any:
        if contains_key(value, CLASS_TAG):
            value = replace_dicts(value, CLASS_TAG, self._load_as)
        return self._load_saved(value) if IS_SAVED.get() else self._validate(value)

    def _needs_tag(self, model: Any, fields: dict[str, Any], loaded: Any) -> bool:
        rivals = self._rivals.get(type_of(model), set())
        if type_of(loaded) is not type_of(model):
            return type_of(loaded) in rivals
        # Validators that compare with the clock could choose another alternative later.
        may_expire = bool(rivals) and IS_SAVED.get() and contains_time(fields)
        return may_expire and any(accepts(self._adapter_of(rival), fields) for rival in rivals)

    def _load_as(self, name: object, fields: dict[str, Any]) -> Any:
        for model in (*self._rivals, *self.index.models()):
            if model.__name__ == name:
                return self._adapter_of(model).load(fields)
        raise AnnotationMismatch(f"the annotation does not allow a {name}")

    def _adapter_of(self, model: type[Any]) -> PydanticAdapter:
        if model not in self._class_adapters:
            self._class_adapters[model] = PydanticAdapter(model)
        return self._class_adapters[model]

    def _load_saved(self, plain: Any) -> Any:
        """Validate a saved value as usual. Use the lenient schema if validators now reject it, or change its data."""
        try:
            value = self._validate(plain)
        except Exception:  # Pydantic passes on the application's own classes of errors.
            with suppress(self._pydantic.ValidationError):
                return self._lenient.validate_python(plain, strict=False, **self._load_options)
            raise
        if value is not plain and contains_time(plain):
            with suppress(ValueError, TypeError):
                if self._serialize(value) != plain:
                    kept = self._lenient.validate_python(plain, strict=False, **self._load_options)
                    return value if self._serialize(kept) == self._serialize(value) else kept
        return value

    def _serialize(self, value: Any) -> Any:
        try:
            return _to_plain(self._adapter.dump_python(value, round_trip=True, warnings=False, **self._dump_options))
        except sys.modules["pydantic_core"].PydanticSerializationError as error:
            raise AnnotationMismatch(str(error)) from None

    def _validate(self, value: Any) -> Any:
        try:
            return self._adapter.validate_python(value, strict=False, **self._load_options)
        except self._pydantic.ValidationError as error:
            details = error.errors(include_url=False, include_context=False, include_input=False)
            messages = [
                f"{'.'.join(map(str, detail['loc']))}: {detail['msg']}" if detail["loc"] else detail["msg"]
                for detail in details
            ]
            omitted_count = len(messages) - _SHOWN_ERRORS_MAX_COUNT
            more = f"; and {omitted_count} more" if omitted_count > 0 else ""
            raise AnnotationMismatch("; ".join(messages[:_SHOWN_ERRORS_MAX_COUNT]) + more) from None


def _to_plain(value: Any) -> Any:
    """Replace enums, paths and other objects in the output of `dump_python` with values that pydantic can parse."""
    if isinstance(value, Enum):
        return _to_plain(value.value)
    if isinstance(value, dict):
        return {_to_plain(key): _to_plain(item) for key, item in cast("dict[object, object]", value).items()}
    if isinstance(value, list | tuple | set | frozenset):
        parts = cast("list[Any]", value)
        return (tuple if isinstance(value, tuple) else list)(_to_plain(item) for item in parts)
    if supported_type(type_of(value)) is not None:
        return value
    if hasattr(value, "get_secret_value"):
        return _to_plain(value.get_secret_value())
    return str(value) if isinstance(value, PurePath) else sys.modules["pydantic_core"].to_jsonable_python(value)


def _find_type_change(sent: Any, received: Any) -> str:
    """Return an error message if a pydantic model in `sent` has a different class in `received`, and otherwise "".

    `received` is the result of serializing and rebuilding `sent`.
    """
    # The class changes if the value is a subclass of the annotated model, or if two models in a union have the same
    # name and fields.
    if hasattr(type_of(sent), "__pydantic_validator__") and type_of(sent) is not type_of(received):
        return ambiguous_type_message(sent, type_name(received))
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        sent, received = (
            cast("Mapping[object, object]", sent).values(),
            cast("Mapping[object, object]", received).values(),
        )
    elif not isinstance(sent, list | tuple):
        return ""
    pairs = zip(cast("list[Any]", sent), cast("list[Any]", received), strict=False)
    return next(filter(None, (_find_type_change(item, other) for item, other in pairs)), "")
