"""A FIFO to which resumed jobs return at the position of their age, without a pass over the other jobs."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from heapq import heapify, heappop, heappush

from zhero._model.schema.ids import JobId

Age = tuple[int, int, int]
"""A key that sorts ready jobs from oldest to newest; see `JobQueue.age_of`."""
AgeOf = Callable[[JobId], Age | None]
"""A function that returns the age of a job, or None if the job is not ready."""
ResumedJob = tuple[int, int, int, JobId]
"""The age and the id of a job whose pause has ended."""


class FifoWithResumed:
    """A FIFO and a heap of resumed jobs, of which the older job goes first. It has the methods of `deque` in use.

    Attributes:
        others: The jobs that were queued in any other way.
    """

    __slots__ = ("_age_of", "_resumed", "others")

    def __init__(self, others: deque[JobId], age_of: AgeOf) -> None:
        self.others = others
        self._age_of = age_of
        self._resumed: list[ResumedJob] = []

    def __len__(self) -> int:
        return len(self.others) + len(self._resumed)

    def __iter__(self) -> Iterator[JobId]:
        """Iterate in the order of `popleft`. Only the first job takes constant time."""
        if not self:
            return
        yield self._resumed[0][-1] if self._is_resumed_next() else self.others[0]
        rest = FifoWithResumed(self.others.copy(), self._age_of)
        rest._resumed = self._resumed.copy()
        rest.popleft()
        while rest:
            yield rest.popleft()

    def _is_resumed_next(self) -> bool:
        if not (self._resumed and self.others):
            return bool(self._resumed)
        age = self._age_of(self.others[0])
        return age is not None and self._resumed[0] < age  # A stale id goes first, because it hides the next age.

    def add_resumed(self, job: JobId, age: Age) -> None:
        heappush(self._resumed, (*age, job))

    def take_resumed(self) -> list[JobId]:
        """Remove and return the resumed jobs, in no particular order."""
        resumed, self._resumed = self._resumed, []
        return [item[-1] for item in resumed]

    def extend(self, jobs: Iterable[JobId]) -> None:
        self.others.extend(jobs)

    def appendleft(self, job: JobId) -> None:
        self.others.appendleft(job)

    def popleft(self) -> JobId:
        return heappop(self._resumed)[-1] if self._is_resumed_next() else self.others.popleft()

    def filtered(self, keeps: Callable[[JobId], bool]) -> FifoWithResumed:
        """Return a copy with only the jobs for which `keeps` is true."""
        kept = FifoWithResumed(deque(filter(keeps, self.others)), self._age_of)
        kept._resumed = [item for item in self._resumed if keeps(item[-1])]
        heapify(kept._resumed)
        return kept
