"""The state of the single-node model: the expected state of every job, and the callers that wait for jobs.

The state is derived only from what callers and the executor observe. In some cases several behaviours of the engine are
correct. For example, the engine is free to remember a finished job for longer than required. The model therefore has
separate methods for what the engine must remember and for what it may remember.
"""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field, replace

from zhero._core.engine.engine import Engine
from zhero._core.shard.result_store import TOMBSTONE_MIN_MS
from zhero._model.schema.effects import Caller
from zhero._model.schema.idempotency import SALT_HEADER
from zhero._model.schema.ids import NO_JOB, JobId, child_job_id, is_derived
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.payloads import CarriedHeaders, carried_size
from zhero._model.schema.records import FAILED_JOB_BYTES, failure_of
from zhero._model.schema.requests import ActionResult, Answer, ChildResult, JobResult
from zhero._model.schema.values import SUCCEEDED, JobState, Outcome, Scope, Status

CANCELLED = Outcome(Status.CANCELLED)
_SKIPPED = Outcome(Status.SKIPPED)
_COUNTER_OF = {Status.SUCCEEDED: "succeeded", Status.CANCELLED: "cancelled"}

MASKED_SALT = (SALT_HEADER, "?" * 16)
"""Stands for a salt, of which the model predicts only the size."""


def mask_salt(carried: CarriedHeaders) -> CarriedHeaders:
    return tuple([MASKED_SALT if pair[0] == SALT_HEADER else pair for pair in carried])


@dataclass(slots=True)
class ModelJob:
    """The state that the model expects one job to have.

    Attributes:
        not_before_us: The time on the node's clock before which the job must not start.
        shard_name: The shard that holds the job. Each shard has its own size limits.
        number: For a periodic task, the sequence number of the scheduled run. Otherwise 0.
        state: The job's state. READY includes delayed jobs, and ASSIGNED includes running jobs.
        started: Whether the executor has reported that the current attempt has started.
        is_failed_run: Whether the job has failed as a scheduled run. It stays true when the job is retried.
        open_children: For a broadcast, the unfinished child jobs and their members.
        children: For a broadcast that has created its child jobs, the outcome on each member that has finished.
    """

    job: JobId
    task: str
    scope: Scope
    priority: int
    params: bytes
    accepted_ms: int
    not_before_us: int
    result_ttl_ms: int
    shard_name: str
    keyed: bool = False
    number: int = 0
    parent: JobId = NO_JOB
    state: JobState = JobState.READY
    attempt: int = 0
    tries: int = 0
    started: bool = False
    cancel_requested: bool = False
    revived: bool = False
    is_failed_run: bool = False
    outcome: Outcome | None = None
    ended_ms: int = 0
    open_children: dict[JobId, Incarnation] = field(default_factory=dict[JobId, Incarnation])
    children: dict[Incarnation, Outcome] | None = None
    carried: CarriedHeaders = ()

    @property
    def size(self) -> int:
        """The number of bytes that the job counts toward the queue's size limit."""
        return len(self.params) + carried_size(self.carried)

    @property
    def is_live(self) -> bool:
        return self.state not in (JobState.DEAD, JobState.ABSENT)


