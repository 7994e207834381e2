"""The JSON schema of `zhero.toml` and of `[tool.zhero]` in `pyproject.toml`, for editors.

The schema is generated from the types and the docstring of `Settings`, and from the bounds that the validators enforce.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, get_args, get_type_hints

from ..core.limits import BOUNDS, CLUSTER_PATTERN, PROFILES
from .fields import DURABILITIES, PARTITIONS, READERS, STUCK_AFTER_S
from .resolve import Settings

_CHOICES: Mapping[str, tuple[str, ...]] = {
    "profile": tuple(PROFILES),
    "partition": PARTITIONS,
    "durability": DURABILITIES,
}
_TEXT: dict[str, Any] = {"type": "string"}
_TEXTS: dict[str, Any] = {"anyOf": [_TEXT, {"type": "array", "items": _TEXT}]}
_TYPES: Mapping[object, dict[str, Any]] = {
    bool: {"type": "boolean"},
    int: {"type": "integer"},
    float: {"type": "number"},
    str: _TEXT,
    Path: _TEXT,
}


def schema() -> dict[str, Any]:
    """Return the JSON schema as a dict."""
    hints, told = get_type_hints(Settings), _descriptions()
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "zhero",
        "description": "Settings of a node: zhero.toml, or [tool.zhero] in pyproject.toml",
        "type": "object",
        "properties": {name: {**_type_of(name, hints[name]), "description": told.get(name, "")} for name in READERS},
        "additionalProperties": False,
    }


def _type_of(name: str, hint: Any) -> dict[str, Any]:
    kind = next((it for it in get_args(hint) if it is not type(None)), hint) if type(None) in get_args(hint) else hint
    found = dict(_TYPES.get(kind, _TEXTS))  # All other settings are lists, and accept a single string too.
    if name in _CHOICES:
        found["enum"] = list(_CHOICES[name])
    if name == "cluster":
        found["pattern"] = f"^{CLUSTER_PATTERN}$"
    if kind in (int, float):
        found["minimum"], found["maximum"] = BOUNDS.get(name, STUCK_AFTER_S)
    return found


def _descriptions() -> dict[str, str]:
    """Return the description of each setting from the docstring of `Settings`. Under `python -OO` there are none."""
    _, _, attributes = (Settings.__doc__ or "").partition("Attributes:\n")
    found: dict[str, str] = {}
    for name, text in re.findall(r"^ {8}(\w+): (.*(?:\n {12}.*)*)", attributes, re.M):
        found[name] = " ".join(text.split())
    return found
