"""Shortening of large job arguments, results and errors for display in the dashboard."""

from __future__ import annotations

from typing import Any, cast

from ..views.models import to_json_value

ROW_MAX_LENGTH = 120
"""The maximum number of characters of each string that the dashboard shows in a row of a job list."""
DETAIL_MAX_LENGTH = 20_000
"""The maximum number of characters of each string that the dashboard shows on a job's detail page."""
ITEMS_MAX_COUNT = 200
"""The maximum number of items to show from a list or dict."""


def truncate(value: object, length: int) -> Any:
    """Convert a value to JSON types, and shorten long strings, lists and dicts.

    A string is cut after `length` characters, and a note with its full length is appended. A list or dict is cut after
    `ITEMS_MAX_COUNT` items, and a note with the number of omitted items is appended.
    """
    return _truncate(to_json_value(value), length)


def _truncate(value: object, length: int) -> Any:
    if isinstance(value, str):
        return value if len(value) <= length else f"{value[:length]}… ({len(value):,} characters)"
    if isinstance(value, dict):
        items = [*cast("dict[str, Any]", value).items()]
        truncated = {_truncate(key, length): _truncate(item, length) for key, item in items[:ITEMS_MAX_COUNT]}
        return (
            truncated
            if len(items) <= ITEMS_MAX_COUNT
            else {**truncated, "…": f"({len(items) - ITEMS_MAX_COUNT:,} more)"}
        )
    if isinstance(value, list):
        elements = cast("list[object]", value)
        head = [_truncate(element, length) for element in elements[:ITEMS_MAX_COUNT]]
        return head if len(elements) <= ITEMS_MAX_COUNT else [*head, f"… ({len(elements) - ITEMS_MAX_COUNT:,} more)"]
    return value
