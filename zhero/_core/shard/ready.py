"""The order in which ready jobs are dispatched.

Higher priorities go first. Within a priority, tasks take turns, and the jobs of one task are first in, first out. So a
large backlog of one task does not delay other tasks, and jobs that no worker can run do not delay other jobs. Each
definition and each named queue of a task has its own FIFO, because a worker may accept one and not another. If a task
has a limit per key, such as per customer, its keys take turns too (`turns.py`).

Removal is lazy. An id whose job is no longer ready is *stale*, and stays until it reaches the front or `prune` is
called.
"""

from bisect import insort
from collections import defaultdict, deque
from collections.abc import Callable, Container, Hashable, Iterator, Mapping, Sequence
from itertools import takewhile

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.values import Header, WorkKey

from .fifo import Age, AgeOf, FifoWithResumed
from .turns import Turns

LOWER_PRIORITY_EVERY = 16
"""How often a lower-priority job is dispatched while higher-priority jobs are waiting: once in this many jobs.

This prevents starvation. The lower priorities take turns.
"""

IsReady = Callable[[JobId], bool]
FifoKey = tuple[int, WorkKey]
"""The priority and the kind of the jobs in one FIFO."""
_Fifo = deque[JobId] | Turns | FifoWithResumed


def _filtered(fifo: _Fifo, keeps: Callable[[JobId], bool]) -> _Fifo:
    return deque(filter(keeps, fifo)) if isinstance(fifo, deque) else fifo.filtered(keeps)


def _without_resumed(fifo: _Fifo) -> deque[JobId] | Turns:
    return fifo.others if isinstance(fifo, FifoWithResumed) else fifo


def _pruned(fifo: _Fifo, is_ready: IsReady) -> _Fifo:
    """Return a copy of `fifo` with only the first occurrence of each ready job."""
    jobs = dict.fromkeys(filter(is_ready, fifo), True)
    return deque(jobs) if isinstance(fifo, deque) else fifo.filtered(lambda job: jobs.pop(job, False))


