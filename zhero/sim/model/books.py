"""The state of the single-node model: the expected state of every job, and the callers that wait for jobs.

The state is derived only from what callers and the executor observe. In some cases the engine is free to choose, for
example whether it still remembers a finished job. The model then answers two questions: whether the engine must
remember the job, and whether it may.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field, replace

from ...core.engine import Engine
from ...core.jobs.history import TOMBSTONE_MIN_MS
from ...core.limits import Limits
from ...core.schema.effects import Caller
from ...core.schema.requests import ActionResult, Answer, ChildResult, JobResult
from ...core.schema.values import (
    NO_JOB,
    SUCCEEDED,
    CarriedHeaders,
    Incarnation,
    JobId,
    JobState,
    Outcome,
    Scope,
    Status,
    carried_size,
    child_job_id,
)

CANCELLED = Outcome(Status.CANCELLED)
_SKIPPED = Outcome(Status.SKIPPED)
_COUNTER_OF = {Status.SUCCEEDED: "succeeded", Status.CANCELLED: "cancelled"}


@dataclass(slots=True)
class Job:
    """The expected state of one job.

    Attributes:
        not_before_us: The time on the node's clock before which the job must not start.
        shard_name: The shard that holds the job. Each shard has its own size limits.
        number: The occurrence number of the job or of its parent, or 0 if the task is not periodic.
        state: The job's state. READY includes delayed jobs, and ASSIGNED includes running jobs.
        started: Whether the executor has reported the start of the current run.
        open_children: For a broadcast, the unfinished child jobs and their members.
        children: For a broadcast that has fanned out, the outcome on each member that has finished.
    """

    job: JobId
    task: str
    scope: Scope
    priority: int
    params: bytes
    accepted_ms: int
    not_before_us: int
    result_ttl_ms: int
    home: str
    keyed: bool = False
    number: int = 0
    parent: JobId = NO_JOB
    state: JobState = JobState.READY
    attempt: int = 0
    tries: int = 0
    started: bool = False
    cancel_asked: bool = False
    revived: bool = False
    outcome: Outcome | None = None
    ended_ms: int = 0
    open: dict[JobId, Incarnation] = field(default_factory=dict[JobId, Incarnation])
    parts: dict[Incarnation, Outcome] | None = None
    carried: CarriedHeaders = ()

    @property
    def size(self) -> int:
        """The number of bytes that the job counts toward the queue's size limit."""
        return len(self.params) + carried_size(self.carried)

    @property
    def is_live(self) -> bool:
        return self.state not in (JobState.DEAD, JobState.ABSENT)


