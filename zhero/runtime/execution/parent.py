"""Access to the node from one of its child processes."""

from __future__ import annotations

from ...channel import Channel, HasChannel

_node: HasChannel[Channel] | None = None


def parent_node() -> HasChannel[Channel] | None:
    """Return a `Hub` that forwards calls to the node that started this child process, or None in any other process."""
    return _node


def set_parent_node(node: HasChannel[Channel] | None) -> None:
    """Set the result of `parent_node`."""
    global _node
    _node = node
