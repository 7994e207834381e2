"""The HTTP server of `zhero run --web` and `zhero ui`: waitress, in threads that do not need the node's event loop."""

import asyncio
import logging
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from typing import Any, Self

from waitress import wasyncore
from waitress.channel import HTTPChannel
from waitress.server import BaseWSGIServer, create_server

from zhero._system.concurrency.blocking import in_thread
from zhero._system.errors import BindFailed

from .gateways import WSGI, send_wsgi, wsgi
from .guard import is_loopback
from .messages import BODY_MAX_BYTES, text_response
from .site import Dashboard

HEAD_MAX_BYTES = 32 * 1024
"""The maximum size of the request headers. A larger request is refused with status 431."""
CONNECTIONS_MAX_COUNT = 100
"""The number of connections to one address above which the oldest idle or slow connection is closed."""
REQUESTS_MAX_COUNT = 24
"""The maximum number of requests in progress, not counting health probes. Further ones are refused with status 503."""
PROBE_THREADS_COUNT = 8
"""The number of threads that remain for health probes, however slow the other requests are."""
STOP_TIMEOUT_S = 1
"""How long a stopping server waits for the requests in progress."""

_OPTIONS: dict[str, Any] = {
    "ident": "zhero",
    "threads": REQUESTS_MAX_COUNT + PROBE_THREADS_COUNT,
    "connection_limit": 3 * CONNECTIONS_MAX_COUNT,  # At this limit, waitress would not even accept a probe.
    "max_request_header_size": HEAD_MAX_BYTES,
    "max_request_body_size": BODY_MAX_BYTES + 1,
    # waitress buffers the responses to all requests of one read, even if the client receives none.
    "recv_bytes": 1024,
    # Requests and responses contain the data of jobs, so they must not go to temporary files.
    "inbuf_overflow": sys.maxsize,
    "outbuf_overflow": sys.maxsize,
    "clear_untrusted_proxy_headers": False,  # `local` recognizes a proxy by them.
    "asyncore_use_poll": True,  # A node can have descriptors whose numbers are too high for `select`.
    "log_socket_errors": False,
}
_BUSY = text_response(503, "the dashboard is busy: try again")

# waitress logs every queued request and lost client. Its own logger stays unchanged, for the application's servers.
_LOG = logging.getLogger("zhero.waitress")
_LOG.setLevel(logging.ERROR)


class DashboardServer:
    """An HTTP server for the dashboard. It listens on one address inside an `async with` block."""

    def __init__(self, site: Dashboard, host: str, port: int) -> None:
        self._site = site
        self._host, self._port = host, port
        self._sockets: dict[int, Any] = {}  # waitress runs until this map is empty

    async def __aenter__(self) -> Self:
        """Start listening.

        Raises:
            BindFailed: The port is in use, or the address does not belong to this machine.
        """
        listeners = await self._listen()
        is_local = all(is_loopback(listener.getsockname()[0]) for listener in listeners)
        app = _reserve_threads_for_probes(wsgi(self._site, is_loopback_server=is_local))
        create_server(app, self._sockets, sockets=listeners, **_OPTIONS)
        servers: list[Any] = [server for server in self._sockets.values() if isinstance(server, BaseWSGIServer)]
        for server in servers:
            server.channel_class = _Connection
            server.logger = server.task_dispatcher.logger = server.task_dispatcher.queue_logger = _LOG
        self._server = servers[0]  # The servers of all listeners share their map and their threads.
        self._thread = threading.Thread(target=self._server.run, name="zhero-web", daemon=True)
        self._thread.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await in_thread("zhero-web-stop", self._stop)

    @property
    def url(self) -> str:
        """The URL at which a browser can open the dashboard."""
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self._host, self._host)
        return f"http://{f'[{host}]' if ':' in host else host}:{self._port}/"

    async def _listen(self) -> list[socket.socket]:
        """Bind all addresses of the host to one port. waitress would choose another free port for each."""
        listeners: list[socket.socket] = []
        try:
            addresses = await asyncio.get_running_loop().getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
            for family, _, _, _, address in dict.fromkeys(addresses):
                listeners.append(socket.create_server((address[0], self._port, *address[2:]), family=family))
                self._port = listeners[-1].getsockname()[1]
        except (OSError, OverflowError) as error:
            if not listeners:  # "localhost" may also resolve to ::1 on a host without IPv6
                # `os.strerror` does not know the errors of Windows sockets. `create_server` appends the address.
                text = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
                reason = text.partition(" (while attempting")[0]
                raise BindFailed(f"the dashboard cannot listen on {self._host}:{self._port}: {reason}") from None
        return listeners

    def _stop(self) -> None:
        # Only the server's own thread may close its sockets.
        self._server.trigger.pull_trigger(self._close_sockets)
        self._thread.join()
        self._server.task_dispatcher.shutdown(timeout=STOP_TIMEOUT_S)

    def _close_sockets(self) -> None:
        for connection in [each for each in self._sockets.values() if isinstance(each, _Connection)]:
            connection.handle_close()  # Unlike `close`, this also wakes a thread that waits to send.
        wasyncore.close_all(self._sockets)


class _Connection(HTTPChannel):
    """A connection that makes room for itself, so that idle and slow clients cannot lock out health probes."""

    logger = _LOG

    def __init__(self, server: Any, *arguments: Any, **options: Any) -> None:
        others = list(server.active_channels.values())
        if len(others) >= CONNECTIONS_MAX_COUNT:
            oldest = next((other for other in others if not other.requests), None)
            if oldest is not None:
                oldest.handle_close()
        super().__init__(server, *arguments, **options)


def _reserve_threads_for_probes(app: WSGI) -> WSGI:
    slots = threading.Semaphore(REQUESTS_MAX_COUNT)

    def limited(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if environ["REQUEST_METHOD"] in ("GET", "HEAD") and environ["PATH_INFO"] in ("/live", "/ready"):
            return app(environ, start_response)
        if not slots.acquire(blocking=False):
            return send_wsgi(_BUSY, environ, start_response)
        try:
            return app(environ, start_response)
        finally:
            slots.release()

    return limited
