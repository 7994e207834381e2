"""The ready jobs that a pause with a filter has set aside, and the *review* that follows each change of the rules.

A review examines `REVIEW_COUNT` jobs in each iteration of the event loop. It has three stages, and skips those that the
change does not need:

1. After a rule has ended, it queues the paused jobs again, each at the position of its age. Their queues are *held*
   meanwhile, so that no job overtakes one that the review has not reached.
2. After a rule was added, it takes the matching jobs out of the limiter.
3. It then takes them out of the ready queues. All other jobs keep their positions.

Until the review has ended, each job is also examined when it is taken, so a new rule is in force at once.
"""

from collections.abc import Callable, Collection, Container, Iterator
from itertools import chain
from typing import Any, Protocol

from zhero._model.rules.policies import Policies, limits_of, work_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.selectors import ANY_TASK
from zhero._model.schema.values import Header, WorkKey

from .limiter import Limiter
from .ready import ReadyQueues
from .store import JobStore

REVIEW_COUNT = 1_000
"""How many jobs one part of a review examines, and how many paused jobs `take` passes over between two parts."""

IsPaused = Callable[[Header, bytes], bool]
"""A function that returns whether a job is paused, given its header and encoded arguments."""


class PausableQueue(Protocol):
    """The members of a `JobQueue` that its paused jobs use."""

    policies: Policies
    ready_queues: ReadyQueues
    limiter: Limiter | None

    def is_ready(self, job: JobId) -> bool: ...

    def enqueue_resumed(self, jobs: list[JobId]) -> None: ...


class _Unheld:
    """The kinds of work in `runnable`, except those in `held`."""

    def __init__(self, runnable: Container[WorkKey], held: Container[WorkKey]) -> None:
        self._runnable, self._held = runnable, held

    def __contains__(self, work: Any) -> bool:
        return work in self._runnable and work not in self._held


