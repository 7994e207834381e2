"""The JSON schema of `zhero.toml` and of `[tool.zhero]` in `pyproject.toml`, for editors.

The schema is generated from the kinds of the settings and the docstring of `Settings`.
"""

from __future__ import annotations

import inspect
import re
from typing import Any

from .resolve import SETTINGS, Settings


def schema() -> dict[str, Any]:
    """Return the JSON schema as a dict."""
    descriptions = _descriptions()
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "zhero",
        "description": "Settings of a node: zhero.toml, or [tool.zhero] in pyproject.toml",
        "type": "object",
        "properties": {
            name: {**setting.kind.schema, "description": descriptions.get(name, "")}
            for name, setting in SETTINGS.items()
        },
        "additionalProperties": False,
    }


def _descriptions() -> dict[str, str]:
    """Return the description of each setting, taken from the docstring of `Settings`.

    The result is empty under `python -OO`, which removes docstrings.
    """
    # Python 3.13 removes the indentation of docstrings, and earlier versions keep it.
    _, _, attributes = inspect.cleandoc(Settings.__doc__ or "").partition("Attributes:\n")
    entries = re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", attributes, re.M)
    return {name: " ".join(text.split()) for name, text in entries}
