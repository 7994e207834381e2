"""The value of a part as JSON for a browser, and as text for a person."""

import base64
import math
from collections.abc import Mapping
from datetime import date, time, timedelta
from typing import cast

from zhero._model.views.redaction import safe_repr
from zhero._system.diagnostics.logger import printable_json

_DEPTH_MAX = 100
_EXACT_MAX = 10**100  # Python refuses to convert much longer integers to decimal text.
_BROWSER_EXACT_MAX = 2**53  # JavaScript reads every number as a float.


def to_text(value: object) -> str:
    """Return a string as it is, so that words form a text, and any other value as a line of JSON."""
    return value if isinstance(value, str) else to_json(value) + "\n"


def to_json(value: object) -> str:
    """Return the value of a part as one line of JSON."""
    return printable_json(_plain(value, _DEPTH_MAX, _EXACT_MAX))


def to_browser_json(value: object) -> str:
    """Return a value as one line of JSON, with a string for each integer that a browser might round."""
    return printable_json(_plain(value, _DEPTH_MAX, _BROWSER_EXACT_MAX))


def _plain(value: object, depth: int, exact_max: int) -> object:
    match value:
        case None | bool() | str():
            return value
        case int():
            return value if abs(value) < exact_max else safe_repr(value)
        case float():
            return value if math.isfinite(value) else None
        case bytes():
            return base64.urlsafe_b64encode(value).decode()
        case date() | time():
            return value.isoformat()
        case timedelta():
            return value.total_seconds()
        case dict() if depth:
            items = cast("Mapping[object, object]", value).items()
            return {_key(key): _plain(item, depth - 1, exact_max) for key, item in items}
        case list() | tuple() | set() | frozenset() if depth:
            return [_plain(item, depth - 1, exact_max) for item in cast("list[object]", value)]
        case dict() | list() | tuple() | set() | frozenset():
            return safe_repr(cast("object", value))
        case _:
            return str(value)


def _key(key: object) -> str:
    plain = _plain(key, 1, _EXACT_MAX)
    return plain if isinstance(plain, str) else printable_json(plain)
