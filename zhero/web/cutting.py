"""Truncation of job data for display. A single argument can be a megabyte of text."""

from __future__ import annotations

from typing import Any, cast

from ..views.models import to_json_value

ROW_LENGTH = 120
"""The maximum length of each string in a list of jobs."""
WHOLE_LENGTH = 20_000
"""The maximum length of each string on the page of one job."""
ITEMS_MAX = 200
"""The maximum number of items to show from a list or dict."""


def cut(value: object, length: int) -> Any:
    """Convert a value to JSON types, and truncate long strings and containers with a note about their size."""
    return _cut(to_json_value(value), length)


def _cut(value: object, length: int) -> Any:
    if isinstance(value, str):
        return value if len(value) <= length else f"{value[:length]}… ({len(value):,} characters)"
    if isinstance(value, dict):
        items = [*cast("dict[str, Any]", value).items()]
        shown = {_cut(key, length): _cut(item, length) for key, item in items[:ITEMS_MAX]}
        return shown if len(items) <= ITEMS_MAX else {**shown, "…": f"({len(items) - ITEMS_MAX:,} more)"}
    if isinstance(value, list):
        parts = cast("list[object]", value)
        few = [_cut(part, length) for part in parts[:ITEMS_MAX]]
        return few if len(parts) <= ITEMS_MAX else [*few, f"… ({len(parts) - ITEMS_MAX:,} more)"]
    return value
