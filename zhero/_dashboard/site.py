"""The dashboard's HTTP router, which serves the health probes, the metrics, the web page and the JSON API.

The dashboard does no background work. Each request causes at most a few queries to the cluster.
"""

import asyncio
import secrets
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

from zhero._api.hub import Hub
from zhero._api.node.node import Node
from zhero._api.tasks.running_nodes import running_nodes
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.requests import Enqueue, Refusal
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.views.models import ClusterView
from zhero._model.views.problems import find_problems
from zhero._runtime.channel import channel_of
from zhero._runtime.driver.node_channel import NodeChannel
from zhero._runtime.settings.process_kind import fixture_hint
from zhero._system.concurrency.blocking import in_thread
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import ConfigError, JobNotFound, NodeError, NotBound, NotReached, TaskError, ZheroError

from . import actions, screens
from .guard import (
    Allow,
    Guard,
    ReadOnly,
    Visitor,
    bearer_token,
    cluster_tokens,
    configured_token,
    csrf_error,
    local,
    matches,
    password_check,
)
from .messages import Request, Response, json_response, text_response
from .metrics import CONTENT_TYPE, render_metrics

STATIC = Path(__file__).parent / "static"
CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""The Content-Security-Policy header of the dashboard, which allows only scripts and resources from the dashboard.

