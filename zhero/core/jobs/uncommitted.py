"""What is ready and may not be claimed yet: it waits for its copies, as nothing starts before they exist.

What one entry made ready waits together, in the order of the entries, apart by how many copies it asks for; so only the
first of each line is looked at. Nothing is taken out when a job is cancelled meanwhile: the shard looks whether it is
still ready when it is let go.

Bound: the jobs of the shard.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from ..lazy_dataclass import dataclass
from ..schema.values import Header, JobId, Life, Work


@dataclass(slots=True)
class Group:
    """Jobs that one entry made ready. `number`: of that entry; `target`: the one member that may run them."""

    number: int
    header: Header
    jobs: list[JobId]
    target: Life | None
    front: bool


class Uncommitted:
    """Groups of ready jobs, by how many copies they wait for.

    `lines`: copies -> those that wait for so many, none of them empty: to be read alone, to see whether anything waits.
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
        """It waits for so many copies, behind the others that do."""
        line = self.lines.get(copies)
        if line is None:
            self.lines[copies] = deque([group])
        else:
            line.append(group)

    def are_alike(self) -> bool:
        """Whether all are of one priority."""
        priority: int | None = None
        for line in self.lines.values():
            for group in line:
                if priority is None:
                    priority = group.header.priority
                elif group.header.priority != priority:
                    return False
        return True

    def copies(self) -> list[int]:
        """For how many copies jobs wait here."""
        return list(self.lines)

    def tasks(self, copies: int) -> set[Work]:
        """What jobs want that wait for so many copies."""
        return {group.header.work for group in self.lines.get(copies, ())}

    def let_go(self, held: Callable[[int], int]) -> list[Group]:
        """Take out what has its copies by now. `held`: copies -> number of the last entry that has so many."""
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
        """Take out up to `count` jobs that wait for so many copies, in order.

        Args:
            stops: whether nothing from that group on may be taken.
            goes: whether the jobs of a group may be; else it goes on waiting.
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

    def rename(self, before: Life, after: Life) -> None:
        """A member has another life."""
        for group in self:
            if group.target == before:
                group.target = after
