"""Tokens for the dashboard and for `/metrics`.

The default dashboard token is a keyed hash of the cluster's secret. All processes that have the secret therefore
compute the same token, even after a restart. The secret cannot be recovered from the token.
"""

from __future__ import annotations

import hmac
import os
import re
from collections.abc import Iterable

from ..client import Client
from ..cluster.secrets import keys_of
from ..errors import ConfigError
from ..hub import Hub
from ..node import Node
from .messages import Request

TOKEN_MIN_LENGTH = 16
_TOKEN = re.compile(r"[A-Za-z0-9._~+/=-]+")  # valid in a bearer header, a cookie and a URL fragment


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
