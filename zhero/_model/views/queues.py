"""The public view of a named queue."""

from __future__ import annotations

from zhero._system.lazy_dataclass import dataclass

from ..schema.members import MemberState
from ..schema.queues import ANY_QUEUE, QUEUE_PAUSE_PREFIX, QueueStatus
from ..schema.requests import ClusterStatus


@dataclass(frozen=True, slots=True)
class QueueView:
    """A snapshot of a named queue. Jobs that are due later are not counted.

    Attributes:
        name: The name of the queue.
        waiting: The number of jobs that are due and have not started, whatever blocks them.
        running: The number of jobs that have started.
        slots: The number of slots that can run the queue's jobs. A node that does not list the queue by name shares
            its slots with other queues.
        nodes: The names of the nodes that serve the queue.
        waits_ms: How long the oldest job that only lacks a slot has been waiting, or 0 if there is none.
        is_paused: Whether `pause(queue=...)` has paused the queue.
        is_unserved: Whether jobs cannot start, because no node that has their task serves the queue.
        busy: The number of slots that the running jobs use. A call of a batch task uses one.
    """

    name: str
    waiting: int
    running: int
    slots: int
    nodes: tuple[str, ...]
    waits_ms: int
    is_paused: bool
    is_unserved: bool
    busy: int = 0


def queue_views(status: ClusterStatus) -> dict[str, QueueView]:
    """Return a view of each queue that a task, a node, a waiting job or a pause names."""
    rules = [pause.task for pause in status.pauses if pause.task.startswith(QUEUE_PAUSE_PREFIX)]
    paused = {task.removeprefix(QUEUE_PAUSE_PREFIX) for task in rules}
    members = [item for item in status.members if item.state in (MemberState.ALIVE, MemberState.SUSPECT)]
    pools = [(item.member.name, item.pools or {ANY_QUEUE: item.slots}) for item in members]
    views: dict[str, QueueView] = {}
    for name in sorted({*status.named_queues, *paused}):
        jobs = status.named_queues.get(name, QueueStatus())
        nodes = [(node, count) for node, slots in pools if (count := slots.get(name, slots.get(ANY_QUEUE, 0)))]
        views[name] = QueueView(
            name=name,
            waiting=jobs.waiting,
            running=jobs.running,
            slots=sum(count for _, count in nodes),
            nodes=tuple(node for node, _ in nodes),
            waits_ms=jobs.waits_ms,
            is_paused=name in paused,
            is_unserved=jobs.is_unserved,
            busy=jobs.used_slots,
        )
    return views
