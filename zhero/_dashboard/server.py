"""The HTTP server of `zhero run --web` and `zhero ui`.

Each connection has its own thread, which reads and parses the requests. A slow client therefore cannot block the node's
event loop. The event loop only accepts connections and handles requests that have been read completely.

The server limits the number of connections, the size of a request, and the time that a client may take to send it.
"""

import asyncio
import concurrent.futures
import contextlib
import io
import socket
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from types import TracebackType
from typing import Any, Self
from urllib.parse import parse_qsl, unquote, urlsplit

from zhero._system.errors import BindFailed

from .guard import is_loopback
from .messages import BODY_MAX_BYTES, Request, Response, text_response
from .site import Dashboard

HEAD_MAX_BYTES = 32 * 1024
"""The maximum size of the request headers. A larger request is refused with status 431."""
CONNECTIONS_MAX_COUNT = 100
"""The maximum number of open connections. Further connections are closed."""
IDLE_TIMEOUT_S = 75.0
"""The time for which a connection stays open between requests."""
REQUEST_TIMEOUT_S = 15.0
"""The time that a client may take to send a request, or to receive a response."""
LINGER_S = 1.0
"""How long the server keeps reading a request that it has refused, before it closes the connection.

If the server closed a connection that has unread input, the client could lose the error response.
"""
ACCEPT_RETRY_S = 0.1
DISCONNECT_CHECK_S = 1.0
"""How often a waiting thread checks whether the server has disconnected it. On Windows, `shutdown` may not wake it."""


class _HeadTooLarge(Exception):
    """An error for a request whose request line and headers together are larger than `HEAD_MAX_BYTES`."""


class _DeadlineReader(io.RawIOBase):
    """A socket reader whose reads share one deadline, so that a slow client cannot keep a request open forever."""

    def __init__(self, connection: socket.socket, is_connected: Callable[[], bool]) -> None:
        self._connection = connection
        self._is_connected = is_connected
        self._deadline = 0.0

    def set_timeout(self, seconds: float) -> None:
        self._deadline = time.monotonic() + seconds

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        while (remaining_s := self._deadline - time.monotonic()) > 0:
            if not self._is_connected():
                raise ConnectionAbortedError
            self._connection.settimeout(min(remaining_s, DISCONNECT_CHECK_S))
            with contextlib.suppress(TimeoutError):
                return self._connection.recv_into(buffer)
        raise TimeoutError


class _HeadLimitedReader(io.BufferedReader):
    """A buffered reader that limits the total size of the request line and the headers of an HTTP request."""

    head_bytes = 0

    def readline(self, size: int | None = -1, /) -> bytes:
        line = super().readline(HEAD_MAX_BYTES - self.head_bytes + 1)
        self.head_bytes += len(line)
        if self.head_bytes > HEAD_MAX_BYTES:
            raise _HeadTooLarge
        return line


class _HTTPHandler(BaseHTTPRequestHandler):
    """The handler for the requests of one connection."""

    protocol_version = "HTTP/1.1"
    default_request_version = "HTTP/1.0"  # HTTP/0.9 responses would have no status line
    disable_nagle_algorithm = True

    def __init__(
        self,
        connection: socket.socket,
        peer: Any,
        respond: Callable[[Request], Response],
        is_connected: Callable[[], bool],
    ) -> None:
        self._respond = respond
        self._input = _DeadlineReader(connection, is_connected)
        self._reader = _HeadLimitedReader(self._input)
        self.requestline, self.command, self.request_version = "", "", self.default_request_version
        no_server: Any = None
        super().__init__(connection, peer, no_server)

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self.rfile = self._reader

    def handle_one_request(self) -> None:
        self._input.set_timeout(IDLE_TIMEOUT_S)
        self._reader.peek(1)
        self._input.set_timeout(REQUEST_TIMEOUT_S)
        self._reader.head_bytes = 0
        try:
            super().handle_one_request()
        except _HeadTooLarge:
            self.send_error(431, "the headers are too long")

    def do_GET(self) -> None:
        length = self.headers.get("content-length", "0").strip()
        repeated = any(len(self.headers.get_all(name, [])) > 1 for name in ("host", "content-length", "origin"))
        # The parser stores everything after a malformed header line as the payload.
        if repeated or self.headers.get_payload():
            self.send_error(400, "the request has a malformed or repeated header")
        elif "transfer-encoding" in self.headers or not length.isdecimal() or len(length) > 10:
            self.send_error(411, "send a valid Content-Length")
        elif int(length) > BODY_MAX_BYTES:
            self.send_error(413, "the request is too large")
        else:
            self._serve(int(length))

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = do_GET

    def _serve(self, length: int) -> None:
        try:
            target = urlsplit(self.path)
        except ValueError:
            self.send_error(400, "malformed request target")
            return
        body = self._reader.read(length)
        if len(body) < length:
            raise ConnectionAbortedError
        request = Request(
            self.command,
            unquote(target.path) or "/",
            dict(parse_qsl(target.query, keep_blank_values=True)),
            {name.lower(): value.strip() for name, value in self.headers.items()},
            body,
            self.client_address[0],
            self.request_version.removeprefix("HTTP/"),
        )
        self._send(self._respond(request))

    def _send(self, response: Response) -> None:
        self.connection.settimeout(REQUEST_TIMEOUT_S)
        self.send_response(response.status)
        for name, value in response.all_headers():
            self.send_header(name, value)
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        self.close_connection = True
        self._send(text_response(code, message or "bad request"))
        self.connection.shutdown(socket.SHUT_WR)
        self._input.set_timeout(LINGER_S)
        while self._reader.read1():
            pass

    def version_string(self) -> str:
        return "zhero"

    def log_message(self, format: str, *args: Any) -> None:
        """Do nothing, so that the server writes no access log."""