class Books:
    """The expected state of all jobs on one node.

    The attributes `finished`, `owed_replies`, `displaced` and `touched` describe the current step only.
    """

    def __init__(self, engine: Engine, limits: Limits, seen: Counter[str]) -> None:
        self.jobs: dict[JobId, Job] = {}
        self.live: dict[JobId, Job] = {}  # accepted and unfinished
        self.dead: dict[JobId, None] = {}  # oldest first
        self.waiters: dict[Caller, tuple[JobId, bool]] = {}  # caller -> job, and whether the call was a cancel
        self.counters: Counter[str] = Counter()
        self.bytes = 0
        self.held_count = 0
        self.ticked_ms = 0
        self.ended: list[Job] = []
        self.owed: list[tuple[Caller, Answer]] = []
        self.displaced: list[JobId] = []
        self.touched: dict[JobId, None] = {}
        self._engine = engine
        self._limits = limits
        self._seen = seen
        self._ends_ms: dict[str, list[int]] = {}  # shard -> the times at which its jobs finished
        self._keyed_ends_ms: dict[str, list[int]] = {}

    def begin(self) -> None:
        """Reset the per-step attributes."""
        self.ended, self.owed, self.displaced = [], [], []
        self.touched.clear()

    # --- queries ------------------------------------------------------------------------------------------------------

    def is_here(self, job: JobId) -> bool:
        """Return whether the job is live or a dead letter."""
        known = self.jobs.get(job)
        return known is not None and known.state is not JobState.ABSENT

    def must_be_known(self, job: JobId, now_ms: int) -> bool:
        """Return whether the engine must treat another enqueue call with this id as a duplicate."""
        known = self.jobs.get(job)
        return self.is_here(job) or (
            known is not None and (self.result_is_kept(known, now_ms) or self._id_is_kept(known, now_ms))
        )

    def may_be_known(self, job: JobId) -> bool:
        """Return whether the engine may treat another enqueue call with this id as a duplicate.

        The engine forgets expired ids only during a tick.
        """
        known = self.jobs.get(job)
        if known is None or self.is_here(job):
            return known is not None
        age_ms = self.ticked_ms - known.ended_ms
        return age_ms < max(known.result_ttl_ms, TOMBSTONE_MIN_MS) or (known.keyed and age_ms < self._limits.id_ttl_ms)

    def result_is_kept(self, job: Job, now_ms: int) -> bool:
        """Return whether the result must still be stored: it has not expired and cannot have been evicted."""
        if now_ms - job.ended_ms >= job.result_ttl_ms:
            return False
        return _count_from(self._ends_ms[job.home], job.ended_ms) <= self._limits.results_max_count

    def _id_is_kept(self, job: Job, now_ms: int) -> bool:
        if not job.keyed or now_ms - job.ended_ms >= self._limits.id_ttl_ms:
            return False
        return _count_from(self._keyed_ends_ms[job.home], job.ended_ms) <= self._limits.ids_max_count

    def is_awaited(self, job: JobId) -> bool:
        """Return whether any caller waits for the job to finish."""
        return any(awaited == job for awaited, _ in self.waiters.values())

    def ended_answer(self, job: Job) -> JobResult:
        """Return the reply that the waiters of a finished job must receive."""
        assert job.outcome is not None
        if job.parts is None:
            return JobResult(job.job, job.outcome)
        return JobResult(
            job.job,
            job.outcome,
            [ChildResult(replace(self._engine.me, incarnation=life), part) for life, part in job.parts.items()],
        )

    # --- state transitions --------------------------------------------------------------------------------------------

    def enter(self, job: Job) -> None:
        """Add a live job."""
        self.jobs[job.job] = self.live[job.job] = job
        self.bytes += job.size
        self.touched[job.job] = None

    def lend(self, job: Job) -> None:
        """Mark a job as assigned to the executor."""
        job.state, job.started = JobState.ASSIGNED, False
        job.attempt += 1
        self.held_count += 1
        self.touched[job.job] = None

    def wait(self, job: Job, not_before_us: int, *, counted: bool) -> None:
        """Return a job to the queue for a retry if `counted` is true, or else for a snooze."""
        job.state, job.started, job.not_before_us = JobState.READY, False, not_before_us
        job.tries += counted
        self.held_count -= 1
        self.touched[job.job] = None
        self.counters["retried"] += counted
        self._seen["retry" if counted else "snooze"] += 1

    def end(self, job: Job, outcome: Outcome, now_ms: int) -> None:
        """Finish a job and remove it."""
        self._close(job, JobState.ABSENT, outcome, now_ms)

    def die(self, job: Job, outcome: Outcome, now_ms: int) -> None:
        """Turn a job into a dead letter, and evict the shard's oldest dead letter if there are too many."""
        self._close(job, JobState.DEAD, outcome, now_ms)
        self._seen["dead"] += 1
        self.dead[job.job] = None
        near = [dead for dead in self.dead if self.jobs[dead].home == job.home]
        if len(near) > self._limits.dead_max_count:
            self.drop(near[0])
            self.displaced.append(near[0])
            self._seen["dead letter evicted"] += 1

    def drop(self, job: JobId) -> None:
        """Remove a dead letter."""
        del self.dead[job]
        self.jobs[job].state = JobState.ABSENT
        self.touched[job] = None

    def revive(self, job: Job) -> None:
        """Turn a dead letter into a live job. It no longer counts as a child job or an occurrence."""
        del self.dead[job.job]
        job.state, job.tries, job.parent, job.not_before_us = JobState.READY, 0, NO_JOB, 0
        job.cancel_asked, job.started, job.revived = False, False, True
        self.enter(job)
        self._seen["revived"] += 1

    def spread(self, job: Job, members: list[Incarnation], skipped: list[Incarnation], now_ms: int) -> None:
        """Create one child job of a broadcast for each member."""
        job.state, job.parts = JobState.BROADCAST, dict.fromkeys(skipped, _SKIPPED)
        self.touched[job.job] = None
        for member in members:
            part = replace(job, job=child_job_id(job.job, member.node), parent=job.job, not_before_us=0, keyed=False)
            part.state, part.open, part.parts = JobState.READY, {}, None
            self.dead.pop(part.job, None)  # left by an older broadcast with the same id
            job.open[part.job] = member
            self.enter(part)
        self._end_if_whole(job, now_ms)

    def rehome(self, home: Incarnation) -> None:
        """Move all unfinished child jobs to the node's new incarnation after a rejoin."""
        for job in self.live.values():
            job.open = dict.fromkeys(job.open, home)

    def _end_if_whole(self, job: Job, now_ms: int) -> None:
        """Finish a broadcast if all its child jobs have finished."""
        assert job.parts is not None
        if job.open:
            return
        ran = [part for part in job.parts.values() if part.status is not Status.SKIPPED]
        if not ran:
            outcome = _SKIPPED
        elif all(part.status is Status.CANCELLED for part in ran):
            outcome = CANCELLED
        else:
            bad = next((part for part in ran if part.status is not Status.SUCCEEDED), None)
            outcome = SUCCEEDED if bad is None else Outcome(Status.FAILED, b"", bad.failure)
        self.end(job, outcome, now_ms)

    def _close(self, job: Job, state: JobState, outcome: Outcome, now_ms: int) -> None:
        del self.live[job.job]
        self.bytes -= job.size
        self.touched[job.job] = None
        self.held_count -= job.state is JobState.ASSIGNED
        job.state, job.outcome, job.ended_ms = state, outcome, now_ms
        self._ends_ms.setdefault(job.home, []).append(now_ms)
        if job.keyed:
            self._keyed_ends_ms.setdefault(job.home, []).append(now_ms)
        if job.parts is None:  # a broadcast is counted through its child jobs
            self.counters[_COUNTER_OF.get(outcome.status, "dead")] += outcome.status is not Status.SKIPPED
        self.ended.append(job)
        for asker, (awaited, cancel) in list(self.waiters.items()):
            if awaited == job.job:
                del self.waiters[asker]
                told = ActionResult(outcome.status is Status.CANCELLED) if cancel else self.ended_answer(job)
                self.owed.append((asker, told))
                self._seen["cancel answered late"] += cancel
        parent = self.jobs.get(job.parent)
        if parent is not None and parent.parts is not None and job.job in parent.open:
            parent.parts[parent.open.pop(job.job)] = outcome
            self._end_if_whole(parent, now_ms)


def _count_from(ends_ms: list[int], since_ms: int) -> int:
    """Return the number of jobs that have finished since `since_ms`."""
    return len(ends_ms) - bisect_left(ends_ms, since_ms)