class ReadyQueue:
    """The ids of ready jobs in dispatch order, stored as one FIFO for each priority, task and task definition.

    Empty FIFOs and empty priority levels are removed.

    Attributes:
        must_wait: If set, returns whether the first job of a FIFO must wait for an older job that is queued elsewhere.
    """

    __slots__ = (
        "_discarded",
        "_is_sorted",
        "_levels",
        "_order",
        "_returned",
        "_swept_counts",
        "_taken_counts",
        "must_wait",
        "size",
    )

    def __init__(self) -> None:
        self._levels: dict[int, dict[WorkKey, _Fifo]] = {}
        self._order: list[int] = []  # negated priorities in ascending order, so the highest priority is first
        self._discarded: dict[FifoKey, set[JobId]] = {}  # ids that are stale in one FIFO only
        self._returned: dict[FifoKey, dict[JobId, Age]] = {}  # may include jobs that were taken again
        self._swept_counts: dict[FifoKey, int] = {}  # for each FIFO of a sweep, the examined ids at its back
        self._is_sorted = True
        self.must_wait: Callable[[FifoKey, JobId], bool] | None = None
        # Each name of a slot pool has its own count, or one pool could use up every turn of the lower priorities.
        self._taken_counts: defaultdict[str, int] = defaultdict(int)
        self.size = 0  # number of queued ids, including stale ones

    def __len__(self) -> int:
        """Return the number of queued ids, including the ids of jobs that are no longer ready."""
        return self.size

    def __iter__(self) -> Iterator[JobId]:
        for level in self._levels.values():
            for fifo in level.values():
                yield from fifo

    def push(self, work: WorkKey, priority: int, jobs: Sequence[JobId]) -> None:
        """Add `jobs` to the end of the FIFO for their task (`work`) and priority."""
        if jobs:
            self._get_fifo(work, priority).extend(jobs)
            self.size += len(jobs)
            if (priority, work) in self._discarded:
                self._discarded[priority, work].difference_update(jobs)
            if self._returned and (ages := self._returned.get((priority, work))):
                for job in jobs:  # A retry has lost the place that the job had when it was returned.
                    ages.pop(job, None)

    def push_to_group(self, work: WorkKey, priority: int, job: JobId, group: Hashable) -> None:
        """Add a job behind those of its `group`. The groups of one task and priority take turns."""
        fifo = self._get_fifo(work, priority)
        if not isinstance(fifo, Turns):
            fifo = self._levels[priority][work] = Turns(fifo)
        fifo.append(job, group)
        self.size += 1
        if (priority, work) in self._discarded:
            self._discarded[priority, work].discard(job)

    def push_front(self, work: WorkKey, priority: int, job: JobId, age: Age) -> None:
        """Put a job that was taken before ahead of the other jobs of its FIFO, but behind the older returned jobs."""
        self._get_fifo(work, priority).appendleft(job)
        self._returned.setdefault((priority, work), {})[job] = age
        self._is_sorted = False  # Thousands of jobs can return one by one, so they are sorted only when needed.
        self.size += 1
        if (priority, work) in self._discarded:
            self._discarded[priority, work].discard(job)

    def push_resumed(self, work: WorkKey, priority: int, job: JobId, age: Age, age_of: AgeOf) -> None:
        """Put a job whose pause has ended ahead of the newer jobs of its FIFO."""
        fifo = self._get_fifo(work, priority)
        if isinstance(fifo, deque):
            fifo = self._levels[priority][work] = FifoWithResumed(fifo, age_of)
        if isinstance(fifo, Turns):
            fifo.append(job)
        else:
            fifo.add_resumed(job, age)
        self.size += 1
        if (priority, work) in self._discarded:
            self._discarded[priority, work].discard(job)

    def take_resumed(self, is_affected: Callable[[str], bool]) -> list[tuple[WorkKey, list[JobId]]]:
        """Undo `push_resumed` for the affected tasks, and return the jobs of each FIFO with their kind."""
        taken: list[tuple[WorkKey, list[JobId]]] = []
        for priority, level in list(self._levels.items()):
            for work, fifo in list(level.items()):
                if isinstance(fifo, FifoWithResumed) and is_affected(work[0]):
                    taken.append((work, fifo.take_resumed()))
                    self.size -= len(taken[-1][1])
                    level[work] = fifo.others
                    if not fifo.others:
                        self._remove_fifo(priority, work)
        return taken

    @property
    def is_sweeping(self) -> bool:
        return bool(self._swept_counts)

    def begin_sweep(self, is_affected: Callable[[str], bool]) -> None:
        """Let `sweep` examine all ids that the affected tasks have now, except those from `push_resumed`."""
        keys = [(priority, work) for priority, level in self._levels.items() for work in level]
        self._swept_counts = {key: 0 for key in keys if is_affected(key[1][0])}

    def sweep(self, count: int, removes: Callable[[JobId], bool]) -> int:
        """Examine about `count` further ids, and remove those for which `removes` is true. Return what is left of it.

        The sweep goes from the back to the front, so taking jobs does not move its position. Adding jobs only makes it
        examine some ids twice.
        """
        while count > 0 and self._swept_counts:
            (priority, work), swept_count = self._swept_counts.popitem()
            fifo = _without_resumed(self._levels[priority][work])
            if isinstance(fifo, Turns):  # It has only the jobs for which their limits have a permit.
                count -= len(fifo)
                self.take_matching(work, priority, {*filter(removes, fifo)}.__contains__)
            elif swept_count < len(fifo):
                fifo.rotate(swept_count)
                jobs = [fifo.pop() for _ in range(min(count, len(fifo) - swept_count))]
                kept = [job for job in reversed(jobs) if not removes(job)]
                fifo.extend(kept)
                fifo.rotate(-swept_count)
                self.size -= len(jobs) - len(kept)
                count -= len(jobs)
                if swept_count + len(kept) < len(fifo):
                    self._swept_counts[priority, work] = swept_count + len(kept)
                elif not self._levels[priority][work]:
                    self._remove_fifo(priority, work)
        return count

    def _repeat_sweep(self, priority: int, work: WorkKey, count: int) -> None:
        """Move a sweep back by `count` ids, because that many ids of its FIFO were removed or moved."""
        if (priority, work) in self._swept_counts:
            self._swept_counts[priority, work] = max(0, self._swept_counts[priority, work] - count)

    def _sort_returned(self) -> None:
        self._is_sorted = True
        for (priority, work), ages in self._returned.items():
            if isinstance(fifo := _without_resumed(self._levels[priority][work]), deque):
                jobs = [fifo.popleft() for _ in [*takewhile(ages.__contains__, fifo)]]
                fifo.extendleft(sorted(jobs, key=ages.__getitem__)[::-1])
                self._returned[priority, work] = {job: ages[job] for job in jobs}
                self._repeat_sweep(priority, work, len(jobs))

    def discard(self, work: WorkKey, priority: int, job: JobId) -> None:
        """Treat `job` as stale in one FIFO, even while it is ready, until it is added to that FIFO again."""
        if work in self._levels.get(priority, ()):
            self._discarded.setdefault((priority, work), set()).add(job)

    def take_matching(self, work: WorkKey, priority: int, matches: Callable[[JobId], bool]) -> list[JobId]:
        """Remove and return the matching ids of one FIFO, in order."""
        level = self._levels.get(priority, {})
        taken = list(filter(matches, level.get(work, ())))
        if taken:
            self.size -= len(taken)
            level[work] = _filtered(level[work], lambda job: not matches(job))
            self._repeat_sweep(priority, work, len(taken))
            if not level[work]:
                self._remove_fifo(priority, work)
        return taken

    def _ready_in(self, priority: int, work: WorkKey, is_ready: IsReady) -> IsReady:
        """Return a function like `is_ready` that also rejects the jobs that were discarded from one FIFO."""
        discarded = self._discarded.get((priority, work))
        return (lambda job: job not in discarded and is_ready(job)) if discarded else is_ready

    def uncount(self, count: int, pool: str) -> None:
        """Undo the effect that the last `count` taken jobs had on the turn of the lower priorities."""
        self._taken_counts[pool] -= count

    def _get_fifo(self, work: WorkKey, priority: int) -> _Fifo:
        level = self._levels.get(priority)
        if level is None:
            level = self._levels[priority] = {}
            insort(self._order, -priority)
        fifo = level.get(work)
        if fifo is None:
            fifo = level[work] = deque()
        return fifo

    def _remove_fifo(self, priority: int, work: WorkKey) -> None:
        """Remove the FIFO of one task (`work`) and priority. Remove the priority level too if it has no other FIFO."""
        level = self._levels[priority]
        del level[work]
        if self._discarded or self._returned or self._swept_counts:
            self._discarded.pop((priority, work), None)
            self._returned.pop((priority, work), None)
            self._swept_counts.pop((priority, work), None)
        if not level:
            del self._levels[priority]
            self._order.remove(-priority)

    def take(self, count: int, is_ready: IsReady, runnable: Container[WorkKey], pool: str = ANY_QUEUE) -> list[JobId]:
        """Remove and return up to `count` jobs whose task and definition are in `runnable`, in dispatch order.

        The ids of jobs that are no longer ready are dropped. The cost per job is O(priorities + tasks).
        """
        if not self._is_sorted:
            self._sort_returned()
        taken: dict[JobId, None] = {}  # an id that was cancelled and enqueued again can be queued twice
        while len(taken) < count:
            for negated in self._priority_order(pool):
                if jobs := self._take_from(-negated, count - len(taken), is_ready, runnable):
                    taken |= jobs
                    self._taken_counts[pool] += len(jobs)  # only a successful take advances the rotation
                    break
            else:
                break
        return list(taken)

    def _priority_order(self, pool: str) -> list[int]:
        order, number = self._order, self._taken_counts[pool] + 1
        if number % LOWER_PRIORITY_EVERY or len(order) < 2:
            return order[:]
        position = 1 + number // LOWER_PRIORITY_EVERY % (len(order) - 1)
        return order[position:] + order[:position]

    def _take_from(
        self, priority: int, count: int, is_ready: IsReady, runnable: Container[WorkKey]
    ) -> dict[JobId, None]:
        """Give one FIFO of a priority its turn, which is one job unless no other FIFO is waiting."""
        level, jobs = self._levels[priority], dict[JobId, None]()
        if (must_wait := self.must_wait) is not None:
            firsts = [(work, self._first(priority, work, is_ready)) for work in [*level] if work in runnable]
            runnable, count = [work for work, job in firsts if job and not must_wait((priority, work), job)], 1
        while not jobs and (work := next(filter(runnable.__contains__, level), None)) is not None:
            fifo, is_queued = level[work], self._ready_in(priority, work, is_ready)
            turn_count = count if len(level) == len(self._order) == 1 else 1
            while fifo and len(jobs) < turn_count:
                self.size -= 1
                if is_queued(job := fifo.popleft()):
                    jobs[job] = None
            if fifo:
                level[work] = level.pop(work)  # round-robin: move this task behind the others
            else:
                self._remove_fifo(priority, work)
        return jobs

    def waiting(self, is_ready: IsReady) -> dict[WorkKey, int]:
        """Count the queued jobs for each task and code version.

        A count can include jobs that are no longer ready. A task is listed only if at least one of its jobs is ready.
        The cost is O(tasks), plus O(1) for each outdated id that is dropped from the front of a FIFO.
        """
        counts: dict[WorkKey, int] = {}
        for priority, level in list(self._levels.items()):
            for work, fifo in list(level.items()):
                is_current = fifo and not self._discarded and is_ready(next(iter(fifo)))  # This saves a call per job.
                if is_current or self._first(priority, work, is_ready) is not None:
                    counts[work] = counts.get(work, 0) + len(fifo)
        return counts

    def _first(self, priority: int, work: WorkKey, is_ready: IsReady) -> JobId | None:
        """Drop the stale ids from the front of a FIFO and return its first job. Remove the FIFO if it has none."""
        fifo = self._levels[priority][work]
        is_queued = self._ready_in(priority, work, is_ready) if self._discarded else is_ready
        while fifo:
            if is_queued(job := next(iter(fifo))):
                return job
            fifo.popleft()
            self.size -= 1
        self._remove_fifo(priority, work)
        return None

    def firsts(self, is_ready: IsReady) -> dict[FifoKey, JobId]:
        """Return the first ready job of each FIFO."""
        if not self._is_sorted:
            self._sort_returned()
        keys = [(priority, work) for priority, level in self._levels.items() for work in level]
        return {key: job for key in keys if (job := self._first(*key, is_ready)) is not None}

    def take_tasks(self, tasks: Container[str]) -> list[JobId]:
        """Remove and return the ids of all queued jobs of `tasks`, regardless of code version and priority."""
        taken: list[JobId] = []
        for priority, level in list(self._levels.items()):
            for work in [work for work in level if work[0] in tasks]:
                taken += level[work]
                self._remove_fifo(priority, work)
        self.size -= len(taken)
        return taken

    def longest_waiting(self, is_ready: IsReady) -> Iterator[tuple[WorkKey, JobId]]:
        """Yield the ready job of each FIFO that was queued first, even if it is not the turn of its group."""
        for level in self._levels.values():
            for work, fifo in level.items():
                if (job := next(filter(is_ready, fifo.by_age if isinstance(fifo, Turns) else fifo), None)) is not None:
                    yield work, job

    def extend(self, other: ReadyQueue) -> None:
        """Add all jobs of `other` behind the jobs of this queue."""
        for priority, level in other._levels.items():
            for work, fifo in level.items():
                self.push(work, priority, [*fifo])
        self._swept_counts |= dict.fromkeys(other._swept_counts, 0)

    def prune(self, is_ready: IsReady) -> None:
        """Remove duplicate ids, and the ids of jobs that are no longer ready."""
        for priority, level in list(self._levels.items()):
            for work, fifo in list(level.items()):
                is_queued = self._ready_in(priority, work, is_ready)
                level[work] = kept = _pruned(fifo, is_queued)
                self.size -= len(fifo) - len(kept)
                self._repeat_sweep(priority, work, len(fifo) - len(kept))
                if not kept:
                    self._remove_fifo(priority, work)
        self._discarded = {}


