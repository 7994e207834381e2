"""The JSON schema of `zhero.toml` and of `[tool.zhero]` in `pyproject.toml`, for editors.

The schema is generated from the declarations in `Settings`.
"""

from typing import Any

from .settings import SETTINGS


def schema() -> dict[str, Any]:
    """Return the JSON schema as a dict."""
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "zhero",
        "description": "Settings of a node: zhero.toml, or [tool.zhero] in pyproject.toml",
        "type": "object",
        "properties": {
            name: {**setting.kind.schema, "description": setting.description} for name, setting in SETTINGS.items()
        },
        "additionalProperties": False,
    }
