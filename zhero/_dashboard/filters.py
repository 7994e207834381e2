"""The filter by task, queue, tags and arguments in a request to the dashboard."""

import shlex
from collections.abc import Mapping
from typing import Any, cast

from zhero._api.tasks.selections import Filter
from zhero._system.errors import ParamsInvalid

FILTER_FIELDS = ("task", "queue", "tags", "params")


def filter_of_query(query: Mapping[str, str]) -> Filter:
    """Return the filter of a list. The page also sends the fields that are empty."""
    return filter_of_action({name: query.get(name) or None for name in FILTER_FIELDS})


def filter_of_action(payload: Mapping[str, object]) -> Filter:
    """Return the filter of an action. An empty field is refused, because it would select more jobs."""
    return Filter(_name(payload, "task"), _name(payload, "queue"), _pairs(payload, "tags"), _pairs(payload, "params"))


def _name(payload: Mapping[str, object], field: str) -> str | None:
    if (value := payload.get(field)) is None or (isinstance(value, str) and value):
        return value
    raise ParamsInvalid(f"{field}: expected a non-empty string")


def _pairs(payload: Mapping[str, object], field: str) -> dict[str, Any] | None:
    """Read a JSON object, or a text such as `tenant=acme name='Ann Lee'`."""
    if (value := payload.get(field)) is None:
        return None
    if isinstance(value, dict) and value:
        return cast("dict[str, Any]", value)
    try:
        words = [word.partition("=") for word in shlex.split(value)] if isinstance(value, str) else []
    except ValueError:  # an unpaired quote
        words = []
    pairs = {name: text for name, equals, text in words if name and equals}
    if not pairs or len(pairs) < len(words):
        raise ParamsInvalid(f"{field}: expected NAME=VALUE for different names, such as tenant=acme name='Ann Lee'")
    return pairs
