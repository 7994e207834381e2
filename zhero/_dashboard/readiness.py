"""The rules of the probes: a node is ready unless a problem of its own keeps it from accepting jobs.

The probes need no login, so a reason is a fixed text. It contains no name, path or error message.
"""

from functools import partial

from zhero._api.node.node import Node
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.requests import Enqueue, Refusal
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.views.models import ClusterView
from zhero._model.views.problems import find_problems
from zhero._runtime.channel import channel_of
from zhero._runtime.driver.node_channel import NodeChannel
from zhero._system.concurrency.blocking import in_thread

REFUSING_KINDS = {
    "no_majority": "the node cannot reach a majority of the cluster",
    "full_disk": "the node's disk is full or has failed: free some space, or see its log",
}
"""The kinds of problems with which a node refuses jobs, each with the reason that the probe sends."""
_EXAMINED_CALL = Enqueue(WORKFLOW_TASK, [(NO_JOB, b"")])
"""A call that is only examined, and enqueues nothing. Every node has the workflow task."""


def why_not_alive(node: Node) -> str | None:
    """Return the reason why only a restart of its process helps the node, or None."""
    if node.failure is not None:
        return "the node has stopped because of an error; see its log"
    driver = node._driver  # pyright: ignore[reportPrivateUsage]
    if driver is not None and driver.heartbeats.is_stuck:
        return "the node's event loop is stuck; its log names the job"
    return None


async def why_not_ready(node: Node) -> str | None:
    """Return the reason why the node accepts no jobs, or None if it accepts them.

    Raises:
        NotReached: The node is a client, and a job would have nowhere to go.
    """
    if node.state != "running":
        return f"the node is {node.state}"
    if (reason := why_not_alive(node)) is not None:
        return reason
    if isinstance(channel := channel_of(node), NodeChannel) and channel.is_client:
        # This sends nothing while the client is connected.
        await in_thread("zhero-ready", partial(channel.check_enqueue, _EXAMINED_CALL))
        return None
    # Contact no other node. Otherwise one silent node would delay the probes of all nodes beyond their time limit.
    me = tuple(member for member in await in_thread("zhero-ready", node.members) if member.is_me and member.joined)
    if not me:
        return "the node has not joined the cluster yet"
    full_disks = (node.name,) if _is_disk_full(node) else ()
    own_status = ClusterView(me, queues={}, dead=0, plans=(), missing=(), uptime_ms=0, full_disks=full_disks)
    kinds = [problem.kind for problem in find_problems(own_status)]
    return next((REFUSING_KINDS[kind] for kind in kinds if kind in REFUSING_KINDS), None)


def _is_disk_full(node: Node) -> bool:
    """Return whether the node would now refuse a job because of its disk."""
    channel = channel_of(node)
    if not isinstance(channel, NodeChannel):
        return False
    refused = channel.running().foresee_refusal(_EXAMINED_CALL)
    return refused is not None and refused.reason is Refusal.DISK_FULL
