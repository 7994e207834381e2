"""Shortening of large job arguments, results and errors for display in the dashboard."""

from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass
from itertools import islice
from typing import Any, cast

from zhero._model.views.models import attributes_of, to_json_value
from zhero._model.views.redaction import safe_repr

ROW_MAX_LENGTH = 120
"""The maximum number of characters of each string that the dashboard shows in a row of a job list."""
DETAIL_MAX_LENGTH = 20_000
"""The maximum number of characters of each string that the dashboard shows on a job's detail page."""
ITEMS_MAX_COUNT = 200
"""The maximum number of items to show from a list or dict."""
_LARGEST_EXACT_INTEGER = 2**53 - 1
"""A browser rounds larger JSON numbers, so they are sent as strings."""


def truncate(value: object, length: int, depth: int = 100) -> Any:
    """Convert a value or a view to JSON types, and shorten long strings, lists and dicts.

    A string is cut after `length` characters, and a note with its full length is appended. A list or dict is cut after
    `ITEMS_MAX_COUNT` items, and a note with the number of omitted items is appended. Containers that are nested deeper
    than `depth` become "...".
    """
    # An argument can have many megabytes, so each part is cut before it is converted.
    if isinstance(value, bytes) and len(value) > length:
        return f"{value[:length]!r}… ({len(value):,} bytes)"
    if is_dataclass(value):
        value = attributes_of(value)
    if isinstance(value, Mapping):
        return _truncate_dict(cast("Mapping[object, object]", value), length, depth - 1) if depth else "..."
    if isinstance(value, list | tuple):
        return _truncate_list(cast("Sequence[object]", value), length, depth - 1) if depth else "..."
    converted = to_json_value(value)
    if isinstance(converted, int) and abs(converted) > _LARGEST_EXACT_INTEGER:
        converted = safe_repr(converted)
    if isinstance(converted, str) and len(converted) > length:
        return f"{converted[:length]}… ({len(converted):,} characters)"
    return converted


def _truncate_dict(items: Mapping[object, object], length: int, depth: int) -> dict[str, Any]:
    head = {
        truncate(key if isinstance(key, str) else safe_repr(key), length): truncate(item, length, depth)
        for key, item in islice(items.items(), ITEMS_MAX_COUNT)
    }
    return head if len(items) <= ITEMS_MAX_COUNT else {**head, "…": f"({len(items) - ITEMS_MAX_COUNT:,} more)"}


def _truncate_list(elements: Sequence[object], length: int, depth: int) -> list[Any]:
    head = [truncate(element, length, depth) for element in elements[:ITEMS_MAX_COUNT]]
    return head if len(elements) <= ITEMS_MAX_COUNT else [*head, f"… ({len(elements) - ITEMS_MAX_COUNT:,} more)"]
