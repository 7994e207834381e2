"""ASGI and WSGI adapters, which let another application mount the dashboard."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qsl

from .messages import BODY_MAX_BYTES, Request, Response, text_response
from .site import Dashboard

Scope = Mapping[str, Any]
Receive = Callable[[], Awaitable[Mapping[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]
ASGI = Callable[[Scope, Receive, Send], Awaitable[None]]
WSGI = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]

_TOO_LARGE = text_response(413, "the request is too large")


def asgi(site: Dashboard) -> ASGI:
    """Wrap the dashboard as an ASGI application, for Starlette, FastAPI, Litestar, Django or a bare server."""

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await _handle_lifespan(receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close", "code": 1000})
        elif scope["type"] == "http":
            body = await _read_body(receive) if scope["method"] not in ("GET", "HEAD") else b""
            response = _TOO_LARGE if body is None else await _handle_asgi(site, scope, body)
            headers = [(name.lower().encode(), value.encode()) for name, value in response.all_headers()]
            await send({"type": "http.response.start", "status": response.status, "headers": headers})
            response_body = b"" if scope["method"] == "HEAD" else response.body
            await send({"type": "http.response.body", "body": response_body})

    return app


async def _handle_lifespan(receive: Receive, send: Send) -> None:
    while (await receive())["type"] != "lifespan.shutdown":
        await send({"type": "lifespan.startup.complete"})
    await send({"type": "lifespan.shutdown.complete"})


async def _read_body(receive: Receive) -> bytes | None:
    """Read the request body. Return None if it exceeds `BODY_MAX_BYTES`."""
    chunks: list[bytes] = []
    size = 0
    while True:
        message = await receive()
        chunk = message.get("body", b"")
        chunks.append(chunk)
        size += len(chunk)
        if size > BODY_MAX_BYTES:
            return None
        if message["type"] != "http.request" or not message.get("more_body"):
            return b"".join(chunks)


async def _handle_asgi(site: Dashboard, scope: Scope, body: bytes) -> Response:
    root, path = scope.get("root_path", ""), scope["path"]
    subpath = path.removeprefix(root) if f"{path}/".startswith(f"{root}/") else path
    if not subpath:
        return _redirect_to_slash(path)
    client = scope.get("client")
    return await site.handle(
        Request(
            scope["method"],
            subpath,
            dict(parse_qsl(scope.get("query_string", b"").decode("latin-1"), keep_blank_values=True)),
            {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]},
            body,
            client[0] if client else "",
            scope.get("http_version", "1.1"),
            scope,
        )
    )


def wsgi(site: Dashboard, *, is_loopback_server: bool = False) -> WSGI:
    """Wrap the dashboard as a WSGI application, for Flask, Django or zhero's own server."""

    def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        return send_wsgi(_handle_wsgi(site, environ, is_loopback_server), environ, start_response)

    return app


def send_wsgi(response: Response, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    """Start a WSGI response, and return its body."""
    start_response(f"{response.status} {HTTPStatus(response.status).phrase}", response.all_headers())
    return [] if environ["REQUEST_METHOD"] == "HEAD" else [response.body]


def _handle_wsgi(site: Dashboard, environ: dict[str, Any], is_loopback_server: bool) -> Response:
    path = environ.get("PATH_INFO", "").encode("latin-1").decode(errors="replace")
    if not path:
        return _redirect_to_slash(environ.get("SCRIPT_NAME", "").encode("latin-1").decode(errors="replace"))
    length = environ.get("CONTENT_LENGTH") or "0"
    if not length.isdecimal() or len(length) > 10 or int(length) > BODY_MAX_BYTES:
        return _TOO_LARGE
    headers = {
        name.removeprefix("HTTP_").replace("_", "-").lower(): value
        for name, value in environ.items()
        if name.startswith("HTTP_") or name == "CONTENT_TYPE"
    }
    request = Request(
        environ["REQUEST_METHOD"],
        path,
        dict(parse_qsl(environ.get("QUERY_STRING", ""), keep_blank_values=True)),
        headers,
        environ["wsgi.input"].read(int(length)) if int(length) else b"",
        environ.get("REMOTE_ADDR", ""),
        environ.get("SERVER_PROTOCOL", "HTTP/1.1").rpartition("/")[2],
        environ,
    )
    return site.handle_sync(request, is_loopback_server=is_loopback_server)


def _redirect_to_slash(path: str) -> Response:
    """Return a redirect to `path` with a slash appended. The dashboard's relative links work only with that slash."""
    return text_response(307, "", Location=f"{path.rpartition('/')[2]}/")
