"""Access control: who may view the dashboard, and who may change things through it.

By default, every request needs a token. An application can replace the token check with its own function (`allow`).

Requests from localhost are not trusted by default, because behind a reverse proxy all requests come from localhost.
"""

import asyncio
import hashlib
import hmac
import inspect
import ipaddress
import os
import re
import time
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from zhero._api.client.client import Client
from zhero._api.hub import Hub
from zhero._api.node.node import Node
from zhero._runtime.discovery.secrets import keys_of
from zhero._system.errors import ConfigError

from .messages import Request, Response, text_response

Allow = Callable[[Request], bool | str | Awaitable[bool | str | None] | None]
"""A function that decides whether a request is allowed to view the dashboard.

The function can return a user name instead of True to grant access.
"""
ReadOnly = bool | Callable[[Request], bool | Awaitable[bool]]

TOKEN_MIN_LENGTH = 16
_TOKEN = re.compile(r"[A-Za-z0-9._~+/=-]+")  # valid in a bearer header, a cookie and a URL fragment
WRONG_PASSWORD_DELAY_S = 0.5
"""How long the server waits before it replies to a wrong password, in order to slow down password guessing."""
SESSION_S = 24 * 3600
"""How long a login lasts."""
HOW_TO_GET_TOKEN = (
    "run `zhero ui --print-token` in the application's directory, with the same user and environment variables "
    "as the application"
)

_COOKIE_PREFIX = "zhero-token-"
_PROXY_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip", "via")


@dataclass(frozen=True, slots=True)
class Visitor:
    """A user who is allowed to view the dashboard. `may_act` is False if the user has read-only access."""

    name: str
    may_act: bool


def local(request: Request) -> bool:
    """Return whether a request appears to come from this machine. Pass this function as `allow=zhero.web.local`.

    Use it only in development. A reverse proxy on the same machine can make remote requests look local, and everyone
    would then have access to the dashboard.
    """
    try:
        host = urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
    except ValueError:
        return False
    # Checking the host name stops DNS rebinding.
    is_local_name = host == "localhost" or host.endswith(".localhost") or is_loopback(host)
    is_proxied = request.version == "1.0" or any(name in request.headers for name in _PROXY_HEADERS)
    return is_loopback(request.client) and is_local_name and not is_proxied


def password_check(password: str) -> Allow:
    """Return an `Allow` function for HTTP basic authentication with this password and any user name."""

    async def allow(request: Request) -> str | None:
        scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "basic":
            return None
        try:
            name, _, presented = b64decode(credentials, validate=True).decode().partition(":")
        except ValueError:
            return None
        if hmac.compare_digest(presented.encode(), password.encode()):
            return name or "somebody"
        await asyncio.sleep(WRONG_PASSWORD_DELAY_S)
        return None

    return allow


class Guard:
    """The access check for dashboard requests.

    Args:
        allow: The application's own check. If it is None, a request must carry one of the tokens.
        read_only: Whether admitted users are forbidden to change anything.
        uses_basic_auth: Whether to reply to a refused request with a basic authentication challenge.
    """

    def __init__(
        self,
        allow: Allow | None,
        tokens: Callable[[], Sequence[str]],
        read_only: ReadOnly,
        *,
        uses_basic_auth: bool = False,
    ) -> None:
        self.uses_token = allow is None
        self._allow: Allow = self._has_token if allow is None else allow
        self._tokens = tokens
        self._read_only = read_only
        self._uses_basic_auth = uses_basic_auth

    async def authorize(self, request: Request) -> Visitor | Response:
        """Return a `Visitor` if access is granted, and otherwise the error response to send."""
        allowed = self._allow(request)
        if inspect.isawaitable(allowed):
            allowed = await allowed
        if not allowed:
            return self._refusal()
        read_only = self._read_only(request) if callable(self._read_only) else self._read_only
        if inspect.isawaitable(read_only):
            read_only = await read_only
        return Visitor(allowed if isinstance(allowed, str) else request.client or "somebody", not read_only)

    def log_in(self, request: Request) -> Response:
        """Check the request's bearer token. If it is valid, return a response that sets a session cookie."""
        token = bearer_token(request)
        if not token or not matches(token, self._tokens()):
            return self._refusal()
        # A signed end time needs no storage, so every worker accepts the session, also after a restart.
        session = _session(token, str(int(time.time()) + SESSION_S))
        return Response(200, b"logged in\n", cookies=[_cookie(request, token, session)])

    def log_out(self, request: Request) -> Response:
        """Return a response that deletes this dashboard's cookies."""
        cookies = [_cookie(request, token, "") + "; Max-Age=0" for token in self._tokens()]
        return Response(200, b"logged out\n", cookies=cookies)

    def _has_token(self, request: Request) -> bool:
        cookies = (item.strip().partition("=") for item in request.headers.get("cookie", "").split(";"))
        presented = [value for name, _, value in cookies if name.startswith(_COOKIE_PREFIX)]
        tokens = self._tokens() if presented or bearer_token(request) else ()
        for value in presented:
            end = re.match(r"[0-9]{1,12}(?=\.)", value)
            if end and time.time() < int(end[0]) and matches(value, [_session(token, end[0]) for token in tokens]):
                return True
        return matches(bearer_token(request), tokens)

    def _refusal(self) -> Response:
        if self._uses_basic_auth:
            return Response(401, b"A password is required.\n", headers={"WWW-Authenticate": 'Basic realm="zhero"'})
        if self.uses_token:
            return text_response(403, f"The dashboard needs a token. To get it, {HOW_TO_GET_TOKEN}.")
        return text_response(403, "You are not allowed to see this page.")


