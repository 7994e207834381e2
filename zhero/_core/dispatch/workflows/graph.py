"""The dependency graph of a workflow: which steps are ready, blocked, active or finished.

The graph is a cache that is derived from the jobs of the workflow. Changes that can happen to thousands of jobs in a
row, such as a success, a failure or a retry, update it in place. After any other change it is rebuilt.
"""

from __future__ import annotations

from collections import deque

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import JobState
from zhero._model.schema.workflows import PROVISIONAL, StepSpec
from zhero._system.errors import Bug
from zhero._system.lazy_dataclass import dataclass

from ...shard.shard import Shard

_ACTIVE = JobState.READY
"""The state that the graph records for every job that is running or can run."""
_INACTIVE = (JobState.WAITING, JobState.COMPLETED, JobState.DEAD, JobState.ABSENT)


@dataclass(slots=True)
class MappedStep:
    """A started step that runs one job for each element of a list.

    Attributes:
        jobs: The job of each element, in the order of the list.
        pending: The jobs that have not succeeded yet.
        unqueued: The elements that have no job in the shard yet, each with its job id.
        params: The encoded arguments that all jobs share. A job's arguments are these bytes followed by its element.
        skipped: The jobs that do not run, because their elements are the results of skipped jobs.
    """

    jobs: list[JobId]
    pending: set[JobId]
    unqueued: deque[tuple[JobId, bytes]]
    params: bytes
    skipped: set[JobId]