class ModelState:
    """The expected state of all jobs on one node.

    The attributes `finished`, `owed_replies` and `touched` describe the current step only.
    """

    def __init__(self, engine: Engine, limits: Limits, coverage: Counter[str]) -> None:
        self.jobs: dict[JobId, ModelJob] = {}
        self.live: dict[JobId, ModelJob] = {}  # accepted and unfinished
        self.dead: dict[JobId, None] = {}  # oldest first
        self.waiters: dict[Caller, tuple[JobId, bool]] = {}  # caller -> job, and whether the call was a cancel
        self.counters: Counter[str] = Counter()
        self.bytes = 0
        self.assigned_count = 0
        self.ticked_ms = 0
        self.finished: list[ModelJob] = []
        self.owed_replies: list[tuple[Caller, Answer]] = []
        self.touched: dict[JobId, None] = {}
        self._engine = engine
        self._limits = limits
        self._coverage = coverage
        self._ends_ms: dict[str, list[int]] = {}  # shard -> the times at which its jobs finished
        self._keyed_ends_ms: dict[str, list[int]] = {}

    def begin_step(self) -> None:
        """Clear the attributes that describe only the current simulation step."""
        self.finished, self.owed_replies = [], []
        self.touched.clear()

    # --- queries ------------------------------------------------------------------------------------------------------

    def is_present(self, job: JobId) -> bool:
        """Return whether the job is unfinished or is a failed job."""
        known = self.jobs.get(job)
        return known is not None and known.state is not JobState.ABSENT

    def must_be_known(self, job: JobId, now_ms: int) -> bool:
        """Return whether the engine is required to treat another enqueue call with this job id as a duplicate."""
        known = self.jobs.get(job)
        return self.is_present(job) or (
            known is not None and (self.result_is_kept(known, now_ms) or self._id_is_kept(known, now_ms))
        )

    def may_be_known(self, job: JobId) -> bool:
        """Return whether the engine is allowed to treat another enqueue call with this job id as a duplicate."""
        known = self.jobs.get(job)
        if known is None or self.is_present(job):
            return known is not None
        # The engine forgets expired ids only when its timer fires, so it can remember an id for longer than required.
        age_ms = self.ticked_ms - known.ended_ms
        return age_ms < max(known.result_ttl_ms, TOMBSTONE_MIN_MS) or (known.keyed and age_ms < self._limits.id_ttl_ms)

    def result_is_kept(self, job: ModelJob, now_ms: int) -> bool:
        """Return whether the engine must still store the job's result, because it may not expire or evict it yet."""
        if now_ms - job.ended_ms >= job.result_ttl_ms:
            return False
        return _count_from(self._ends_ms[job.shard_name], job.ended_ms) <= self._limits.results_max_count

    def _id_is_kept(self, job: ModelJob, now_ms: int) -> bool:
        if not job.keyed or now_ms - job.ended_ms >= self._limits.id_ttl_ms:
            return False
        if is_derived(job.job):
            return True
        return _count_from(self._keyed_ends_ms[job.shard_name], job.ended_ms) <= self._limits.ids_max_count

    @property
    def may_refuse_custom_ids(self) -> bool:
        ended = [job for job in self.jobs.values() if job.keyed and not job.is_live and is_derived(job.job)]
        return sum(self.may_be_known(job.job) for job in ended) >= self._limits.custom_ids_max_count

    def is_awaited(self, job: JobId) -> bool:
        """Return whether any caller waits for the job to finish."""
        return any(awaited == job for awaited, _ in self.waiters.values())

    def ended_answer(self, job: ModelJob) -> JobResult:
        """Return the reply that the engine must send to each caller that waits for this finished job."""
        assert job.outcome is not None
        if job.children is None:
            return JobResult(job.job, job.outcome)
        return JobResult(
            job.job,
            job.outcome,
            [
                ChildResult(replace(self._engine.status.me, incarnation=incarnation), child)
                for incarnation, child in job.children.items()
            ],
        )

    # --- state transitions --------------------------------------------------------------------------------------------

    def add(self, job: ModelJob) -> None:
        self.jobs[job.job] = self.live[job.job] = job
        self.bytes += job.size
        self.touched[job.job] = None

    def assign(self, job: ModelJob) -> None:
        job.state, job.started = JobState.ASSIGNED, False
        job.attempt += 1
        self.assigned_count += 1
        self.touched[job.job] = None

    def unassign(self, job: ModelJob) -> None:
        """Put a job back in the queue that the executor has not started. That does not count as an attempt."""
        job.state = JobState.READY
        job.attempt -= 1
        self.assigned_count -= 1
        self.touched[job.job] = None

    def requeue(self, job: ModelJob, not_before_us: int, *, counted: bool) -> None:
        """Put a job back in the queue.

        `counted` is True if the last run failed and uses up a retry. It is False if the job postponed itself by raising
        `Snooze`.
        """
        job.state, job.started, job.not_before_us = JobState.READY, False, not_before_us
        job.tries += counted
        self.assigned_count -= 1
        self.touched[job.job] = None
        self.counters["retried"] += counted
        self._coverage["retry" if counted else "snooze"] += 1

    def finish(self, job: ModelJob, outcome: Outcome, now_ms: int) -> None:
        """Finish a job and remove it."""
        self._close(job, JobState.ABSENT, outcome, now_ms)

    def mark_failed(self, job: ModelJob, outcome: Outcome, now_ms: int) -> None:
        """Turn a job into a failed job. If it is a scheduled run, delete the oldest of too many failed runs."""
        job.is_failed_run |= bool(job.number)
        self._close(job, JobState.DEAD, outcome, now_ms)
        self._coverage["dead"] += 1
        self.dead[job.job] = None
        runs = [dead for dead in self.dead if self.jobs[dead].is_failed_run and self.jobs[dead].task == job.task]
        if len(runs) > self._limits.failed_runs_max_count:
            self.drop(runs[0])
            self._coverage["old failed run deleted"] += 1

    @property
    def kept_count(self) -> int:
        return len(self.live) + len(self.dead)

    @property
    def kept_bytes(self) -> int:
        dead = [self.jobs[job] for job in self.dead]
        outcome_bytes = sum(job.outcome.size for job in dead if job.outcome is not None)
        return self.bytes + outcome_bytes + sum(FAILED_JOB_BYTES + job.size for job in dead)

    def withdraw(self, job: ModelJob) -> None:
        """Remove a scheduled run that has not started, as if it had never been created."""
        del self.jobs[job.job], self.live[job.job]
        self.touched.pop(job.job, None)
        self.bytes -= job.size

    def drop(self, job: JobId) -> None:
        """Remove a failed job."""
        del self.dead[job]
        self.jobs[job].state = JobState.ABSENT
        self.touched[job] = None

    def revive(self, job: ModelJob) -> None:
        """Put a failed job back in the queue as an ordinary job, which is not part of a broadcast or schedule."""
        del self.dead[job.job]
        job.state, job.tries, job.parent, job.not_before_us = JobState.READY, 0, NO_JOB, 0
        job.cancel_requested, job.started, job.revived = False, False, True
        self.add(job)
        self._coverage["revived"] += 1

    def fan_out(self, job: ModelJob, members: list[Incarnation], skipped: list[Incarnation], now_ms: int) -> None:
        """Start a broadcast, which creates one job for each member."""
        job.state, job.children = JobState.BROADCAST, dict.fromkeys(skipped, _SKIPPED)
        self.touched[job.job] = None
        for member in members:
            child = replace(job, job=child_job_id(job.job, member.node), parent=job.job, not_before_us=0, keyed=False)
            child.state, child.open_children, child.children = JobState.READY, {}, None
            self.dead.pop(child.job, None)  # left by an older broadcast with the same id
            job.open_children[child.job] = member
            self.add(child)
        self._finish_if_complete(job, now_ms)

    def set_incarnation(self, incarnation: Incarnation) -> None:
        """Record the node's new incarnation in every unfinished broadcast, after the node has rejoined the cluster."""
        for job in self.live.values():
            job.open_children = dict.fromkeys(job.open_children, incarnation)

    def _finish_if_complete(self, job: ModelJob, now_ms: int) -> None:
        """Finish a broadcast if all its child jobs have finished."""
        assert job.children is not None
        if job.open_children:
            return
        outcomes = [child for child in job.children.values() if child.status is not Status.SKIPPED]
        if not outcomes:
            outcome = _SKIPPED
        elif all(child.status is Status.CANCELLED for child in outcomes):
            outcome = CANCELLED
        else:
            failed = next((child for child in outcomes if child.status is not Status.SUCCEEDED), None)
            outcome = SUCCEEDED if failed is None else Outcome(Status.FAILED, b"", failure_of(failed))
        self.finish(job, outcome, now_ms)

    def _close(self, job: ModelJob, state: JobState, outcome: Outcome, now_ms: int) -> None:
        del self.live[job.job]
        self.bytes -= job.size
        self.touched[job.job] = None
        self.assigned_count -= job.state is JobState.ASSIGNED
        job.state, job.outcome, job.ended_ms = state, outcome, now_ms
        self._ends_ms.setdefault(job.shard_name, []).append(now_ms)
        if job.keyed:
            self._keyed_ends_ms.setdefault(job.shard_name, []).append(now_ms)
        if job.children is None:  # a broadcast is counted through its child jobs
            self.counters[_COUNTER_OF.get(outcome.status, "dead")] += outcome.status is not Status.SKIPPED
        self.finished.append(job)
        for caller, (awaited, cancel) in list(self.waiters.items()):
            if awaited == job.job:
                del self.waiters[caller]
                reply = ActionResult(outcome.status is Status.CANCELLED) if cancel else self.ended_answer(job)
                self.owed_replies.append((caller, reply))
                self._coverage["cancel answered late"] += cancel
        parent = self.jobs.get(job.parent)
        if parent is not None and parent.children is not None and job.job in parent.open_children:
            parent.children[parent.open_children.pop(job.job)] = outcome
            self._finish_if_complete(parent, now_ms)


def _count_from(ends_ms: list[int], since_ms: int) -> int:
    """Return the number of jobs that have finished since `since_ms`."""
    return len(ends_ms) - bisect_left(ends_ms, since_ms)
