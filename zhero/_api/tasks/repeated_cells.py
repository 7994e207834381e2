"""Replacement of a node when the cell of a notebook that started it is run again.

A node replaces the nodes that the same line started in an earlier execution of a cell. Nodes from other lines, and
nodes that one execution starts in a loop, run side by side.
"""

import asyncio
import time
import weakref
from typing import Protocol

from zhero._model.views.models import MemberView
from zhero._runtime.settings.settings import Settings
from zhero._system.concurrency.notebooks import CellLine, current_cell_line
from zhero._system.diagnostics.logger import LOG

from .running_nodes import running_nodes

JOIN_MAX_S = 5.0
"""How long a new node waits to meet the earlier ones. They may be in another cluster, or on a blocked event loop."""
JOIN_POLL_S = 0.02


class ReplaceableNode(Protocol):
    """The part of `Node` that this module uses."""

    name: str
    settings: Settings

    @property
    def state(self) -> str: ...

    def members(self) -> list[MemberView]: ...

    async def aclose(self) -> int: ...


_starting_lines: weakref.WeakKeyDictionary[ReplaceableNode, CellLine] = weakref.WeakKeyDictionary()
_stops: set[asyncio.Task[int]] = set()  # An event loop holds only weak references to its tasks.


def note_starting_line(node: ReplaceableNode) -> None:
    """Remember the line of a cell that is starting a node. Call this function in the thread that starts the node."""
    if node.state == "new" and (line := current_cell_line()) is not None:
        _starting_lines[node] = line


async def replace_earlier_nodes(node: ReplaceableNode, *, is_open: bool) -> None:
    """Stop the nodes that `node` replaces. Call this function before and after `node` opens its journal and sockets."""
    line = _starting_lines.get(node)
    if line is None:
        return
    earlier = [old for old, its_line in [*_starting_lines.items()] if line.repeats(its_line) and old.state == "running"]
    if not is_open:
        for old in earlier:
            # With `nodes_per_host`, the new node may need the place of the old one.
            if node.settings.nodes_per_host is not None:
                await old.aclose()
        return
    # The earlier nodes stop only now, so that they can hand over their jobs even without a journal.
    expected_count = sum(old.settings.cluster == node.settings.cluster for old in earlier)
    deadline = time.monotonic() + JOIN_MAX_S
    while len(node.members()) <= expected_count and time.monotonic() < deadline:
        await asyncio.sleep(JOIN_POLL_S)
    for old in earlier:
        LOG.info("· node stopping node=%s: the cell that started it has started another node", old.name)
        running_nodes[:] = [other for other in running_nodes if id(other) != id(old)]
        stop = asyncio.create_task(old.aclose())
        _stops.add(stop)
        stop.add_done_callback(_stops.discard)
