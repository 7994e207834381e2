"""The JSON schema of `zhero.toml` and of `[tool.zhero]` in `pyproject.toml`, for editors.

The schema is generated from the types and the docstring of `Settings`, and from the bounds that the validators enforce.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, get_args, get_type_hints

from ..core.limits import BOUNDS, CLUSTER_PATTERN, PROFILES
from .fields import DURABILITIES, PARTITIONS, STUCK_AFTER_BOUNDS_S, VALIDATORS
from .resolve import Settings

_CHOICES: Mapping[str, tuple[str, ...]] = {
    "profile": tuple(PROFILES),
    "partition": PARTITIONS,
    "durability": DURABILITIES,
}
_SECOND_TYPES = {"history": "boolean", "history_bytes": "string"}
_STRING: dict[str, Any] = {"type": "string"}
_STRING_OR_LIST: dict[str, Any] = {"anyOf": [_STRING, {"type": "array", "items": _STRING}]}
_TYPES: Mapping[object, dict[str, Any]] = {
    bool: {"type": "boolean"},
    int: {"type": "integer"},
    float: {"type": "number"},
    str: _STRING,
    Path: _STRING,
}


def schema() -> dict[str, Any]:
    """Return the JSON schema as a dict."""
    hints, descriptions = get_type_hints(Settings), _descriptions()
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "zhero",
        "description": "Settings of a node: zhero.toml, or [tool.zhero] in pyproject.toml",
        "type": "object",
        "properties": {
            name: {**_schema_for(name, hints[name]), "description": descriptions.get(name, "")} for name in VALIDATORS
        },
        "additionalProperties": False,
    }


def _schema_for(name: str, hint: Any) -> dict[str, Any]:
    value_type = (
        next((arg for arg in get_args(hint) if arg is not type(None)), hint) if type(None) in get_args(hint) else hint
    )
    # All other settings are lists, and accept a single string too.
    result = dict(_TYPES.get(value_type, _STRING_OR_LIST))
    if name in _CHOICES:
        result["enum"] = list(_CHOICES[name])
    if name == "queues":
        return {"anyOf": [_STRING, {"type": "object", "additionalProperties": {"type": "integer", "minimum": 1}}]}
    if name == "cluster":
        result["pattern"] = f"^{CLUSTER_PATTERN}$"
    if value_type in (int, float):
        result["minimum"], result["maximum"] = BOUNDS.get(name, STUCK_AFTER_BOUNDS_S)
    if name in _SECOND_TYPES:
        result["type"] = [result["type"], _SECOND_TYPES[name]]
    return result


def _descriptions() -> dict[str, str]:
    """Return the description of each setting, taken from the docstring of `Settings`.

    The result is empty under `python -OO`, which removes docstrings.
    """
    # Python 3.13 removes the indentation of docstrings, and earlier versions keep it.
    _, _, attributes = inspect.cleandoc(Settings.__doc__ or "").partition("Attributes:\n")
    descriptions: dict[str, str] = {}
    for name, text in re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", attributes, re.M):
        descriptions[name] = " ".join(text.split())
    return descriptions