This policy prevents the browser from running a script that is hidden in a job's arguments or error text.
"""
LOGIN_FILES = ("/login.js", "/style.css", "/logo.svg")
"""The files that the login page loads. They are served without a token."""

Source = Hub | Callable[[], Hub] | None


class Dashboard:
    """The dashboard's HTTP application, which does not depend on a particular web server.

    `zhero.web.app` documents all arguments except `password`.

    Args:
        password: A password for HTTP basic authentication. If given, it replaces `allow` and the token check.
    """

    def __init__(
        self,
        source: Source,
        allow: Allow | None = None,
        *,
        read_only: ReadOnly = False,
        password: str | None = None,
        token: str | None = None,
        metrics_token: str | None = None,
    ) -> None:
        if password is not None:
            allow = password_check(password)
        if allow is not None and token is not None:
            raise ConfigError("pass either allow= or token=: with allow=, the dashboard does not check a token")
        self._source = source
        self._token = configured_token(token, "token", "ZHERO_DASHBOARD_TOKEN")
        self._metrics_token = configured_token(metrics_token, "metrics_token", "ZHERO_METRICS_TOKEN")
        self._link_tokens: list[str] = []
        self._guard = Guard(allow, self.tokens, read_only, uses_basic_auth=password is not None)
        self.derives_token = allow is None and self._token is None

    def link(self, url: str) -> str:
        """Return the dashboard's `url` with a login token appended, or unchanged if the dashboard uses no tokens.

        The token is temporary: it is valid only until this process exits.
        """
        if not self._guard.uses_token:
            return url
        # Printed links often end up in logs, so the link must not contain the permanent token.
        self._link_tokens = self._link_tokens or [secrets.token_hex(24)]
        return f"{url}#token={self._link_tokens[0]}"

    def tokens(self) -> list[str]:
        """Return all valid dashboard tokens. The first item is the main token, which stays valid across restarts."""
        return [*(cluster_tokens(self._hub()) if self._token is None else [self._token]), *self._link_tokens]

    async def handle(self, request: Request, *, is_loopback_server: bool = False) -> Response:
        """Handle a request. Exceptions become error responses.

        Args:
            is_loopback_server: Whether zhero's own server has received the request, and listens only on loopback.
        """
        try:
            return await self._route(request, is_loopback_server)
        except ZheroError as error:
            return json_response({"error": str(error)}, _status_of(error))
        except Exception:
            LOG.exception("! dashboard request failed method=%s path=%r", request.method, request.path)
            return json_response({"error": "internal error in the dashboard; see the server's log"}, 500)

    def handle_sync(self, request: Request, *, is_loopback_server: bool = False) -> Response:
        # `asyncio.run` would unset any event loop that this thread has.
        with closing(asyncio.new_event_loop()) as loop:
            return loop.run_until_complete(self.handle(request, is_loopback_server=is_loopback_server))

    async def _route(self, request: Request, is_loopback_server: bool) -> Response:
        is_read = request.method in ("GET", "HEAD")
        if is_read and request.path == "/live":
            return self._live()
        if is_read and request.path == "/ready":
            return await self._ready()
        if is_read and request.path == "/metrics":
            return await self._metrics(request, is_loopback_server)
        if is_read and request.path in LOGIN_FILES:
            return _file(request.path)
        if self._guard.uses_token and request.method == "POST" and request.path == "/login":
            return self._guard.log_in(request)
        if self._guard.uses_token and request.method == "POST" and request.path == "/logout":
            return text_response(403, reason) if (reason := csrf_error(request)) else self._guard.log_out(request)
        visitor = await self._guard.authorize(request)
        if isinstance(visitor, Response):
            shows_login = self._guard.uses_token and is_read and request.path == "/"
            return replace(_file("/login.html"), status=403) if shows_login else visitor
        if request.path.startswith("/api/"):
            return await self._api(request, visitor, request.path.removeprefix("/api/"))
        if not is_read:
            return text_response(405, "method not allowed: use GET", Allow="GET, HEAD")
        return _file(request.path)

    async def _api(self, request: Request, visitor: Visitor, name: str) -> Response:
        if request.method in ("GET", "HEAD") and name in screens.SCREENS:
            data = await screens.SCREENS[name](self._hub(), request.query)
            # The page compares timestamps with the server's time, because the browser's clock may be wrong.
            now = datetime.now(UTC).isoformat()
            access = {"name": visitor.name, "may_act": visitor.may_act}
            return json_response({"now": now, **data, "visitor": access, "may_log_out": self._guard.uses_token})
        if request.method == "POST" and name in actions.ACTIONS:
            csrf_reason = csrf_error(request)
            if csrf_reason:
                return json_response({"error": f"refused: {csrf_reason}"}, 403)
            if not visitor.may_act:
                return json_response({"error": "your access is read-only"}, 403)
            return json_response(await actions.run_action(self._hub(), name, request.body, visitor.name))
        return json_response({"error": "unknown API endpoint"}, 404)

    # --- probes ---------------------------------------------------------------------------------------------------

    def _live(self) -> Response:
        """Reply to the liveness probe: fail only if the local node is stuck, or has stopped because of an error."""
        # Contact no other node. Otherwise one slow node could make the probes of all other nodes fail, and the
        # orchestrator would restart them.
        try:
            hub = self._hub()
        except ZheroError:  # The node has not started yet, or was stopped on purpose.
            return text_response(200, "alive")
        reason = why_not_alive(hub) if isinstance(hub, Node) else None
        return text_response(200, "alive") if reason is None else text_response(503, reason)

    async def _ready(self) -> Response:
        """Reply to the readiness probe: succeed if the node has joined the cluster and accepts jobs."""
        try:
            hub = self._hub()
            reason = await why_not_ready(hub) if isinstance(hub, Node) else None
        except NotReached:  # The probe is public, and the message of an error can contain names and addresses.
            reason = "no member of the cluster is reachable"
        except ZheroError:
            reason = "no node is running in this process"
        return text_response(200, "ready") if reason is None else text_response(503, reason)

    async def _metrics(self, request: Request, is_loopback_server: bool) -> Response:
        if self._metrics_token is not None:
            if not matches(bearer_token(request), [self._metrics_token]):
                return text_response(403, "Send the metrics token in the header `Authorization: Bearer TOKEN`.")
        elif not (is_loopback_server and local(request)):
            return text_response(403, "The metrics need a token: set ZHERO_METRICS_TOKEN where the server runs.")
        return Response(200, (await render_metrics(self._hub())).encode(errors="backslashreplace"), CONTENT_TYPE)

    def _hub(self) -> Hub:
        """Return the node or client that the dashboard was given, or else the only node of this process."""
        if isinstance(self._source, Hub):
            return self._source
        if self._source is not None:
            return self._source()
        nodes = [node for node in running_nodes if isinstance(node, Hub)]
        if len(nodes) != 1:
            problem = f"{len(nodes)} nodes run" if nodes else "no node runs"
            raise NotBound(
                f"{problem} in this process: pass a node or client to the dashboard, so that it knows which one to "
                f"query{fixture_hint()}"
            )
        return nodes[0]


def _status_of(error: ZheroError) -> int:
    if isinstance(error, JobNotFound):
        return 404
    if isinstance(error, TaskError):
        return 400
    return 503 if isinstance(error, NotReached | NodeError) else 409


@cache
def _files() -> dict[str, Response]:
    """Return the HTTP response for each of the dashboard's static files, by URL path. The result is cached."""
    # Static files are served only from this dict, so a malicious path in a request cannot reach any other file.
    files = {
        f"/{file.relative_to(STATIC).as_posix()}": Response(
            200,
            file.read_bytes(),
            CONTENT_TYPES[file.suffix],
            {"Content-Security-Policy": CONTENT_SECURITY_POLICY, "Cache-Control": "no-cache"},
        )
        for file in STATIC.rglob("*")
        if file.suffix in CONTENT_TYPES
    }
    return {**files, "/": files["/index.html"]} if "/index.html" in files else files


