"""Redirection of an application's nodes to a `TestNode` during a test.

An application creates its own node: in a module, in the Flask extension or in the FastAPI lifespan. In a test, that
node would join a cluster and run jobs in threads that cannot see the test's database transaction. This module patches
`Node` so that such nodes do not start. Their calls go to the `TestNode`, which adopts their tasks and middleware.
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
    "run_sync",
    "wait",
    "waiting",
    "waiting_sync",
    "wall_ms",
    "time_of_day_ms",
    "_running",
)
"""The methods of `Node` that are forwarded to the test node.

No other methods need forwarding, because all other operations of a running node call these methods.
"""


@contextmanager
def redirect_nodes_to(node: TestNode) -> Generator[None]:
    """Redirect every `Node` that is not a `TestNode` to the given running node, for the duration of the block."""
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
