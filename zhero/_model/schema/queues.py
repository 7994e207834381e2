"""Named queues.

A queue is a name that groups jobs. A member has one *slot pool* for each queue that it lists, so the jobs of one queue
never occupy the slots of another. A member that lists no queues has only the pool `ANY_QUEUE`.
"""

from __future__ import annotations

from zhero._system.lazy_dataclass import dataclass

from .limits import NAME_MAX_LENGTH

DEFAULT_QUEUE = "default"
ANY_QUEUE = ""
"""As the name of a pool: the pool for all queues that have no pool of their own. As a job's queue: any pool will do."""
QUEUE_PAUSE_PREFIX = "(queue) "
"""The prefix of `Pause.task` in a rule that pauses a queue."""
QUEUE_NAME_MAX_LENGTH = NAME_MAX_LENGTH - len(QUEUE_PAUSE_PREFIX)
"""The name of a queue's pause must be a valid name too."""
QUEUES_MAX_COUNT = 64
"""The maximum number of queues that one node lists."""

PoolSlots = tuple[tuple[str, int], ...]
"""The name and the number of slots of each pool of a member. Empty if the member lists no queues."""


def is_queue_name(name: str) -> bool:
    """Return whether a job can have a queue with this name. In a node's settings, "*" stands for all other queues."""
    return 0 < len(name) <= QUEUE_NAME_MAX_LENGTH and name.isprintable() and name == name.strip() and name != "*"


@dataclass(slots=True)
class QueueStatus:
    """The jobs of one named queue that are due or running.

    Attributes:
        ready: The number of jobs that wait for a slot.
        paused: The number of jobs that a pause blocks.
        limited: The number of jobs that a concurrency limit or a rate limit blocks.
        running: The number of jobs that have started.
        waits_ms: How long the oldest ready job has been waiting.
        is_unserved: Whether some of the jobs cannot start, because no member that has their task serves the queue.
        assigned: The number of jobs that workers have accepted but not started, such as the items of an open batch.
        used_slots: The number of slots that the running jobs use. A call of a batch task uses one.
    """

    ready: int = 0
    paused: int = 0
    limited: int = 0
    running: int = 0
    waits_ms: int = 0
    is_unserved: bool = False
    assigned: int = 0
    used_slots: int = 0

    @property
    def waiting(self) -> int:
        """The number of jobs that are due and have not started."""
        return self.ready + self.paused + self.limited + self.assigned

    def add(self, other: QueueStatus) -> None:
        """Add the jobs that `other` describes."""
        self.ready += other.ready
        self.paused += other.paused
        self.limited += other.limited
        self.running += other.running
        self.assigned += other.assigned
        self.used_slots += other.used_slots
        self.waits_ms = max(self.waits_ms, other.waits_ms)
        self.is_unserved |= other.is_unserved
