"""A queue in which groups of jobs take turns, such as the jobs of different customers."""

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator

from zhero._model.schema.ids import JobId


class Turns:
    """One FIFO for each group, served in round-robin order. It has the methods of `deque` that a ready queue uses.

    A group that arrives waits for at most one job of each other group. Jobs without a group form the group None.

    Attributes:
        by_age: The jobs of all groups, as an ordered set that starts with the job that was added first.
    """

    __slots__ = ("_firsts", "_followers", "_size", "by_age")

    def __init__(self, jobs: Iterable[JobId] = ()) -> None:
        # Most groups have a single job, and a deque would take 600 bytes for it.
        self._firsts: OrderedDict[Hashable, JobId] = OrderedDict()  # in the order of the turns
        self._followers: dict[Hashable, deque[JobId]] = {}  # no empty values
        self._size = 0
        self.by_age: OrderedDict[JobId, None] = OrderedDict()
        self.extend(jobs)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[JobId]:
        """Iterate over the jobs group by group. The first job is the one that `popleft` would return."""
        for group, first in self._firsts.items():
            yield first
            yield from self._followers.get(group, ())

    def append(self, job: JobId, group: Hashable = None) -> None:
        if group not in self._firsts:
            self._firsts[group] = job
        elif group in self._followers:
            self._followers[group].append(job)
        else:
            self._followers[group] = deque([job])
        self.by_age[job] = None
        self._size += 1

    def extend(self, jobs: Iterable[JobId]) -> None:
        for job in jobs:
            self.append(job)

    def appendleft(self, job: JobId) -> None:
        """Add a job without a group, and give it the next turn."""
        if None in self._firsts:
            self._followers.setdefault(None, deque()).appendleft(self._firsts[None])
        self._firsts[None], self.by_age[job] = job, None
        self._firsts.move_to_end(None, last=False)
        self.by_age.move_to_end(job, last=False)
        self._size += 1

    def popleft(self) -> JobId:
        """Remove and return the first job of the group whose turn it is."""
        group, job = self._firsts.popitem(last=False)
        if (followers := self._followers.get(group)) is not None:
            self._firsts[group] = followers.popleft()
            if not followers:
                del self._followers[group]
        self.by_age.pop(job, None)
        self._size -= 1
        return job

    def filtered(self, keeps: Callable[[JobId], bool]) -> Turns:
        """Return a copy with only the jobs for which `keeps` is true, in the same groups."""
        kept = Turns()
        for group, first in self._firsts.items():
            for job in filter(keeps, (first, *self._followers.get(group, ()))):
                kept.append(job, group)
        kept.by_age = OrderedDict.fromkeys(filter(kept.by_age.__contains__, self.by_age))
        return kept
