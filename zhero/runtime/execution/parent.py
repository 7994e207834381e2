"""Access to the node from one of its child processes."""

from __future__ import annotations

import concurrent.futures
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Protocol

from ...core.schema.requests import Answer, Call


class NodeProxy(Protocol):
    """The methods of `hosting.child_process.ParentNode` that lower layers call. `Channel` describes them."""

    async def ask(self, call: Call) -> Answer: ...

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]: ...

    def waiting(self) -> AbstractAsyncContextManager[None]: ...

    def waiting_sync(self) -> AbstractContextManager[None]: ...


_node: NodeProxy | None = None


def parent_node() -> NodeProxy | None:
    """Return a `Hub` that forwards calls to the node that started this child process, or None in any other process."""
    return _node


def set_parent_node(node: NodeProxy | None) -> None:
    """Set the result of `parent_node`."""
    global _node
    _node = node
