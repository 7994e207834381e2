"""The connection through which Celery's blocking calls reach the cluster, from any process and any thread."""

import asyncio
import sys
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from importlib import import_module
from typing import Any

from zhero._api.hosting.default import get_hub
from zhero._api.hub import Hub
from zhero._api.node.node import Node
from zhero._system.errors import NotRunning

started_nodes: weakref.WeakSet[Node] = weakref.WeakSet()
"""The nodes of this process that have been started for a Celery application."""


def hub() -> Hub:
    """Return the node that runs Celery's tasks in this process, or else the connection that `get_hub` chooses."""
    running = [node for node in started_nodes if node.state in ("starting", "running", "draining")]
    if len(running) == 1:
        return running[0]
    # The options of zhero's backend for Django can name another cluster than the project's settings do.
    settings: Any = getattr(sys.modules.get("django.conf"), "settings", None)
    backends: dict[str, Any] = getattr(settings, "TASKS", {}) if settings is not None and settings.configured else {}
    for alias, backend in backends.items():
        if backend.get("BACKEND") == "zhero.django.Backend":
            tasks = import_module("django.tasks")
            found: Hub = tasks.task_backends[alias].__zhero_hub__()
            return found
    return get_hub()


def is_on_node_loop(target: Hub) -> bool:
    return isinstance(target, Node) and target.is_on_loop


def wait_in_slot[T](target: Hub, call: Coroutine[Any, Any, T], *, needs_loop: bool = False) -> T:
    """Block until a short call of `target` has finished, and keep the worker slot of the calling job.

    A `_sync` method would give up the slot, and the job would then have to wait until another job has finished.
    """
    return target._channel.run_sync(call, needs_loop=needs_loop)  # pyright: ignore[reportPrivateUsage]


def call_blocking[T](function: Callable[[Hub], T], target: Hub) -> T:
    """Call a function that uses the `_sync` methods of `target`. Like Celery's calls, this may block an event loop.

    Raises:
        NotRunning: The node runs on the caller's event loop, so it could never reply.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        if is_on_node_loop(target):
            raise NotRunning("this call of Celery would block the node's event loop: use `asyncio.to_thread`")
        with ThreadPoolExecutor(1, "zhero-celery") as pool:
            return pool.submit(copy_context().run, function, target).result()
    return function(target)
