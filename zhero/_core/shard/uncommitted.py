"""Ready jobs that cannot start yet, because their log entries are not committed.

The jobs of one log entry form a group. Groups that require the same number of replicas share a queue, in log order.

A cancelled job stays in its group. When the group's entry is committed, the shard skips the jobs that are no longer
ready.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import takewhile

from zhero._model.rules.policies import Policies, work_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import Header, WorkKey
from zhero._system.lazy_dataclass import dataclass


@dataclass(slots=True)
class UncommittedGroup:
    """A group of jobs that became ready through the same log entry.

    Attributes:
        index: The index of the entry.
        target: The member for which the jobs are reserved, or None if any member can run them.
        front: Whether the jobs go to the front of the ready queue.
        own_headers: The header of each job, if the entry has columns.
    """

    index: int
    header: Header
    jobs: list[JobId]
    target: Incarnation | None
    front: bool
    own_headers: Mapping[JobId, Header] | None = None

    def has_header(self, job: JobId, header: Header) -> bool:
        """Return whether a job had this header when it joined the group."""
        original = self.header if self.own_headers is None else self.own_headers[job]
        return header is original or header == original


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

    def have_one_priority(self) -> bool:
        """Return whether all waiting jobs have the same priority."""
        priority: int | None = None
        for queue in self.queues.values():
            for group in queue:
                if priority is None:
                    priority = group.header.priority
                elif group.header.priority != priority:
                    return False
        return True

    def replica_counts(self) -> list[int]:
        """Return the distinct numbers of replicas that the waiting jobs require.

        For example, the result is `[1, 2]` if some jobs require one replica and the others require two.
        """
        return list(self.queues)

    def work(self, replica_count: int, policies: Policies) -> set[WorkKey]:
        """Return the (task name, task definition) pairs of the jobs that are waiting for `replica_count` replicas."""
        return {work_of(group.header, policies) for group in self.queues.get(replica_count, ())}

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

    def take(
        self,
        count: int,
        replica_count: int,
        is_barrier: Callable[[UncommittedGroup], bool],
        can_take: Callable[[UncommittedGroup], bool],
    ) -> list[JobId]:
        """Remove and return up to `count` jobs that wait for `replica_count` replicas, in order.

        Args:
            is_barrier: Returns whether to stop at a group of jobs. No job is taken from that group or from later
                groups.
            can_take: Returns whether the jobs of a group may be taken. Other groups are skipped.
        """
        queue = self.queues.get(replica_count)
        taken: list[JobId] = []
        for group in queue or ():
            remaining = count - len(taken)
            if not remaining or is_barrier(group):
                break
            if can_take(group):
                taken += group.jobs[:remaining]
                group.jobs = group.jobs[remaining:]
        while queue and not queue[0].jobs:
            queue.popleft()
        if queue is not None and not queue:
            del self.queues[replica_count]
        return taken

    def rename_member(self, old: Incarnation, new: Incarnation) -> None:
        """Update the jobs that are reserved for a member after the member has rejoined the cluster.

        The jobs move from the member's `old` incarnation to its `new` incarnation.
        """
        for group in self:
            if group.target == old:
                group.target = new
