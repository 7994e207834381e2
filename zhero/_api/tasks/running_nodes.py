"""The nodes of this process, and the choice of the node or producer through which jobs are enqueued."""

# pyright: reportPrivateUsage=false
# The members of `HubBase` are private only to keep them out of the public API of nodes and clients.

import os
import weakref
from collections.abc import Callable
from typing import Any, Protocol, cast

from zhero._deferred import import_engine
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.settings.process_kind import PREFIX, fixture_hint
from zhero._system.errors import NotBound, ParamsInvalid, TaskNotFound

from .django_backend import django_project
from .template import HubBase, JobTemplate, definition_of

THREAD_HINT = "use `await task.enqueue(...)` here, or `asyncio.to_thread` in a process without a node"
"""Advice for a caller of `enqueue_sync` in async code."""
_ENDED_STATES = ("forked", "closing", "closed")


class TestHub(Protocol):
    """The part of a `TestNode` that an enqueue and a change of a limit use."""

    def _find_in_application(self, template: JobTemplate) -> None: ...
    def _find_limit_in_application(self, template: JobTemplate) -> None: ...


running_nodes: list[HubBase] = []
"""The nodes that are running in this process. A node adds itself when it starts and removes itself when it stops."""

lifespan_hubs: list[HubBase] = []
"""The hubs for the code of a lifespan that runs without a running node.

The startup code gets a node that starts at its first call, and the shutdown code gets a producer.
"""

test_nodes: list[TestHub] = []
"""During a test with a fixture, the node that replaces all others."""

on_node_created: list[Callable[[], None]] = []
"""Functions to call when the program has created a node."""

outbox_tasks: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()
"""The periodic tasks of the open outboxes of this process, which its nodes run without listing them."""

_created_nodes: weakref.WeakKeyDictionary[HubBase, dict[str, str]] = weakref.WeakKeyDictionary()
"""Each node of this process, with the environment variables from which it read its settings."""
_fallback: Callable[[str, Any], HubBase]


def add_created_node(node: HubBase) -> None:
    """Record a new node. Its settings apply to `enqueue_sync` even while it is not running."""
    import_engine()  # A running node must need no further import, even if this one was imported from its own module.
    _created_nodes[node] = setting_variables()
    for function in on_node_created:
        function()


def application_nodes() -> list[HubBase]:
    """Return the nodes that the application itself has created and has not stopped, oldest first."""
    return [node for node in unstopped_nodes() if not node._is_backend]


def unstopped_nodes() -> list[HubBase]:
    """Return the nodes that have been created in this process and have not stopped, oldest first."""
    nodes = [reference() for reference in _created_nodes.keyrefs()]
    return [node for node in nodes if node is not None and _is_unstopped(node)]


def _is_unstopped(node: Any) -> bool:
    return bool(node._lifecycle.state.value != "closed")  # Reading `state` would make a test node adopt the node.


def created_nodes(variables: dict[str, str]) -> list[HubBase]:
    """Return the nodes, in any state and oldest first, that were created with these environment variables."""
    nodes = [reference() for reference in _created_nodes.keyrefs()]
    return [node for node in nodes if node is not None and _created_nodes[node] == variables]


def setting_variables() -> dict[str, str]:
    """Return the environment variables that hold settings."""
    return {name: os.environ.get(name, "") for name in os.environ if name.startswith(PREFIX)}


def set_fallback(producer_for: Callable[[str, Any], HubBase]) -> None:
    """Set the function that `any_hub` calls in a process without a node. Producers belong to a higher layer."""
    global _fallback
    _fallback = producer_for


def find_default_node(name: str = "") -> HubBase | None:
    """Return the node that runs the current job, or else the one that `_choose` finds for the task `name`, or None."""
    running = RUNNING.get(None)
    if running is not None and running.node is not None:
        return cast("HubBase", running.node)
    return _choose(running_nodes or lifespan_hubs, name, None)


def _choose(nodes: list[HubBase], name: str, task: object) -> HubBase | None:
    """Return the only running node, or in a Django project the hub that is responsible for a task, or None."""
    if test_nodes:
        return cast("HubBase", test_nodes[-1])
    if len(nodes) == 1 and not getattr(nodes[0], "_is_backend", False):
        return nodes[0]
    own = [node for node in nodes if not getattr(node, "_is_backend", False)]
    if len(own) > 1:
        return None
    # A project may have both the backend and its own node. That node keeps its tasks, with its cluster and middleware.
    project = None if any(node._find_task(name) is not None for node in application_nodes()) else django_project()
    if project is not None and (hub := project.native_hub(name, task)) is not None:
        return hub
    return own[0] if own else nodes[0] if len(nodes) == 1 else None


def default_node(subject: str, hint: str, name: str = "") -> HubBase:
    """Return the default node, or raise `NotBound` about `subject`. `hint` is code that chooses a node explicitly."""
    if (node := find_default_node(name)) is not None:
        return node
    if running_nodes:
        raise _several_nodes_error(subject, len(running_nodes), hint)
    raise NotBound(
        f"{subject}: no node is running in this process; start one (`async with zhero.Node(tasks=...)`), call "
        f"`task.enqueue_sync`, which needs none, or use a client: {hint}{fixture_hint()}"
    )


def require_own_function(hub: HubBase, template: JobTemplate) -> None:
    """Raise `TaskNotFound` if `hub` would run the jobs with another closure of their function, or on another object."""
    definition = template.definition
    if definition is None or not definition.bound_values or (own := hub._find_task(template.task)) is None:
        return
    # A test node cannot know which of the applications that earlier tests have created is the current one.
    if not (names := definition.differing_values(definition_of(own))) or hub._adopted:
        return
    # Each call of an application factory creates a node with its own tasks, as each process of a cluster does.
    tasks = [node._find_task(template.task) for reference in _created_nodes.keyrefs() if (node := reference())]
    if not any(task is not None and definition_of(task).function == definition.function for task in tasks):
        raise TaskNotFound(
            f"task {template.task}: the node has {definition.code.function} with another value of `{names[0]}`, and "
            "would run the job with that value: enqueue the node's own task, or give each task its own `name`, as in "
            "`zhero.task(name=...)(obj.method)`, and pass both to the node"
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
    return template.hub or default_node(f"task {template.task}", "task.on(node).enqueue(...)", template.task)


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
    # Reading `state` would make a test node adopt the nodes that earlier tests have left running.
    nodes = [] if test_nodes else [node for node in (*(running_nodes or lifespan_hubs),) if _is_usable(node)]
    if (chosen := _choose(nodes, name, task)) is not None:
        return chosen
    if nodes:
        raise _several_nodes_error(f"task {name}", len(nodes), "task.on(node).enqueue_sync(...)")
    import_engine()  # One of its modules calls `set_fallback`.
    return _fallback(name, task)


def _is_usable(node: object) -> bool:
    return node is not None and getattr(node, "state", "") not in _ENDED_STATES


def _several_nodes_error(subject: str, count: int, hint: str) -> NotBound:
    return NotBound(f"{subject}: {count} nodes are running in this process; choose one: {hint}{fixture_hint()}")
