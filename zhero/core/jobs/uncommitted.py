"""Ready jobs that cannot start yet, because their log entries are not committed.

The jobs of one log entry form a group. Groups that require the same number of replicas share a queue, in log order.

A cancelled job stays in its group. When the group's entry is committed, the shard skips the jobs that are no longer
ready.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import takewhile

from ..lazy_dataclass import dataclass
from ..schema.ids import JobId
from ..schema.members import Incarnation
from ..schema.values import Header


@dataclass(slots=True)
class UncommittedGroup:
    """A group of jobs that became ready through the same log entry.

    Attributes:
        index: The index of the entry.
        target: The member for which the jobs are reserved, or None if any member can run them.
        front: Whether the jobs go to the front of the ready queue.
    """

    index: int
    header: Header
    jobs: list[JobId]
    target: Incarnation | None
    front: bool


class UncommittedJobs:
    """Groups of ready jobs that wait for their log entries to be committed.

    Attributes:
        queues: The groups, by the number of replicas that they wait for. No queue is empty.
    """

    def __init__(self) -> None:
        self.queues: dict[int, deque[UncommittedGroup]] = {}

    def __len__(self) -> int:
        return sum(map(len, self.queues.values()))

    def __bool__(self) -> bool:
        return bool(self.queues)

    def __iter__(self) -> Iterator[UncommittedGroup]:
        for queue in self.queues.values():
            yield from queue

    def add(self, replica_count: int, group: UncommittedGroup) -> None:
        """Add a group of jobs that must wait until `replica_count` backups have stored the group's log entry."""
        queue = self.queues.get(replica_count)
        if queue is None:
            self.queues[replica_count] = deque([group])
        else:
            queue.append(group)

    def groups_up_to(self, index: int) -> Iterator[UncommittedGroup]:
        """Iterate over the groups whose log entries have at most this index."""
        for queue in self.queues.values():
            yield from takewhile(lambda group: group.index <= index, queue)

    def take_committed(self, commit_index: Callable[[int], int]) -> list[UncommittedGroup]:
        """Remove and return the groups of jobs whose log entries are committed.

        `commit_index` is a function that takes a number N, and returns the last log index that N backups have stored.
        """
        committed: list[UncommittedGroup] = []
        for replica_count in [*self.queues]:
            queue, index = self.queues[replica_count], commit_index(replica_count)
            # The queue is in log order, so stop at the first group that is not committed.
            while queue and queue[0].index <= index:
                committed.append(queue.popleft())
            if not queue:
                del self.queues[replica_count]
        return committed

    def rename_member(self, old: Incarnation, new: Incarnation) -> None:
        """Update the jobs that are reserved for a member after the member has rejoined the cluster.

        The jobs move from the member's `old` incarnation to its `new` incarnation.
        """
        for group in self:
            if group.target == old:
                group.target = new
