"""Ready jobs that may not start yet, because the entry that made them ready is not committed.

There is one queue for each requested number of replicas. Each queue is in log order, so only its first group needs to
be checked. Cancelled jobs are not removed: the shard checks that a job is still ready when its group is released.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from ..lazy_dataclass import dataclass
from ..schema.values import Header, Incarnation, JobId, WorkKey


@dataclass(slots=True)
class Group:
    """The jobs that one log entry made ready.

    Attributes:
        index: The index of the entry.
        target: The only member that may run the jobs, or None for any member.
        front: Whether the jobs go to the front of the ready queue.
    """

    number: int
    header: Header
    jobs: list[JobId]
    target: Incarnation | None
    front: bool


class Uncommitted:
    """Groups of ready jobs that wait for their entries to be committed.

    Attributes:
        queues: The groups, by the number of replicas that they wait for. No queue is empty.
    """

    def __init__(self) -> None:
        self.lines: dict[int, deque[Group]] = {}

    def __len__(self) -> int:
        return sum(map(len, self.lines.values()))

    def __bool__(self) -> bool:
        return bool(self.lines)

    def __iter__(self) -> Iterator[Group]:
        for line in self.lines.values():
            yield from line

    def add(self, copies: int, group: Group) -> None:
        """Add a group behind the other groups that wait for `replica_count` replicas."""
        line = self.lines.get(copies)
        if line is None:
            self.lines[copies] = deque([group])
        else:
            line.append(group)

    def are_alike(self) -> bool:
        """Return whether all waiting jobs have the same priority."""
        priority: int | None = None
        for line in self.lines.values():
            for group in line:
                if priority is None:
                    priority = group.header.priority
                elif group.header.priority != priority:
                    return False
        return True

    def copies(self) -> list[int]:
        """Return the distinct numbers of replicas that jobs are waiting for."""
        return list(self.lines)

    def tasks(self, copies: int) -> set[WorkKey]:
        """Return the work keys of the jobs that wait for `replica_count` replicas."""
        return {group.header.work_key for group in self.lines.get(copies, ())}

    def let_go(self, held: Callable[[int], int]) -> list[Group]:
        """Remove and return the groups whose entries are committed.

        `commit_index` returns the index of the last entry that the given number of backups have.
        """
        gone: list[Group] = []
        for copies in [*self.lines]:
            line, number = self.lines[copies], held(copies)
            while line and line[0].number <= number:
                gone.append(line.popleft())
            if not line:
                del self.lines[copies]
        return gone

    def take(
        self, count: int, copies: int, stops: Callable[[Group], bool], goes: Callable[[Group], bool]
    ) -> list[JobId]:
        """Remove and return up to `count` jobs that wait for `replica_count` replicas, in order.

        Args:
            is_barrier: Returns whether to stop at a group, and take nothing from it or from later groups.
            can_take: Returns whether the jobs of a group may be taken. Other groups are skipped.
        """
        line = self.lines.get(copies)
        taken: list[JobId] = []
        for group in line or ():
            room = count - len(taken)
            if not room or stops(group):
                break
            if goes(group):
                taken += group.jobs[:room]
                group.jobs = group.jobs[room:]
        while line and not line[0].jobs:
            line.popleft()
        if line is not None and not line:
            del self.lines[copies]
        return taken

    def rename(self, before: Incarnation, after: Incarnation) -> None:
        """Pin the groups of a member that has rejoined to its new incarnation."""
        for group in self:
            if group.target == before:
                group.target = after
