"""The nodes of this process, and the choice of the node or producer through which jobs are enqueued."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from typing import Any, cast

from ..errors import NotBound, ParamsInvalid
from ..runtime.execution.context import RUNNING
from ..settings.process_kind import PREFIX
from .template import HubBase, JobTemplate

THREAD_HINT = "use `await task.enqueue(...)` here, or `asyncio.to_thread` in a process without a node"
"""Advice for a caller of `enqueue_sync` in async code."""
_ENDED_STATES = ("forked", "closing", "closed")

running_nodes: list[HubBase] = []
"""The nodes that are running in this process. A node adds itself when it starts and removes itself when it stops."""

_created_nodes: weakref.WeakKeyDictionary[HubBase, dict[str, str]] = weakref.WeakKeyDictionary()
"""Each node of this process, with the environment variables from which it read its settings."""
_fallback: Callable[[str, Any], HubBase]
_import_engine: Callable[[], None]


def add_created_node(node: HubBase) -> None:
    """Record a new node. Its settings apply to `enqueue_sync` even while it is not running."""
    _import_engine()  # A running node must need no further import, even if this one was imported from its own module.
    _created_nodes[node] = setting_variables()


def created_nodes(variables: dict[str, str]) -> list[HubBase]:
    """Return the nodes, in any state and oldest first, that were created with these environment variables."""
    nodes = [reference() for reference in _created_nodes.keyrefs()]
    return [node for node in nodes if node is not None and _created_nodes[node] == variables]


def setting_variables() -> dict[str, str]:
    """Return the environment variables that hold settings."""
    return {name: os.environ.get(name, "") for name in os.environ if name.startswith(PREFIX)}


def set_engine_importer(import_engine: Callable[[], None]) -> None:
    """Set the function that imports the rest of the package, which includes the module that calls `set_fallback`."""
    global _import_engine
    _import_engine = import_engine


def set_fallback(producer_for: Callable[[str, Any], HubBase]) -> None:
    """Set the function that `any_hub` calls in a process without a node. Producers belong to a higher layer."""
    global _fallback
    _fallback = producer_for


def find_default_node() -> HubBase | None:
    """Return the node that runs the current job, or else the only node that is running in this process, or None."""
    running = RUNNING.get(None)
    if running is not None and running.node is not None:
        return cast("HubBase", running.node)
    return running_nodes[0] if len(running_nodes) == 1 else None


def default_node(subject: str, hint: str) -> HubBase:
    """Return the default node, or raise `NotBound` about `subject`. `hint` is code that chooses a node explicitly."""
    if (node := find_default_node()) is not None:
        return node
    if running_nodes:
        raise _several_nodes_error(subject, len(running_nodes), hint)
    raise NotBound(
        f"{subject}: no node is running in this process; start one (`async with zhero.Node(tasks=...)`), call "
        f"`task.enqueue_sync`, which needs none, or use a client: {hint}"
    )


def require_hub(node: object) -> HubBase | None:
    """Return the argument of `Task.on` or `Flow.on`, or raise `ParamsInvalid`. None chooses the default node."""
    if node is None or isinstance(node, HubBase):
        return node
    raise ParamsInvalid(
        f"on({node!r}): pass the Node or Client object that sends the jobs; to choose where they run, use the job "
        "option `queue`"
    )


def node_for(template: JobTemplate) -> HubBase:
    """Return the node or client that `Task.on` has chosen, or else the default node."""
    return template.hub or default_node(f"task {template.task}", "task.on(node).enqueue(...)")


def any_hub(name: str, task: object) -> HubBase:
    """Return the node that `default_node` chooses or, if that node cannot be used in this process, a producer.

    Args:
        task: The task itself, or None if the caller has only its name.

    Raises:
        NotBound: This process has several nodes.
    """
    running = RUNNING.get(None)
    if running is not None and _is_usable(running.node):
        return cast("HubBase", running.node)
    nodes = [node for node in (*running_nodes,) if _is_usable(node)]
    if len(nodes) > 1:
        raise _several_nodes_error(f"task {name}", len(nodes), "task.on(node).enqueue_sync(...)")
    if nodes:
        return nodes[0]
    _import_engine()
    return _fallback(name, task)


def _is_usable(node: object) -> bool:
    return node is not None and getattr(node, "state", "") not in _ENDED_STATES


def _several_nodes_error(subject: str, count: int, hint: str) -> NotBound:
    return NotBound(f"{subject}: {count} nodes are running in this process; choose one: {hint}")