class PausedJobs:
    """The paused ready jobs of one shard. The collection may include stale ids.

    Attributes:
        rule: Decides whether a job is paused. It is None while no pause has a filter.
        is_reviewing: Whether `review_part` has work to do.
        held_work: The kinds of jobs that must not be taken, because older ones may be about to return.
    """

    def __init__(self, jobs: JobStore, queue: PausableQueue) -> None:
        self._jobs = jobs
        self._queue = queue
        self.rule: IsPaused | None = None
        self.is_reviewing = False
        self.held_work: set[WorkKey] = set()
        self._rule_tasks: Collection[str] = ()
        self._paused: dict[JobId, None] = {}
        self._paused_work: set[WorkKey] = set()
        self._returning: list[JobId] = []  # the jobs that are left for the first stage
        self._candidates: list[JobId] = []  # the jobs that are left for the second stage
        self._passes_left = REVIEW_COUNT

    def __len__(self) -> int:
        return len(self._paused) + len(self._returning)

    def __iter__(self) -> Iterator[JobId]:
        return chain(self._paused, self._returning)

    def set_aside(self, header: Header, jobs: list[JobId]) -> list[JobId]:
        """Keep the paused jobs among `jobs`, which are in no queue, and return the others."""
        assert self.rule is not None
        unpaused: list[JobId] = []
        for job in jobs:
            if self.rule(*(self._jobs.lookup(job) or (header, b""))):
                self._add(job, header)
            else:
                unpaused.append(job)
        return unpaused

    def _add(self, job: JobId, header: Header) -> None:
        self._paused[job] = None
        self._paused_work.add(work_of(header, self._queue.policies))

    def take_all(self) -> list[JobId]:
        """Complete the first stage of a review at once, and then remove and return all jobs that are set aside."""
        self._return_jobs(len(self._returning))
        paused, self._paused, self._paused_work = self._paused, {}, set()
        return [*paused]

    def prune_above(self, max_count: int) -> None:
        """Remove the ids of jobs that are no longer ready, if more than `max_count` ids are set aside."""
        if len(self._paused) > max_count:
            self._paused = dict.fromkeys(filter(self._queue.is_ready, self._paused))

    # --- reviews ------------------------------------------------------------------------------------------------------

    def set_rule(self, rule: IsPaused | None, tasks: Collection[str], *, pauses_more: bool, resumes: bool) -> None:
        """Replace the rule, and run the first part of the review. `JobQueue.set_paused` describes the arguments."""
        self.rule, self._rule_tasks = rule, tasks
        if resumes:
            self._returning += self._paused
            self.held_work |= self._paused_work
            self._paused, self._paused_work = {}, set()
        if rule is None:
            self._candidates = []
            self._queue.ready_queues.begin_sweep(self._is_affected)  # This ends a sweep, because no task is affected.
        elif pauses_more:
            self._begin_search()
        self.review_part()

    def _is_affected(self, task: str) -> bool:
        return ANY_TASK in self._rule_tasks or task in self._rule_tasks

    def _begin_search(self) -> None:
        queues = self._queue.ready_queues
        # A sweep does not reach the jobs that an earlier review has returned, so they pass the first stage again.
        for work, jobs in queues.take_resumed(self._is_affected):
            self._returning += jobs
            self.held_work.add(work)
        queues.begin_sweep(self._is_affected)
        if (limiter := self._queue.limiter) is not None:
            limiter.filter_arrived(self.set_aside)
            # Jobs move within the limiter between two parts, so a pass over its queues could miss some.
            self._candidates = [*self._jobs.ready, *self._jobs.stored_records]

    def review_part(self) -> None:
        """Examine the next `REVIEW_COUNT` jobs."""
        queues, self._passes_left = self._queue.ready_queues, REVIEW_COUNT
        count = REVIEW_COUNT - self._return_jobs(REVIEW_COUNT)
        if self._candidates:
            jobs = _pop(self._candidates, count)
            self._remove_from_limiter(jobs)
            count -= len(jobs)
        queues.sweep(count, self._remove_if_paused)
        self.is_reviewing = bool(self._returning or self._candidates or queues.is_sweeping)

    def _return_jobs(self, count: int) -> int:
        """Queue up to `count` jobs of the first stage, unless they are still paused. Return their number."""
        jobs = _pop(self._returning, count)
        self._queue.enqueue_resumed(jobs)
        if not self._returning:
            self.held_work.clear()
        return len(jobs)

    def _remove_from_limiter(self, jobs: list[JobId]) -> None:
        queue, limiter = self._queue, self._queue.limiter
        assert limiter is not None
        limited = [job for job in filter(queue.is_ready, jobs) if limits_of(self._jobs.header_of(job), queue.policies)]
        paused = [job for job in limited if self._header_if_paused(job) is not None]
        limiter.remove_admitted_ids(paused)  # After a resume, such an id would let its job overtake older ones.
        for job in paused:
            self._remove_if_paused(job)

    def _header_if_paused(self, job: JobId) -> Header | None:
        found = self._jobs.lookup(job)
        is_paused = found is not None and self.rule is not None and self.rule(*found) and self._queue.is_ready(job)
        return found[0] if found is not None and is_paused else None

    def _remove_if_paused(self, job: JobId) -> bool:
        """Set a job aside if it is paused, and return whether it is. The caller removes it from its ready queue."""
        if (header := self._header_if_paused(job)) is None:
            return False
        limiter = self._queue.limiter
        # A ready job that the limiter lacks waits elsewhere, such as for its commit, and is examined when it arrives.
        if limiter is None or not limits_of(header, self._queue.policies) or limiter.take_job(job):
            self._add(job, header)
        return True

    def without_held(self, runnable: Container[WorkKey]) -> Container[WorkKey]:
        return _Unheld(runnable, self.held_work) if self.held_work else runnable

    def without_paused(self, jobs: list[JobId]) -> list[JobId]:
        """Set aside the paused jobs among those that were just taken during a review, and return the others."""
        return [job for job in jobs if not self._remove_if_paused(job)]

    def take_unpaused(
        self, count: int, take: Callable[[int, Container[WorkKey]], list[JobId]], runnable: Container[WorkKey]
    ) -> tuple[list[JobId], int]:
        """Call `take` until it has returned `count` jobs that may start. Also return how many were paused.

        After a long run of paused jobs, the result is short until the next part of the review.
        """
        taken: dict[JobId, None] = {}  # An id can be queued twice.
        passes_before, runnable = self._passes_left, self.without_held(runnable)
        while self._passes_left > 0 and (jobs := take(count - len(taken), runnable)):
            unpaused = self.without_paused(jobs)
            self._passes_left -= len(jobs) - len(unpaused)
            taken |= dict.fromkeys(unpaused)
        return [*taken], passes_before - self._passes_left


def _pop(jobs: list[JobId], count: int) -> list[JobId]:
    """Remove and return the last `count` jobs."""
    begin = max(0, len(jobs) - count)
    popped = jobs[begin:]
    del jobs[begin:]
    return popped
