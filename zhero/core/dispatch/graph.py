"""The dependency graph of a running workflow: which steps are ready, blocked, active or finished.

The graph is a cache that is derived from the jobs of the workflow. It is updated in place when a step succeeds or
fails, and rebuilt after any other change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from ...errors import Bug
from ..jobs.shard import Shard
from ..schema.ids import JobId, format_job_id
from ..schema.payloads import ENCODED_NONE
from ..schema.records import JobRecord
from ..schema.values import Failure, JobState
from ..schema.workflows import StepSpec

STEP_FAILED = "StepFailed"
"""The value of `Failure.kind` for a workflow that failed because one of its steps failed."""
CANNOT_START = "CanNotBegin"
"""The value of `Failure.kind` for a workflow step that cannot start because earlier steps returned invalid results."""


class WorkflowGraph:
    """The state of one workflow. Steps are identified by number. Step 0 is the job that represents the whole workflow.

    Attributes:
        jobs: The job of each step that is still in the shard.
        active: The jobs that are running or can run.
        finished: The jobs that have succeeded or are dead letters.
        dependents: For each step, the steps that depend on it.
        blocked: For each waiting step, the dependencies that have not succeeded yet.
        elements: For each step that runs one job per list element: a pair. The first item contains all its jobs, and
            the second item contains the jobs that have not succeeded yet.
        cleanups: The steps that run even if their dependencies fail.
        ready: The steps that can start now.
        unqueued_elements: For each step that runs one job per list element: the elements that have no job yet, in
            reverse order.
    """

    __slots__ = (
        *("active", "cleanups", "unqueued_elements", "elements", "finished"),
        *("jobs", "dependents", "blocked", "ready", "shard"),
    )

    def __init__(self, shard: Shard, flow: JobId) -> None:
        self.shard = shard
        self.jobs: dict[int, JobId] = {}
        self.active: set[JobId] = set()
        self.finished: set[JobId] = set()
        self.dependents: dict[int, list[int]] = {}
        self.blocked: dict[int, set[int]] = {}
        self.elements: dict[int, tuple[list[JobId], set[JobId]]] = {}
        self.cleanups: set[int] = set()
        self.ready: deque[int] = deque()
        self.unqueued_elements: dict[int, list[tuple[JobId, bytes]]] = {}
        self._build(flow)

    def _build(self, flow: JobId) -> None:
        """Build the graph from the jobs of `flow` that are in the shard."""
        shard = self.shard
        records = [record_of(shard, job) for job in shard.steps.jobs[flow]]
        steps = {
            step.number: other for other in records if (step := other.header.step) is not None and not step.is_element
        }
        for number, record in steps.items():
            step = record.header.step
            assert step is not None
            self.jobs[number] = record.job
            if number and not (record.is_waiting_step or _never_started(record)):
                (self.finished if record.is_completed_step or record.state is JobState.DEAD else self.active).add(
                    record.job
                )
                continue
            self.blocked[number] = {
                other for other in step.needs if other not in steps or not steps[other].is_completed_step
            }
            for dependency in step.needs:
                self.dependents.setdefault(dependency, []).append(number)
            if step.always:
                self.cleanups.add(number)
        for record in records:
            if record.header.step is not None and record.header.step.is_element:
                (self.finished if record.is_completed_step or record.state is JobState.DEAD else self.active).add(
                    record.job
                )
        self.ready.extend([number for number, needs in self.blocked.items() if number and not needs])

    def apply_changes(self, flow: JobId, changed: Iterable[JobId]) -> list[JobRecord] | None:
        """Update the graph after the jobs in `changed` have changed their state.

        Return the records of the changed jobs that have succeeded. Return None if the graph cannot be updated in place
        and must be rebuilt.
        """
        shard, succeeded = self.shard, list[JobRecord]()
        for job in changed:
            if job not in shard or job == flow:
                return None
            record = record_of(shard, job)
            if record.is_waiting_step:
                return None
            is_finished = record.is_completed_step or record.state is JobState.DEAD
            if job in (self.finished if is_finished else self.active):
                continue
            if not is_finished or job not in self.active:
                return None
            if record.is_completed_step:
                succeeded.append(record)
            self.mark_finished(job)
        return succeeded

    def mark_finished(self, job: JobId) -> None:
        """Move a job from the active jobs to the finished jobs."""
        self.active.discard(job)
        self.finished.add(job)

    def handle_success(self, number: int) -> None:
        """Unblock the steps that depend on step `number`, which has succeeded."""
        for dependent in self.dependents.get(number, ()):
            needs = self.blocked.get(dependent)
            if needs is not None and number in needs:
                needs.remove(number)
                if dependent and not needs:
                    self.ready.append(dependent)

    def runnable_cleanups(self) -> list[int]:
        """Return the cleanup steps that can start now. A cleanup step is a step that runs even if its dependencies
        fail.

        Call this only when no other step can run.
        """
        # A cleanup step that depends, directly or indirectly, on another waiting cleanup step is not returned yet.
        waiting = set[int]()
        for number in sorted(self.blocked):
            if not waiting.isdisjoint(self.blocked[number]) or number in self.cleanups:
                waiting.add(number)
        return [other for other in self.cleanups if other in self.blocked and waiting.isdisjoint(self.blocked[other])]


def record_of(shard: Shard, job: JobId) -> JobRecord:
    """Return the `JobRecord` of a job that belongs to a workflow. The job must be unfinished or a dead letter."""
    return shard.record(job) or shard.dead[job]


def _never_started(record: JobRecord) -> bool:
    """Return whether this workflow step failed before it could start, and is now queued for a retry."""
    return record.state is JobState.READY and record.outcome is not None and could_not_start(record.outcome.failure)


def could_not_start(failure: Failure | None) -> bool:
    """Return whether `failure` means that a workflow step could not be started."""
    # Task code could raise an exception that is also named "CanNotBegin". Only such a failure has a traceback.
    return failure is not None and failure.kind == CANNOT_START and not failure.traceback


def step_of(shard: Shard, job: JobId) -> StepSpec:
    step = record_of(shard, job).header.step
    if step is None:
        raise Bug(f"job {job:032x} is not part of a workflow")
    return step


def result_of(record: JobRecord) -> bytes:
    return ENCODED_NONE if record.outcome is None else record.outcome.result


def can_run(record: JobRecord) -> bool:
    return not (record.is_waiting_step or record.is_completed_step or record.state is JobState.DEAD)


def describe_failure(shard: Shard, flow: JobId, graph: WorkflowGraph) -> Failure:
    """Build the `Failure` of a failed workflow. Its message names the first failed step and that step's error."""
    dead = [record for job in shard.steps.jobs[flow] if (record := shard.dead.get(job)) is not None and job != flow]
    if not dead:
        missing = sorted(number for number in step_of(shard, flow).needs if number not in graph.jobs)
        step_name = f"step {missing[0]}" if missing else "a step"
        return Failure(
            STEP_FAILED, f"{step_name} was cancelled or discarded, or it was an at-most-once job and its worker died"
        )
    first = min(dead, key=lambda record: (record.ended_at_ms, step_of(shard, record.job).number))
    failure = None if first.outcome is None else first.outcome.failure
    reason = "unknown error" if failure is None else f"{failure.kind}: {failure.message}"
    text = f"{first.header.task} ({format_job_id(first.job)}) failed: {reason}"
    return Failure(STEP_FAILED, text, "" if failure is None else failure.traceback)
