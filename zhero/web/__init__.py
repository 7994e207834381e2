"""The dashboard, metrics and probes, as an application to mount in another one.

    app.mount("/jobs", zhero.web.app(allow=lambda request: request.scope["session"].get("admin")))

`zhero run --web PORT` and `zhero ui` serve the same application and need no extra packages.
"""

from __future__ import annotations

from ..logger import LOG
from .gateways import ASGI, WSGI, asgi
from .gateways import wsgi as _wsgi
from .guard import HOW_TO_GET_TOKEN, Allow, ReadOnly, local
from .messages import Request
from .site import Site, Source

__all__ = ["Request", "app", "local", "wsgi"]


def app(
    node: Source = None,
    *,
    allow: Allow | None = None,
    read_only: ReadOnly = False,
    token: str | None = None,
    metrics_token: str | None = None,
) -> ASGI:
    """Return the dashboard as an ASGI application.

    Args:
        node: the node or client to query, or a function that returns it. Default: the node in this process.
        allow: receives the `Request` and returns whether it may view the dashboard. A string also names the user in
            the log. It may be a coroutine function. Default: requests need the token.
        read_only: forbid changes, for everyone or as decided by a function like `allow`.
        token: the dashboard token. Default: `ZHERO_DASHBOARD_TOKEN`, else derived from the cluster's secret.
        metrics_token: the bearer token for `/metrics`. Default: `ZHERO_METRICS_TOKEN`, else `/metrics` is open.

    Raises:
        ConfigError: a token is malformed, or both `allow` and `token` are given.
    """
    return asgi(_mount(Site(node, allow, read_only=read_only, token=token, metrics_token=metrics_token)))


def wsgi(
    node: Source = None,
    *,
    allow: Allow | None = None,
    read_only: ReadOnly = False,
    token: str | None = None,
    metrics_token: str | None = None,
) -> WSGI:
    """Return the dashboard as a WSGI application. The arguments are those of `app`."""
    return _wsgi(_mount(Site(node, allow, read_only=read_only, token=token, metrics_token=metrics_token)))


def _mount(site: Site) -> Site:
    if site.derives_token:
        LOG.warning("! the dashboard needs a token: %s, or pass allow= or token=", HOW_TO_GET_TOKEN)
    return site
