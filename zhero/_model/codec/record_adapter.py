"""The adapter for dataclasses, attrs classes and msgspec structs, which `models` calls *records*.

A record is sent as a dict of its constructor's arguments, and rebuilt by calling the constructor. Defaults fill in
fields that a sender with another version did not know.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, cast

from zhero._system.diagnostics.spelling import closest_match
from zhero._system.os.signals import raise_if_from_handler

from .adapter import (
    CLASS_TAG,
    IS_SAVED,
    Adapter,
    AnnotationMismatch,
    dump_part,
    ignoring_rejection,
    load_part,
    type_name,
)
from .changes import MUST_NOT_CHANGE, refuse_change
from .models import (
    ambiguous_type_message,
    attributes_of,
    has_all_fields,
    is_stored_as_given,
    nullable_parameters,
    required_parameters,
)


class RecordAdapter:
    """The adapter for a dataclass, an attrs class or a msgspec struct.

    Args:
        find_field_adapters: A function that returns the adapter of each field. It is called on first use, because the
            class may be recursive.
    """

    def __init__(self, model: type[Any], find_field_adapters: Callable[[], dict[str, Adapter]]) -> None:
        self._model = model
        self._find_field_adapters = find_field_adapters
        self._field_adapters: dict[str, Adapter] | None = None
        self._attributes = attributes_of(model)
        self._required = required_parameters(model)
        self._nullable = nullable_parameters(model)
        self._is_stored_as_given = is_stored_as_given(model)

    def is_instance(self, value: object) -> bool:
        return isinstance(value, self._model)

    def dump(self, value: Any) -> dict[str, Any]:
        value = self.load(value)
        if type(value) is not self._model:
            raise AnnotationMismatch(ambiguous_type_message(value, self._model.__name__))
        unstored = next((name for name in self._required if name not in self._attributes), None)
        if unstored is not None:
            raise AnnotationMismatch(
                f"a {type_name(value)} cannot be rebuilt: it does not store {unstored!r}, which its constructor needs"
            )
        plain = {
            name: self._convert_field(dump_part, name, getattr(value, attribute))
            for name, attribute in self._attributes.items()
        }
        # The adapters of the fields have checked their values, so an ordinary record need not be rebuilt.
        is_ordinary = self._is_stored_as_given and len(getattr(value, "__dict__", ())) <= len(plain)
        if not is_ordinary and MUST_NOT_CHANGE.get():
            refuse_change(value, self.load(plain))
        return plain

    def load(self, value: Any) -> Any:
        if isinstance(value, self._model):
            return value
        name = self._model.__name__
        if not isinstance(value, Mapping):
            raise AnnotationMismatch(f"expected a {name} or a dict of its fields, got {type_name(value)}")
        values = dict(cast("Mapping[str, object]", value))
        if (tag := values.pop(CLASS_TAG, name)) != name:
            raise AnnotationMismatch(f"expected a {name}, got {tag}")
        for key in values:
            if key not in self._attributes:
                suggestion = closest_match(str(key), self._attributes)
                raise AnnotationMismatch(
                    f"{name} has no field {key!r}{f'; did you mean {suggestion!r}?' if suggestion else ''}"
                )
        missing = next((key for key in self._required if key not in values), None)
        if missing is not None:
            raise AnnotationMismatch(f"{name} needs the field {missing!r}")
        fields = {key: self._convert_field(load_part, key, item) for key, item in values.items()}
        try:
            return self._model(**fields)
        except Exception as error:  # The class's own validation may raise anything.
            raise_if_from_handler(error)
            if IS_SAVED.get() and (record := self._build_despite_rejection(fields)) is not None:
                return record
            raise AnnotationMismatch(f"{name} rejected these fields: {type(error).__name__}: {error}") from error

    def _build_despite_rejection(self, fields: dict[str, Any]) -> Any:
        """Return the record if its constructor sets all fields before it rejects them, and otherwise None."""
        with suppress(TypeError, AttributeError, LookupError):
            record = object.__new__(self._model)
            with ignoring_rejection():
                record.__init__(**fields)
            if has_all_fields(record):
                return record
        return None

    def _convert_field(self, convert: Callable[[Adapter | None, Any, str], Any], name: str, value: Any) -> Any:
        if self._field_adapters is None:
            self._field_adapters = self._find_field_adapters()
        if value is None and name in self._nullable:
            return None
        return convert(self._field_adapters.get(self._attributes[name]), value, f".{name}")
