"""Strict FIFO order (`in_order`) for the jobs that share a limit, whatever their tasks and their other limits.

Each permit pool of such a limit has a *line*. A job is *next* when it is first in all its lines, and only then does the
limiter consider it. From its first start until it has finished, a job keeps its turn, so a retry blocks the later jobs.

All lines sort their jobs by the same rank, so two jobs never wait for each other. The rank depends only on stored
state, so a restart, a failover or a deploy does not change the order.
"""

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator
from enum import Enum, auto
from heapq import heapify, heappop, heappush

from zhero._model.schema.constraints import PoolKey
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import WorkKey

_Rank = tuple[int, int, int, int, JobId]
"""The position of a job in its lines: its negated priority, its age (see `JobQueue.age_of`) and its id."""


class _Turn(Enum):
    BLOCKED = auto()  # an earlier job has not finished
    RESERVED = auto()  # the job is being replaced: it blocks the later jobs, but cannot become next
    NEXT = auto()  # the limiter has the job, and checks its other limits
    STARTED = auto()  # the job is running or waits for a retry


class _Position:
    """The lines of one job, and the job's progress in them. A job that has started has no rank."""

    __slots__ = ("keys", "rank", "turn", "work")

    def __init__(self, work: WorkKey, keys: tuple[PoolKey, ...], turn: _Turn, rank: _Rank | None = None) -> None:
        self.work = work
        self.keys = keys
        self.turn = turn
        self.rank = rank


class _Line:
    """The unfinished jobs of one permit pool. `ranks` is a heap, and may include the ranks of jobs that have left."""

    __slots__ = ("job_count", "ranks", "started")

    def __init__(self) -> None:
        self.ranks: list[_Rank] = []
        self.started: dict[JobId, None] = {}
        self.job_count = 0


