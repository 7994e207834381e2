"""The adapter for annotations that pydantic converts and validates.

This module does not import pydantic. An application that uses it has already imported it.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any, cast

from .adapter import AnnotationMismatch, type_name
from .encodings import type_of
from .models import ambiguous_type_message
from .values import supported_type

_SHOWN_ERRORS_MAX_COUNT = 3
"""The maximum number of pydantic validation errors in one message."""


def has_pydantic(hint: Any) -> bool:
    """Return whether an annotation contains a pydantic model."""
    if "pydantic" not in sys.modules:
        return False
    if isinstance(hint, type) and hasattr(hint, "__pydantic_validator__"):
        return True
    return any(has_pydantic(part) for part in typing.get_args(hint))


class PydanticAdapter:
    """The adapter for an annotation that contains a pydantic model."""

    def __init__(self, hint: Any) -> None:
        self._pydantic = sys.modules["pydantic"]
        self._adapter = self._pydantic.TypeAdapter(hint)
        # Fields are sent by name, but callers may pass plain data by alias. Before 2.11, pydantic cannot accept both.
        supports_by_name = "by_name" in inspect.signature(self._adapter.validate_python).parameters
        self._load_options = {"by_name": True, "by_alias": True} if supports_by_name else {}
        self._dump_options = {"by_alias": not supports_by_name}

    def is_instance(self, value: object) -> bool:
        return value is not None  # Pydantic handles all unions except the one that a default of None adds.

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        plain = _to_plain(self._adapter.dump_python(value, round_trip=True, warnings=False, **self._dump_options))
        mismatch = _find_type_change(value, self.load(plain))
        if mismatch:
            raise AnnotationMismatch(mismatch)
        return plain

    def load(self, value: Any) -> Any:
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
    # fields.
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
