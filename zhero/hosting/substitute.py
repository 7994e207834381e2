"""Redirection of an application's nodes to a `TestNode` during a test.

An application creates its own node, for example through the Flask extension. That node is unsuitable for a test: it
would join a cluster, and its jobs would run outside the test's database transaction. This module therefore patches
`Node` so that the application's nodes do not start. Their method calls go to the `TestNode`, which also receives their
tasks and middleware.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from ..node import Node
from ..testing import TestNode

FORWARDED_METHODS = (
    "ask",
    "ask_soon",
    "check_enqueue",
    "run_sync",
    "wait",
    "waiting",
    "waiting_sync",
    "wall_ms",
    "time_of_day_ms",
    "_running",
)
"""The names of the `Node` methods whose calls are forwarded to the `TestNode` during a test.

All other operations of a running node are built on these methods.
"""


@contextmanager
def redirect_nodes_to(node: TestNode) -> Generator[None]:
    """Return a context manager inside which all ordinary `Node` objects forward their calls to the test node `node`."""
    originals = {name: getattr(Node, name) for name in (*FORWARDED_METHODS, *_LIFECYCLE_STUBS, "state")}
    adopted: list[Node] = []

    def adopt(other: Node) -> None:
        if all(node_seen is not other for node_seen in adopted):
            adopted.append(other)
            node.learn(other)

    def forwarding(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        def method(self: Node, *args: Any, **kwargs: Any) -> Any:
            if isinstance(self, TestNode):
                return original(self, *args, **kwargs)
            adopt(self)
            return getattr(node, name)(*args, **kwargs)

        return method

    def stubbing(original: Callable[..., Any], stub: Callable[..., Any]) -> Callable[..., Any]:
        def method(self: Node, *args: Any, **kwargs: Any) -> Any:
            if isinstance(self, TestNode):
                return original(self, *args, **kwargs)
            adopt(self)
            return stub(self)

        return method

    def state(self: Node) -> str:
        if self is not node:
            adopt(self)
        return str(originals["state"].fget(node))

    setattr(Node, "state", property(state))  # noqa: B010  # type checkers reject assignment to a property
    for name in FORWARDED_METHODS:
        setattr(Node, name, forwarding(name, originals[name]))
    for name, stub in _LIFECYCLE_STUBS.items():
        setattr(Node, name, stubbing(originals[name], stub))
    try:
        yield
    finally:
        for name, original in originals.items():
            setattr(Node, name, original)


async def _stub_aenter(node: Node) -> Node:
    return node


async def _stub_aclose(node: Node) -> int:
    return 0


_LIFECYCLE_STUBS: dict[str, Callable[[Node], Any]] = {
    "__aenter__": _stub_aenter,
    "aclose": _stub_aclose,
    "start": lambda node: None,
    "stop": lambda node: 0,
}
"""Replacements that do nothing, for the methods of `Node` that start and stop a node."""