class ReadyQueues:
    """All queues of ready jobs in one shard.

    There are three kinds of queues:

    - One shared queue holds the jobs that any member can run.
    - Each member has a *pinned* queue for the jobs that broadcasts have created for that member.
    - One queue holds the broadcast jobs that have not been split into one job per member yet.
    """

    __slots__ = ("_broadcasts", "_is_ready", "_pinned", "_shared", "_shared_first")

    def __init__(self, is_ready: IsReady) -> None:
        self._is_ready = is_ready
        self._shared = ReadyQueue()
        self._pinned: dict[Incarnation, ReadyQueue] = {}  # only for members that have had ready child jobs
        self._shared_first: set[Incarnation] = set()  # members whose next take starts with the shared queue
        self._broadcasts = ReadyQueue()

    def _queues(self) -> Iterator[ReadyQueue]:
        yield self._shared
        yield self._broadcasts
        yield from self._pinned.values()

    def __bool__(self) -> bool:
        """Return whether any queue contains a job id, even the id of a job that is no longer ready.

        This method is called for every job, so it must be fast.
        """
        return bool(self._pinned or self._shared.size or self._broadcasts.size)

    @property
    def has_broadcasts(self) -> bool:
        """Whether the queues contain any job of a broadcast. The job might no longer be ready."""
        return bool(self._pinned or self._broadcasts.size)

    def __len__(self) -> int:
        """Return the number of queued ids, including the ids of jobs that are no longer ready."""
        pinned = sum(map(len, self._pinned.values())) if self._pinned else 0
        return self._shared.size + self._broadcasts.size + pinned

    def __iter__(self) -> Iterator[JobId]:
        for queue in self._queues():
            yield from queue

    def _queue_of(self, header: Header, target: Incarnation | None) -> ReadyQueue:
        if target is not None:
            return self._pinned.setdefault(target, ReadyQueue())
        return self._broadcasts if header.scope == "all" else self._shared

    def take_tasks(self, tasks: Container[str]) -> list[JobId]:
        """Remove and return all queued job ids of `tasks`, in FIFO order. Some jobs may no longer be ready."""
        return [job for queue in self._queues() for job in queue.take_tasks(tasks)]

    def push(
        self, header: Header, work: WorkKey, jobs: Sequence[JobId], target: Incarnation | None, priority: int = 0
    ) -> None:
        """Queue jobs that have become ready. If `target` is not None, the jobs are reserved for that member."""
        self._queue_of(header, target).push(work, priority, jobs)

    def push_admitted(self, work: WorkKey, priority: int, job: JobId, group: Hashable) -> None:
        """Queue a job that the limiter has admitted. `group` is None unless the job has a limit per key."""
        if group is None:
            self._shared.push(work, priority, (job,))
        else:
            self._shared.push_to_group(work, priority, job, group)

    def take_admitted(self, work: WorkKey, priority: int, matches: Callable[[JobId], bool]) -> list[JobId]:
        """Undo `push_admitted` for the matching jobs, and return them in order."""
        return self._shared.take_matching(work, priority, matches)

    def discard(self, work: WorkKey, priority: int, job: JobId) -> None:
        """Remove a job that any member can run from the FIFO for its former task definition and priority."""
        self._shared.discard(work, priority, job)

    def uncount(self, count: int, pool: str) -> None:
        """Record that `count` of the jobs that were just taken are not dispatched, because a limit refused them."""
        self._shared.uncount(count, pool)

    def push_front(
        self, header: Header, work: WorkKey, job: JobId, target: Incarnation | None, priority: int, age: Age
    ) -> None:
        """Put a job at the front of its queue, after a worker has returned the job."""
        self._queue_of(header, target).push_front(work, priority, job, age)

    def push_resumed(
        self,
        header: Header,
        work: WorkKey,
        ages: Mapping[JobId, Age],
        target: Incarnation | None,
        priority: int,
        age_of: AgeOf,
    ) -> None:
        """Put the jobs in `ages`, whose pause has ended, ahead of the newer jobs of their queue."""
        for job, age in ages.items():
            self._queue_of(header, target).push_resumed(work, priority, job, age, age_of)

    def take_resumed(self, is_affected: Callable[[str], bool]) -> list[tuple[WorkKey, list[JobId]]]:
        """Call `ReadyQueue.take_resumed` for all queues."""
        return [item for queue in self._queues() for item in queue.take_resumed(is_affected)]

    @property
    def is_sweeping(self) -> bool:
        return any(queue.is_sweeping for queue in self._queues())

    def begin_sweep(self, is_affected: Callable[[str], bool]) -> None:
        for queue in self._queues():
            queue.begin_sweep(is_affected)

    def sweep(self, count: int, removes: Callable[[JobId], bool]) -> None:
        """Call `ReadyQueue.sweep` for about `count` ids of all queues."""
        for queue in self._queues():
            count = queue.sweep(count, removes)

    def take(self, count: int, member: Incarnation, runnable: Container[WorkKey], pool: str = ANY_QUEUE) -> list[JobId]:
        """Remove and return up to `count` jobs for the slot pool of `member` that is named `pool`.

        If some jobs are reserved for this member, they make up half of the result. The other half comes from the queue
        that all members share.
        """
        is_ready, shared, pinned = self._is_ready, self._shared, self._pinned.get(member)
        if not pinned:
            return shared.take(count, is_ready, runnable, pool)
        first, second = (shared, pinned) if member in self._shared_first else (pinned, shared)
        taken = dict.fromkeys(first.take(-(-count // 2), is_ready, runnable, pool))
        for queue in (second, first):  # the dict removes an id that was queued twice
            taken |= dict.fromkeys(queue.take(count - len(taken), is_ready, runnable, pool))
        if taken:
            self._shared_first ^= {member}
        return list(taken)

    def broadcast_work(self) -> set[WorkKey]:
        """Return the work keys of the queued broadcast jobs."""
        return set(self._broadcasts.waiting(self._is_ready))

    def take_broadcasts(self, runnable: Container[WorkKey]) -> list[JobId]:
        """Remove and return all broadcast jobs whose task and definition are in `runnable`."""
        count = len(self._broadcasts)
        return self._broadcasts.take(count, self._is_ready, runnable) if count else []

    @property
    def pinned_members(self) -> list[Incarnation]:
        """The members for which queued jobs are reserved, as in a broadcast."""
        return [member for member, queue in self._pinned.items() if queue]

    def pinned_work(self, member: Incarnation) -> dict[WorkKey, int]:
        """Count the queued jobs that are reserved for `member`, for each task and code version."""
        return self._pinned[member].waiting(self._is_ready)

    def pinned_to(self, member: Incarnation) -> list[JobId]:
        """Return the ready jobs that are reserved for `member`, as in a broadcast."""
        return [job for job in dict.fromkeys(self._pinned[member]) if self._is_ready(job)]

    def waiting(self) -> dict[WorkKey, int]:
        """Count the jobs in all queues, for each task and code version.

        A count can include jobs that are no longer ready. A task is listed only if at least one of its jobs is ready.
        """
        counts: dict[WorkKey, int] = {}
        if not self:
            return counts
        if not (self._pinned or self._broadcasts.size):
            return self._shared.waiting(self._is_ready)
        for queue in self._queues():
            for work, count in queue.waiting(self._is_ready).items():
                counts[work] = counts.get(work, 0) + count
        return counts

    def firsts(self) -> dict[FifoKey, JobId]:
        """Return the first ready job of each FIFO of the jobs that any member can run."""
        return self._shared.firsts(self._is_ready)

    def set_must_wait(self, must_wait: Callable[[FifoKey, JobId], bool] | None) -> None:
        """Set `ReadyQueue.must_wait` for the jobs that any member can run."""
        self._shared.must_wait = must_wait

    def longest_waiting(self) -> list[tuple[WorkKey, JobId]]:
        """Return the ready job of each FIFO that was queued first, together with its task."""
        return [item for queue in self._queues() for item in queue.longest_waiting(self._is_ready)]

    def rename_member(self, old: Incarnation, new: Incarnation) -> None:
        """Update the jobs that are reserved for a member after the member has rejoined the cluster.

        The jobs move from the member's `old` incarnation to its `new` incarnation.
        """
        queue = self._pinned.pop(old, None)
        if queue is not None:
            queue.extend(self._pinned.get(new, ReadyQueue()))
            self._pinned[new] = queue
        self._shared_first.discard(old)

    def prune(self) -> None:
        """Remove the ids of jobs that are no longer ready from all queues."""
        for queue in self._queues():
            queue.prune(self._is_ready)
        self._pinned = {member: queue for member, queue in self._pinned.items() if queue}
        self._shared_first &= self._pinned.keys()