class FifoOrder:
    """Decides which jobs with `in_order` limits are next.

    Attributes:
        changed: The keys of the permit pools in which a different job may now be first in line.
        blocked_counts: The number of jobs that wait for an earlier job, by work key and limit name.
        reserved: The jobs that keep their positions while they are being replaced. The set is updated in place.
    """

    def __init__(self, is_ready: Callable[[JobId], bool]) -> None:
        self._is_ready = is_ready
        self._lines: dict[PoolKey, _Line] = {}
        self._positions: dict[JobId, _Position] = {}
        self.changed: dict[PoolKey, None] = {}
        self.blocked_counts: Counter[tuple[WorkKey, str]] = Counter()
        self.reserved: set[JobId] = set()

    def __iter__(self) -> Iterator[JobId]:
        """Iterate over the jobs that wait for an earlier job."""
        return (job for job, position in self._positions.items() if position.turn is _Turn.BLOCKED)

    def blocked_count(self, key: PoolKey) -> int:
        """Return the number of jobs that wait behind the first job of one line."""
        line = self._lines.get(key)
        return 0 if line is None else max(0, line.job_count - max(1, len(line.started)))

    def add(
        self, job: JobId, work: WorkKey, keys: tuple[PoolKey, ...], priority: int, age: tuple[int, int, int]
    ) -> bool:
        """Add a ready job to the lines `keys`. Return True if the job has started before and still has its turn.

        `age` is the key that `JobQueue.age_of` returns.
        """
        position = self._positions.get(job)
        if position is not None and position.turn is _Turn.STARTED and position.keys == keys:
            return True
        self.remove(job)
        self._insert(job, _Position(work, keys, _Turn.BLOCKED, (-priority, *age, job)))
        return False

    def mark_started(self, job: JobId, work: WorkKey, keys: tuple[PoolKey, ...]) -> None:
        """Let `job` block the lines `keys` until it is removed."""
        self.remove(job)
        self._insert(job, _Position(work, keys, _Turn.STARTED))

    def _insert(self, job: JobId, position: _Position) -> None:
        self._positions[job] = position
        self._count_blocked(position, 1)
        for key in position.keys:
            line = self._lines.get(key)
            if line is None:
                line = self._lines[key] = _Line()
            line.job_count += 1
            if position.rank is None:
                line.started[job] = None
            else:
                heappush(line.ranks, position.rank)
                self.changed[key] = None

    def remove(self, job: JobId) -> None:
        """Remove `job` from its lines, if it is in any."""
        position = self._positions.pop(job, None)
        if position is None:
            return
        self._count_blocked(position, -1)
        self.reserved.discard(job)
        for key in position.keys:
            line = self._lines[key]
            line.job_count -= 1
            line.started.pop(job, None)
            self.changed[key] = None
            if not line.job_count:
                del self._lines[key]
            elif len(line.ranks) > 2 * line.job_count:
                line.ranks = list(filter(self._is_current, line.ranks))
                heapify(line.ranks)

    def remove_unstarted(self, job: JobId) -> None:
        """Remove `job` from its lines, unless it has started."""
        position = self._positions.get(job)
        if position is not None and position.turn is not _Turn.STARTED:
            self.remove(job)

    def reserve(self, job: JobId) -> None:
        """Let a job that has not started keep its position until it is removed, without becoming next."""
        position = self._positions.get(job)
        if position is not None and position.turn is not _Turn.STARTED:
            self._set_turn(position, _Turn.RESERVED)
            self.reserved.add(job)
            self.changed.update(dict.fromkeys(position.keys))  # The job may no longer be ready.

    def jobs_of(self, tasks: Container[str]) -> list[JobId]:
        """Return the jobs of `tasks` that are in a line and are not being replaced, in the order of their arrival."""
        return [job for job, item in self._positions.items() if item.work[0] in tasks and job not in self.reserved]

    def is_waiting(self, job: JobId) -> bool:
        """Return whether `job` is in a line, has not started and is not being replaced."""
        position = self._positions.get(job)
        return position is not None and position.turn in (_Turn.BLOCKED, _Turn.NEXT)

    def take_next(self) -> list[JobId]:
        """Return the jobs that have become next since the last call."""
        jobs: list[JobId] = []
        while self.changed:
            changed, self.changed = self.changed, {}
            for job in map(self._first, changed):
                if job is not None and self._positions[job].turn is _Turn.BLOCKED and self._is_first_in_all(job):
                    self._set_turn(self._positions[job], _Turn.NEXT)
                    jobs.append(job)
        return jobs

    def confirm_turn(self, job: JobId) -> bool:
        """Return whether a job that was next may still start.

        If an older or more urgent job has arrived meanwhile, `job` is blocked again, and `take_next` returns it later.
        """
        position = self._positions.get(job)
        if position is None:
            return False
        if position.turn is _Turn.NEXT and not self._is_first_in_all(job):
            self._set_turn(position, _Turn.BLOCKED)
        return position.turn in (_Turn.NEXT, _Turn.STARTED)

    def job_ahead(self, key: PoolKey, job: JobId) -> JobId | None:
        """Return the job that has its turn in the line `key`, or None if that is `job` itself or there is none."""
        line = self._lines.get(key)
        if line is None or job in line.started:
            return None
        first = next(iter(line.started)) if line.started else line.ranks[0][-1]
        return None if first == job else first

    def _is_first_in_all(self, job: JobId) -> bool:
        return all(self._first(key) == job for key in self._positions[job].keys)

    def _first(self, key: PoolKey) -> JobId | None:
        """Return the first waiting job of a line, or None if the line is empty or a started job blocks it."""
        while (line := self._lines.get(key)) is not None and not line.started:
            rank = line.ranks[0]
            if not self._is_current(rank):
                heappop(line.ranks)
            elif self._is_ready(rank[-1]):
                return rank[-1]
            else:
                self.remove(rank[-1])
        return None

    def _is_current(self, rank: _Rank) -> bool:
        position = self._positions.get(rank[-1])
        return position is not None and position.rank is rank

    def _set_turn(self, position: _Position, turn: _Turn) -> None:
        self._count_blocked(position, -1)
        position.turn = turn
        self._count_blocked(position, 1)

    def _count_blocked(self, position: _Position, count: int) -> None:
        if position.turn is _Turn.BLOCKED:
            key = position.work, position.keys[0][0]
            self.blocked_counts[key] += count
            if not self.blocked_counts[key]:
                del self.blocked_counts[key]


# --- resumed ----------------------------------------------------------------------------------------------------------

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
