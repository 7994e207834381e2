"""The list of nodes that run in this process, and the choice of the default node through which jobs are enqueued."""

from __future__ import annotations

from typing import cast

from ..errors import NotBound
from ..runtime.execution.context import RUNNING
from .job import Channel

BIND_HINT = "task.on(node).enqueue(...)"
"""Example code that chooses a node explicitly. Error messages show it to the user."""

running_nodes: list[Channel] = []
"""The nodes that are running in this process. A node adds itself when it starts and removes itself when it stops."""


def default_node(subject: str, hint: str) -> Channel:
    """Return the node through which a job is enqueued if the caller has not chosen a node.

    Inside a job, this is the node that runs the job. Otherwise it is the only node that is running in this process.

    Args:
        subject: The task or workflow being enqueued, for the error message.
        hint: Code that chooses a node explicitly, for the error message.

    Raises:
        NotBound: No node is running in this process, or several are.
    """
    running = RUNNING.get(None)
    if running is not None and running.node is not None:
        return cast("Channel", running.node)
    if len(running_nodes) == 1:
        return running_nodes[0]
    if running_nodes:
        problem = f"{len(running_nodes)} nodes are running in this process; choose one"
    else:
        problem = "no node is running in this process; start one (`async with zhero.Node(tasks=...)`) or use a client"
    raise NotBound(f"{subject}: {problem}: {hint}")