def _file(path: str) -> Response:
    return _files().get(path) or text_response(404, "page not found")


# --- readiness --------------------------------------------------------------------------------------------------------
# The rules of the probes: a node is ready unless a problem of its own keeps it from accepting jobs.
#
# The probes need no login, so a reason is a fixed text. It contains no name, path or error message.

REFUSING_KINDS = {
    "no_majority": "the node cannot reach a majority of the cluster",
    "full_disk": "the node's disk is full or has failed: free some space, or see its log",
}
"""The kinds of problems with which a node refuses jobs, each with the reason that the probe sends."""
_EXAMINED_CALL = Enqueue(WORKFLOW_TASK, [(NO_JOB, b"")])
"""A call that is only examined, and enqueues nothing. Every node has the workflow task."""


def why_not_alive(node: Node) -> str | None:
    """Return the reason why only a restart of its process helps the node, or None."""
    if node.failure is not None:
        return "the node has stopped because of an error; see its log"
    driver = node._driver  # pyright: ignore[reportPrivateUsage]
    if driver is not None and driver.heartbeats.is_stuck:
        return "the node's event loop is stuck; its log names the job"
    return None


async def why_not_ready(node: Node) -> str | None:
    """Return the reason why the node accepts no jobs, or None if it accepts them.

    Raises:
        NotReached: The node is a client, and a job would have nowhere to go.
    """
    if node.state != "running":
        return f"the node is {node.state}"
    if (reason := why_not_alive(node)) is not None:
        return reason
    if isinstance(channel := channel_of(node), NodeChannel) and channel.is_client:
        # This sends nothing while the client is connected.
        await in_thread("zhero-ready", partial(channel.check_enqueue, _EXAMINED_CALL))
        return None
    # Contact no other node. Otherwise one silent node would delay the probes of all nodes beyond their time limit.
    me = tuple(member for member in await in_thread("zhero-ready", node.members) if member.is_me and member.joined)
    if not me:
        return "the node has not joined the cluster yet"
    full_disks = (node.name,) if _is_disk_full(node) else ()
    own_status = ClusterView(me, queues={}, dead=0, plans=(), missing=(), uptime_ms=0, full_disks=full_disks)
    kinds = [problem.kind for problem in find_problems(own_status)]
    return next((REFUSING_KINDS[kind] for kind in kinds if kind in REFUSING_KINDS), None)


def _is_disk_full(node: Node) -> bool:
    """Return whether the node would now refuse a job because of its disk."""
    channel = channel_of(node)
    if not isinstance(channel, NodeChannel):
        return False
    refused = channel.running().foresee_refusal(_EXAMINED_CALL)
    return refused is not None and refused.reason is Refusal.DISK_FULL