def _session(token: str, end_s: str) -> str:
    """Return the cookie value of a session that ends at this time. It does not reveal the token."""
    return f"{end_s}.{hmac.digest(token.encode(), f'zhero session until {end_s}'.encode(), 'sha256').hex()}"


def _cookie(request: Request, token: str, value: str) -> str:
    # Browsers share cookies between ports, so each token gets its own cookie name. Without a Path attribute, the
    # cookie is scoped to the mount as the browser sees it, whatever prefix a proxy removes.
    name = _COOKIE_PREFIX + hashlib.sha256(token.encode()).hexdigest()[:8]
    secure = "; Secure" if request.headers.get("origin", "").startswith("https://") else ""
    return f"{name}={value}; HttpOnly; SameSite=Lax{secure}"


def csrf_error(request: Request) -> str:
    """Check a state-changing request for cross-site request forgery (CSRF).

    The request is safe if its content type is JSON and it comes from the dashboard's own origin. Return "" for a safe
    request. Otherwise return the reason for refusing the request.
    """
    # These two checks are sufficient. An HTML form on another site cannot send JSON. A script on another site can, but
    # the browser then adds a header that names the script's origin.
    content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if content_type != "application/json":
        return "the request must have the content type application/json"
    site, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    if site is not None:
        return "" if site == "same-origin" else "the request was sent by a page of another origin"
    if origin is not None and origin.partition("://")[2].lower() != request.headers.get("host", "?").lower():
        return "the request was sent by a page of another origin (behind nginx, set `proxy_set_header Host $http_host`)"
    return ""


def is_loopback(address: str) -> bool:
    """Return whether a text is an IP address of the loopback interface."""
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return False
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    return (mapped or ip).is_loopback


def configured_token(given: str | None, argument: str, variable: str) -> str | None:
    """Return the token that the user has configured, or None if there is no such token.

    `given` takes precedence. If `given` is None, the token is read from the environment variable named `variable`.

    Raises:
        ConfigError: The token is too short or has unsupported characters.
    """
    token = (os.environ.get(variable) or None) if given is None else given
    if token is not None and (len(token) < TOKEN_MIN_LENGTH or not _TOKEN.fullmatch(token)):
        raise ConfigError(
            f"{variable if given is None else argument} must be at least {TOKEN_MIN_LENGTH} characters long, and may "
            "contain only A-Z a-z 0-9 . _ ~ + / = -; create a token with `openssl rand -hex 24`"
        )
    return token


def cluster_tokens(hub: Hub) -> list[str]:
    """Return the default dashboard tokens, which are derived from the cluster's secrets.

    A token is a keyed hash, so it is the same in all processes and after a restart, and does not reveal the secret.
    A cluster can have several secrets while its secret is being rotated. The token of the current secret comes first.
    """
    if not isinstance(hub, Node | Client):
        return []
    cluster = hub.settings.as_cluster()
    # A cluster with per-node keys, or an insecure one, has no shared secret: use this user's key on this host.
    secret = cluster.secret or cluster.local_discovery().own_secret()
    label = f"zhero dashboard token of {cluster.name}".encode()
    return [
        hmac.digest(keys_of(secret_text, cluster.name).server_secret, label, "sha256")[:24].hex()
        for secret_text in secret.texts
    ]


def bearer_token(request: Request) -> str:
    """Return the token in the `Authorization` header, or an empty string."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def matches(presented: str, tokens: Iterable[str]) -> bool:
    """Return whether the token from a request is one of the valid tokens. Each comparison takes constant time."""
    return presented.isascii() and any(hmac.compare_digest(presented, token) for token in tokens)
