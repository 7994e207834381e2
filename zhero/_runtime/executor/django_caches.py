"""Reuse the clients of Django's caches for later jobs.

Django stores these clients in context variables. A request thread keeps its context and therefore its clients, but each
job has a new context, so each job would open its own connection to Redis.
"""

import sys
import threading
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from zhero._system.diagnostics.logger import LOG

IDLE_MAX_COUNT = 64
"""The maximum number of unused sets of clients that an event loop keeps. Any other thread needs only one set."""


class _Idle(threading.local):
    def __init__(self) -> None:
        self.settings: object = None
        self.clients: deque[dict[str, Any]] = deque()


_idle = _Idle()
_IN_USE: ContextVar[CacheClients] = ContextVar("zhero_cache_clients")


class CacheClients:
    """One client for each cache, which only the current context uses until `give_back`.

    A thread or an asyncio task can outlive the job that has started it, and a client need not be thread-safe. So unless
    the job is known to have ended entirely, the clients are given back only with the last copy of its context.
    """

    __slots__ = ("_clients", "_home")

    def __init__(self) -> None:
        self._clients: dict[str, Any] = {}
        if (caches := getattr(sys.modules.get("django.core.cache"), "caches", None)) is None:
            return
        if _idle.settings is not caches.settings:  # A test can override them.
            _idle.settings, _idle.clients = caches.settings, deque(maxlen=IDLE_MAX_COUNT)
        self._home = _idle.clients
        self._clients = self._home.pop() if self._home else _create_clients(caches)
        for alias, client in self._clients.items():
            caches[alias] = client
        _IN_USE.set(self)

    def end_job(self) -> None:
        """Call `close` on each client, as Django does after a request. Most clients stay connected."""
        for client in self._clients.values():
            try:
                client.close()
            except Exception as error:  # A job that has done its work must not run again because of this.
                LOG.warning("! cannot close a cache connection error=%r", error)

    def give_back(self) -> None:
        clients, self._clients = self._clients, {}
        if clients:
            self._home.append(clients)

    __del__ = give_back


def _create_clients(caches: Any) -> dict[str, Any]:
    clients: dict[str, Any] = {}
    for alias in caches:
        with suppress(Exception):  # Django raises the error again if the job uses this cache.
            clients[alias] = caches.create_connection(alias)
    return clients
