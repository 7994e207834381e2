"""Wrappers for `wsgi.py` and `asgi.py` that start and stop the node together with a web server's worker."""

import asyncio
import traceback
from collections.abc import Awaitable, Callable
from typing import Any

from zhero._api.hosting.worker_boot import defer_to_workers
from zhero._runtime.settings.process_kind import is_test
from zhero._system.concurrency.server_exit import drain_when_hypercorn_terminates
from zhero._system.diagnostics.logger import LOG

from .backend import configured_processes
from .process import import_urlconf, is_client

Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]
ASGIApplication = Callable[[Any, Receive, Send], Awaitable[None]]


def wsgi[T](application: T) -> T:
    """Start the node when the worker boots: `application = zhero.django.wsgi(get_wsgi_application())`.

    If the server loads the application before it forks, each worker starts its node after the fork. The node shuts down
    gracefully when the worker exits.

    Args:
        application: The WSGI application.

    Returns:
        The application, unchanged.
    """
    drain_when_hypercorn_terminates()
    if not defer_to_workers(_start):
        _start()
    return application


def asgi(application: ASGIApplication) -> ASGIApplication:
    """Wrap an ASGI application so that a node starts and stops together with the server.

    Usage: `application = zhero.django.asgi(get_asgi_application())`.

    If the application handles ASGI lifespan events itself, the node starts after the application's startup handler. The
    node shuts down gracefully before the application's shutdown handler runs.

    Args:
        application: The ASGI application.

    Returns:
        An application that handles lifespan events and passes all requests to `application`.
    """
    drain_when_hypercorn_terminates()
    needs_start = True

    async def with_node(scope: Any, receive: Receive, send: Send) -> None:
        nonlocal needs_start
        if scope["type"] == "lifespan":
            needs_start = False
            await _Lifespan(receive, send).run(application, scope)
            return
        if needs_start:  # The server has no lifespan. Concurrent first requests all wait for the start.
            await asyncio.to_thread(_start_at_request)
            needs_start = False
        await application(scope, receive, send)

    return with_node


def _start() -> None:
    # Tests and management commands may import wsgi.py, and that import must not start a node.
    if is_test() or is_client():
        return
    import_urlconf()
    for process in configured_processes():
        process.node(renew=True).start()


def _start_at_request() -> None:
    try:
        _start()
    except Exception as error:  # The site must work without a node. A later enqueue tries again.
        LOG.error("! node failed to start error=%s", error)


class _Lifespan:
    """A relay for ASGI lifespan events that starts the node at server startup and stops it at server shutdown."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self._from_server = receive
        self._to_server = send
        self._has_received = False

    async def run(self, application: ASGIApplication, scope: Any) -> None:
        try:
            await application(scope, self._receive, self._send)
        except Exception:
            if self._has_received:
                raise
        if not self._has_received:  # the application has no lifespan; Django raises ValueError
            await self._receive()
            await self._send({"type": "lifespan.startup.complete"})
            await self._receive()
            await self._send({"type": "lifespan.shutdown.complete"})

    async def _receive(self) -> Any:
        self._has_received = True
        message = await self._from_server()
        if message["type"] == "lifespan.shutdown":
            await asyncio.gather(*[process.stop() for process in configured_processes()])
        return message

    async def _send(self, message: Any) -> None:
        if message["type"] == "lifespan.startup.complete":
            try:
                await asyncio.to_thread(_start)  # imported modules may use the ORM, which Django forbids on a loop
            except Exception:
                # Servers take a bare exception to mean "no lifespan", and would go on without a node.
                await self._to_server({"type": "lifespan.startup.failed", "message": traceback.format_exc()})
                raise
        await self._to_server(message)
