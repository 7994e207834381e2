"""HTTP requests and responses in a form that is independent of the server."""

import json
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, cast

from zhero._api.tasks.selections import Filter
from zhero._system.errors import ParamsInvalid

BODY_MAX_BYTES = 1024 * 1024
"""The maximum size of a request body. A larger request is refused with status 413."""

Query = Mapping[str, str]
"""The query parameters of a request."""

_SECURITY_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request to the dashboard, as passed to `allow` and `read_only` functions.

    Attributes:
        method: The HTTP method, such as "GET".
        path: The path relative to the dashboard's mount point, such as "/", "/metrics" or "/api/jobs".
        query: The query parameters. If a name is repeated, the last value is used.
        headers: The request headers, with names in lower case.
        body: The request body.
        client: The client's IP address, or "" if it is unknown.
        version: The HTTP version, such as "1.1".
        scope: The ASGI scope or WSGI environ, including what middleware has added, such as a session or a user.
    """

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=dict[str, str])
    headers: Mapping[str, str] = field(default_factory=dict[str, str])
    body: bytes = b""
    client: str = ""
    version: str = "1.1"
    scope: Mapping[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    headers: Mapping[str, str] = field(default_factory=dict[str, str])
    cookies: Sequence[str] = ()

    def all_headers(self) -> list[tuple[str, str]]:
        """Return the response's headers, together with the content, cache and security headers."""
        defaults = {
            "Content-Type": self.content_type,
            "Content-Length": str(len(self.body)),
            "Cache-Control": "no-store",
        }
        cookies = [("Set-Cookie", cookie) for cookie in self.cookies]
        return [*{**defaults, **_SECURITY_HEADERS, **self.headers}.items(), *cookies]


def parse_timestamp(name: str, text: str | None) -> datetime | None:
    """Return the time in an optional field of a request, or raise `ParamsInvalid`."""
    try:
        return datetime.fromisoformat(text) if text else None
    except ValueError:
        raise ParamsInvalid(f"{name}: expected a time such as 2026-03-01T09:00:00Z") from None


def text_response(status: int, message: str, **headers: str) -> Response:
    """Return a plain-text response with one line."""
    return Response(status, f"{message}\n".encode(errors="backslashreplace"), headers=headers)


def json_response(value: object, status: int = 200) -> Response:
    # Escape everything except ASCII, so that lone surrogates cannot break the encoding and the output is safe to embed.
    return Response(status, json.dumps(value, separators=(",", ":")).encode(), "application/json")


# --- filters ----------------------------------------------------------------------------------------------------------
# The filter by task, queue, tags and arguments in a request to the dashboard.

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