class WorkflowGraph:
    """The state of one workflow. Steps are identified by number. Step 0 is the root job, which represents the workflow.

    Attributes:
        has_ended: Whether the root job has left the shard, because the workflow has succeeded or was cancelled.
        jobs: The job of each step that is in the shard, except for the elements of mapped steps.
        active: The jobs that are running or can run, each with the size of its arguments.
        active_bytes: The sum of the sizes in `active`.
        dead: The steps and elements that are failed jobs, oldest first.
        blocked: For each waiting step, the dependencies that have not succeeded yet.
        cleanups: The waiting cleanup steps.
        provisional: The completed cleanup steps whose results ordinary steps must not receive (see `PROVISIONAL`).
        ready: The steps that can start now.
        mapped: The mapped steps that have started and not finished.
        unqueued: The numbers of the mapped steps that have elements without a job.
        consumers: For each step, the unfinished or provisional steps that take its result. The root job is included.
        unchecked: If the workflow has ended, the jobs that may have to be cancelled or removed.
    """

    def __init__(self, shard: Shard, flow: JobId) -> None:
        self.shard = shard
        self.flow = flow
        self.has_ended = flow not in shard
        self.jobs: dict[int, JobId] = {}
        self.active: dict[JobId, int] = {}
        self.active_bytes = 0
        self.dead: dict[JobId, None] = {}
        self.blocked: dict[int, set[int]] = {}
        self.cleanups: set[int] = set()
        self.provisional: set[int] = set()
        self.ready: deque[int] = deque()
        self.mapped: dict[int, MappedStep] = {}
        self.unqueued: deque[int] = deque()
        self.consumers: dict[int, set[int]] = {}
        self.unchecked = deque(shard.steps.jobs[flow] if self.has_ended else ())
        self._states: dict[JobId, JobState] = {}
        self._steps: dict[JobId, StepSpec] = {}
        self._dependents: dict[int, list[int]] = {}
        self._build()

    def _build(self) -> None:
        shard = self.shard
        records = [record_of(shard, job) for job in shard.steps.jobs[self.flow]]
        self._steps = {record.job: step_of(shard, record.job) for record in records}
        self.jobs = {step.number: job for job, step in self._steps.items() if not step.is_element}
        completed = {number for number, job in self.jobs.items() if job in shard.steps.completed}
        self.provisional = set(filter(self._is_provisional, completed))
        for number, job in self.jobs.items():
            step = self._steps[job]
            # A step with a provisional result runs again after a retry, so it still needs its inputs.
            if number in completed and number not in self.provisional:
                continue
            for source in [source for step_input in step.inputs for source in step_input.steps]:
                self.consumers.setdefault(source, set()).add(number)
            if job == self.flow or shard.jobs.state(job) is JobState.WAITING:
                self.blocked[number] = (set(step.needs) - completed) | self._withheld_from(step)
                for dependency in step.needs:
                    self._dependents.setdefault(dependency, []).append(number)
                if step.is_cleanup:
                    self.cleanups.add(number)
                self._start_if_unblocked(number)
        for record in sorted(records, key=lambda record: (record.ended_at_ms, self._steps[record.job].number)):
            if record.job != self.flow:
                self._record_state(record.job, self._state_in_shard(record.job))

    def _is_provisional(self, number: int) -> bool:
        return PROVISIONAL in self.shard.jobs.record_of(self.jobs[number]).header.carried

    def _withheld_from(self, step: StepSpec) -> set[int]:
        """Return the completed steps for which `step` must keep waiting, because their results are provisional."""
        if step.is_cleanup or not self.provisional:
            return set()
        return {source for item in step.inputs for source in item.steps if source in self.provisional}

    def would_be_provisional(self, step: StepSpec) -> bool:
        """Return whether the result of `step` would be provisional if the step started now (see `PROVISIONAL`)."""
        if self.has_ended or not step.is_cleanup:
            return False
        sources = {source for item in step.inputs for source in item.steps}
        sees_failure = (
            not sources.isdisjoint(self.blocked[0])
            or not sources.isdisjoint(self.provisional)
            or (any(item.kind == "failures" for item in step.inputs) and self.has_failed())
        )
        return sees_failure and self._feeds_ordinary_step(step.number)

    def _feeds_ordinary_step(self, number: int) -> bool:
        """Return whether a result reaches an ordinary step or the root job, directly or through cleanup steps."""
        pending, seen = [number], {number}
        while pending:
            consumers = self.consumers.get(pending.pop(), set()).intersection(self.jobs) - seen
            if not all(self._steps[self.jobs[consumer]].is_cleanup for consumer in consumers):
                return True
            pending += consumers
            seen |= consumers
        return False

    def _state_in_shard(self, job: JobId) -> JobState:
        state = self.shard.jobs.state(job)
        return state if state in _INACTIVE else _ACTIVE

    def _record_state(self, job: JobId, state: JobState) -> None:
        self._states[job] = state
        self.active_bytes -= self.active.pop(job, 0)
        self.dead.pop(job, None)
        if state is _ACTIVE:
            self.active[job] = len(self.shard.jobs.record_of(job).params)
            self.active_bytes += self.active[job]
        elif state is JobState.DEAD:
            self.dead[job] = None

    def _start_if_unblocked(self, number: int) -> None:
        if number and not (self.blocked[number] or number in self.cleanups or self.has_ended):
            self.ready.append(number)

    def can_update(self, job: JobId) -> bool:
        """Return whether `update` can apply a change of `job` that the workflow's runner did not make itself."""
        if job == self.flow:
            return self.shard.jobs.state(job) in (
                (JobState.ABSENT,) if self.has_ended else (JobState.WAITING, JobState.DEAD)
            )
        old, new = self._states.get(job), self._state_in_shard(job)
        if old is new or (old is not None and new is JobState.ABSENT and self.has_ended):
            return True
        if old is JobState.WAITING:
            return new is JobState.ABSENT and bool(self.blocked.get(self._steps[job].number))
        return old in (_ACTIVE, JobState.DEAD) and new is not JobState.WAITING

    def update(self, job: JobId) -> bool:
        """Update the graph after `job` was added or has changed. Return whether the job's state is new to the graph."""
        state = self._state_in_shard(job)
        if job == self.flow or state is self._states.get(job):
            return False
        if job not in self._steps:
            self._steps[job] = step_of(self.shard, job)
        self._record_state(job, state)
        if self.has_ended and state is not JobState.ABSENT:
            self.unchecked.append(job)
        step = self._steps[job]
        if not step.is_element:
            self.blocked.pop(step.number, None)
            self.cleanups.discard(step.number)
            if state is JobState.ABSENT:
                del self.jobs[step.number]
        return True

    def handle_success(self, number: int) -> None:
        """Unblock the steps that depend on step `number`, which has succeeded."""
        if self._is_provisional(number):
            self.provisional.add(number)
        for dependent in self._dependents.get(number, ()):
            needs = self.blocked.get(dependent)
            if needs is not None and number in needs:
                if number in self._withheld_from(self._steps[self.jobs[dependent]]):
                    continue
                needs.remove(number)
                self._start_if_unblocked(dependent)

    def has_failed(self) -> bool:
        """Return whether a step has failed. Call this only when no step is active or can start."""
        if self.dead or self.has_ended:
            return bool(self.dead)
        # A step is missing if it was cancelled or discarded. A mapped step then never gets all its results.
        return bool(self.mapped) or any(number not in self.jobs for number in self.blocked[0])

    def runnable_cleanups(self) -> list[int]:
        """Return the cleanup steps that can start now. Call this only when no step is active or can start."""
        if not self.cleanups:
            return []
        has_failed = self.has_failed()
        wanted = {number for number in self.cleanups if has_failed or not self._steps[self.jobs[number]].needs_failure}
        # A cleanup step waits for the cleanup steps on which it depends, directly or indirectly.
        later = set[int]()
        for number in sorted(self.blocked):
            if any(other in wanted or other in later for other in self.blocked[number]):
                later.add(number)
        runnable = sorted(wanted - later)
        # If ordinary steps depend on some cleanup steps, the other cleanup steps wait for these ordinary steps too.
        awaited = {other for number in later - self.cleanups if number for other in self.blocked[number]}
        return [number for number in runnable if number in awaited] or runnable


def record_of(shard: Shard, job: JobId) -> JobRecord:
    """Return the `JobRecord` of a job that belongs to a workflow. The job must be unfinished or a failed job."""
    return shard.jobs.record(job) or shard.dead[job]


def step_of(shard: Shard, job: JobId) -> StepSpec:
    step = record_of(shard, job).header.step
    if step is None:
        raise Bug(f"job {job:032x} is not part of a workflow")
    return step
