"""A queue in which groups of jobs take turns, such as the jobs of different customers."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import chain

from ..schema.ids import JobId


class Turns:
    """One FIFO for each group, served in round-robin order. It has the methods of `deque` that a ready queue uses.

    A group that arrives waits for at most one job of each other group. Jobs without a group form the group None.
    """

    __slots__ = ("_fifos", "_size")

    def __init__(self, jobs: Iterable[JobId] = ()) -> None:
        self._fifos: OrderedDict[Hashable, deque[JobId]] = OrderedDict()  # no empty values
        self._size = 0
        self.extend(jobs)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[JobId]:
        """Iterate over the jobs group by group. The first job is the one that `popleft` would return."""
        return chain.from_iterable(self._fifos.values())

    def append(self, job: JobId, group: Hashable = None) -> None:
        if group not in self._fifos:
            self._fifos[group] = deque()
        self._fifos[group].append(job)
        self._size += 1

    def extend(self, jobs: Iterable[JobId]) -> None:
        for job in jobs:
            self.append(job)

    def appendleft(self, job: JobId) -> None:
        """Add a job without a group, and give it the next turn."""
        self._fifos.setdefault(None, deque()).appendleft(job)
        self._fifos.move_to_end(None, last=False)
        self._size += 1

    def popleft(self) -> JobId:
        """Remove and return the first job of the group whose turn it is."""
        group, fifo = self._fifos.popitem(last=False)
        job = fifo.popleft()
        if fifo:
            self._fifos[group] = fifo
        self._size -= 1
        return job

    def filtered(self, keeps: Callable[[JobId], bool]) -> Turns:
        """Return a copy with only the jobs for which `keeps` is true, in the same groups."""
        kept = Turns()
        for group, fifo in self._fifos.items():
            for job in filter(keeps, fifo):
                kept.append(job, group)
        return kept

    @property
    def fifos(self) -> Iterable[Iterable[JobId]]:
        """The jobs of each group."""
        return self._fifos.values()