class DashboardServer:
    """An HTTP server for the dashboard. It listens on one address inside an `async with` block."""

    def __init__(self, site: Dashboard, host: str, port: int) -> None:
        self._site = site
        self._host, self._port = host, port
        self._listeners: list[socket.socket] = []
        self._is_loopback = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX_COUNT)
        # Maps each connection to whether its request is being handled. The connection that has waited longest for its
        # client comes first. Only the event loop uses this dict.
        self._connections: dict[socket.socket, bool] = {}

    async def __aenter__(self) -> Self:
        """Start listening.

        Raises:
            BindFailed: The port is in use, or the address does not belong to this machine.
        """
        self._loop = asyncio.get_running_loop()
        try:
            addresses = await self._loop.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
            for family, _, _, _, address in dict.fromkeys(addresses):
                listener = socket.create_server((address[0], self._port, *address[2:]), family=family)
                self._listeners.append(listener)
                listener.setblocking(False)
                self._port = listener.getsockname()[1]
        except (OSError, OverflowError) as error:
            if not self._listeners:  # "localhost" may also resolve to ::1 on a host without IPv6
                # `os.strerror` does not know the errors of Windows sockets. `create_server` appends the address.
                text = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
                reason = text.partition(" (while attempting")[0]
                raise BindFailed(f"the dashboard cannot listen on {self._host}:{self._port}: {reason}") from None
        self._is_loopback = all(is_loopback(listener.getsockname()[0]) for listener in self._listeners)
        self._tasks.update(asyncio.create_task(self._accept(listener)) for listener in self._listeners)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for task in self._tasks:
            task.cancel()
        for connection in list(self._connections):
            self._disconnect(connection)
        await asyncio.wait(self._tasks)
        for listener in self._listeners:
            listener.close()
        for _ in range(CONNECTIONS_MAX_COUNT):  # wait for the threads
            await self._slots.acquire()

    @property
    def url(self) -> str:
        """The URL at which a browser can open the dashboard."""
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self._host, self._host)
        return f"http://{f'[{host}]' if ':' in host else host}:{self._port}/"

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                connection, peer = await self._loop.sock_accept(listener)
            except OSError:  # out of file descriptors, or the client has gone
                await asyncio.sleep(ACCEPT_RETRY_S)
                continue
            if self._slots.locked():  # Idle and slow clients must not keep health probes from connecting.
                stalest = next((candidate for candidate, is_busy in self._connections.items() if not is_busy), None)
                if stalest is not None:
                    self._disconnect(stalest)
            try:
                await self._slots.acquire()
            except asyncio.CancelledError:
                connection.close()
                raise
            self._connections[connection] = False
            try:
                threading.Thread(target=self._serve, args=(connection, peer), name="zhero-web", daemon=True).start()
            except RuntimeError:  # out of threads
                self._release(connection)
            await asyncio.sleep(0)  # neither await above yields while connections keep arriving

    def _serve(self, connection: socket.socket, peer: Any) -> None:
        """Serve one connection. This method runs in the connection's own thread."""

        def respond(request: Request) -> Response:
            return asyncio.run_coroutine_threadsafe(self._respond(connection, request), self._loop).result()

        try:
            with contextlib.suppress(OSError, concurrent.futures.CancelledError):  # the client or the server has gone
                _HTTPHandler(connection, peer, respond, lambda: connection in self._connections)
        finally:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._release, connection)

    async def _respond(self, connection: socket.socket, request: Request) -> Response:
        if connection not in self._connections:
            raise ConnectionAbortedError
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._connections[connection] = True
        try:
            return await self._site.handle(request, is_loopback_server=self._is_loopback)
        finally:
            self._tasks.discard(task)
            if self._connections.pop(connection, False):
                self._connections[connection] = False

    def _disconnect(self, connection: socket.socket) -> None:
        """Shut a connection's socket down, which interrupts the thread that serves the connection."""
        del self._connections[connection]
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)

    def _release(self, connection: socket.socket) -> None:
        self._connections.pop(connection, None)
        connection.close()
        self._slots.release()
