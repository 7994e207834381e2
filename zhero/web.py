"""The dashboard, metrics and health probes, as an ASGI or WSGI application to mount in your web application.

    app.mount("/jobs", zhero.web.app(allow=lambda request: request.scope["session"].get("admin")))

`zhero run --web PORT` and `zhero ui` serve the same application and need no extra packages.
"""

from zhero._dashboard.gateways import ASGI, WSGI, asgi
from zhero._dashboard.gateways import wsgi as _wsgi
from zhero._dashboard.guard import HOW_TO_GET_TOKEN, Allow, ReadOnly, local
from zhero._dashboard.messages import Request
from zhero._dashboard.site import Dashboard, Source
from zhero._system.diagnostics.logger import LOG
from zhero._system.public_classes import publish

__all__ = ["Request", "app", "local", "wsgi"]
publish(__name__, Request)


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
        node: The node or client to query, or a function that returns it. The default is the node in this process.
        allow: A function or coroutine function that receives the `Request` and returns whether to grant access. It can
            return a user name instead of True, and the log then shows that name for the user's actions. Without
            `allow`, each request needs the dashboard token.
        read_only: Whether to forbid changes. Pass a function that receives the `Request` to decide for each request.
        token: The dashboard token. The default is `ZHERO_DASHBOARD_TOKEN`, or else a token derived from the cluster's
            secret.
        metrics_token: The bearer token for `/metrics`. The default is `ZHERO_METRICS_TOKEN`. If that variable is not
            set either, `/metrics` refuses every request.

    Raises:
        ConfigError: A token is malformed, or both `allow` and `token` are given.
    """
    return asgi(_mount(Dashboard(node, allow, read_only=read_only, token=token, metrics_token=metrics_token)))


def wsgi(
    node: Source = None,
    *,
    allow: Allow | None = None,
    read_only: ReadOnly = False,
    token: str | None = None,
    metrics_token: str | None = None,
) -> WSGI:
    """Return the dashboard as a WSGI application. See `app` for the arguments and errors."""
    return _wsgi(_mount(Dashboard(node, allow, read_only=read_only, token=token, metrics_token=metrics_token)))


def _mount(site: Dashboard) -> Dashboard:
    if site.derives_token:
        LOG.warning("! the dashboard needs a token: %s, or pass allow= or token=", HOW_TO_GET_TOKEN)
    return site
