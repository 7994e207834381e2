"""The dependency graph of a running workflow: which steps are ready, blocked, active or finished.

The graph is a cache that is derived from the jobs of the workflow. It is updated in place when a step succeeds or
fails, and rebuilt after any other change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from ...errors import Bug
from ..jobs.shard import Shard
from ..schema.records import JobRecord
from ..schema.values import ENCODED_NONE, Failure, JobId, JobState, StepSpec, format_job_id

STEP_FAILED = "StepFailed"
"""The failure kind of a workflow in which a step has failed."""
CAN_NOT_BEGIN = "CanNotBegin"
"""The failure kind of a step whose inputs are not valid."""


class Graph:
    """The state of one workflow. Steps are identified by number, and step 0 is the root job.

    Attributes:
        jobs: The job of each step that is still in the shard.
        active: The jobs that are running or can run.
        finished: The jobs that have succeeded or are dead letters.
        dependents: For each step, the steps that depend on it.
        blocked: For each waiting step, the dependencies that have not succeeded yet.
        elements: For each mapped step, the jobs of all its elements, and those that have not succeeded yet.
        cleanups: The steps that run even if their dependencies fail.
        ready: The steps that can start now.
        unqueued_elements: For each mapped step, the elements that have no job yet, in reverse order.
    """

    __slots__ = (
        *("active", "clean_ups", "coming", "elements", "ended"),
        *("jobs", "needed", "open", "ready", "shard"),
    )

    def __init__(self, shard: Shard, flow: JobId) -> None:
        self.shard = shard
        self.jobs: dict[int, JobId] = {}
        self.active: set[JobId] = set()
        self.ended: set[JobId] = set()
        self.needed: dict[int, list[int]] = {}
        self.open: dict[int, set[int]] = {}
        self.elements: dict[int, tuple[list[JobId], set[JobId]]] = {}
        self.clean_ups: set[int] = set()
        self.ready: deque[int] = deque()
        self.coming: dict[int, list[tuple[JobId, bytes]]] = {}
        self._look(flow)

    def _look(self, flow: JobId) -> None:
        """Build the graph from the jobs of `flow` that are in the shard."""
        shard = self.shard
        records = [record_of(shard, job) for job in shard.steps.jobs[flow]]
        steps = {step.number: it for it in records if (step := it.header.step) is not None and not step.is_element}
        for number, record in steps.items():
            step = record.header.step
            assert step is not None
            self.jobs[number] = record.job
            if number and not (record.is_waiting_step or _never_began(record)):
                (self.ended if record.is_completed_step or record.state is JobState.DEAD else self.active).add(
                    record.job
                )
                continue
            self.open[number] = {it for it in step.needs if it not in steps or not steps[it].is_completed_step}
            for needed in step.needs:
                self.needed.setdefault(needed, []).append(number)
            if step.always:
                self.clean_ups.add(number)
        for record in records:
            if record.header.step is not None and record.header.step.is_element:
                (self.ended if record.is_completed_step or record.state is JobState.DEAD else self.active).add(
                    record.job
                )
        self.ready.extend([number for number, needs in self.open.items() if number and not needs])

    def hear(self, flow: JobId, news: Iterable[JobId]) -> list[JobRecord] | None:
        """Update the graph for the jobs that have changed, and return the records of those that succeeded.

        Return None if a change cannot be applied in place, so that the graph must be rebuilt.
        """
        shard, succeeded = self.shard, list[JobRecord]()
        for job in news:
            if job not in shard or job == flow:
                return None
            record = record_of(shard, job)
            if record.is_waiting_step:
                return None
            is_over = record.is_completed_step or record.state is JobState.DEAD
            if job in (self.ended if is_over else self.active):
                continue
            if not is_over or job not in self.active:
                return None
            if record.is_completed_step:
                succeeded.append(record)
            self.end(job)
        return succeeded

    def end(self, job: JobId) -> None:
        """Move a job from the active jobs to the finished jobs."""
        self.active.discard(job)
        self.ended.add(job)

    def on_success(self, number: int) -> None:
        """Unblock the steps that depend on step `number`, which has succeeded."""
        for waiting in self.needed.get(number, ()):
            needs = self.open.get(waiting)
            if needs is not None and number in needs:
                needs.remove(number)
                if waiting and not needs:
                    self.ready.append(waiting)

    def to_clean_up(self) -> list[int]:
        """Return the cleanup steps to start when no other step can run.

        A cleanup step that depends on another waiting cleanup step, directly or not, is left for later.
        """
        waits = set[int]()
        for number in sorted(self.open):
            if not waits.isdisjoint(self.open[number]) or number in self.clean_ups:
                waits.add(number)
        return [it for it in self.clean_ups if it in self.open and waits.isdisjoint(self.open[it])]


def record_of(shard: Shard, job: JobId) -> JobRecord:
    """Return the record of a live workflow job or of its dead letter. Workflow jobs are never packed."""
    return shard.record(job) or shard.dead[job]


def _never_began(record: JobRecord) -> bool:
    """Return whether a step is being retried after it failed because of invalid inputs."""
    return record.state is JobState.READY and record.outcome is not None and could_not_start(record.outcome.failure)


def could_not_start(failure: Failure | None) -> bool:
    """Return whether the flow failed a step without running it. An exception of the same name has a traceback."""
    return failure is not None and failure.kind == CAN_NOT_BEGIN and not failure.traceback


def step_of(shard: Shard, job: JobId) -> StepSpec:
    step = record_of(shard, job).header.step
    if step is None:
        raise Bug(f"job {job:032x} is not part of a workflow")
    return step


def result_of(record: JobRecord) -> bytes:
    return ENCODED_NONE if record.outcome is None else record.outcome.result


def can_run(record: JobRecord) -> bool:
    return not (record.is_waiting_step or record.is_completed_step or record.state is JobState.DEAD)


def why_failed(shard: Shard, flow: JobId, it: Graph) -> Failure:
    """Return the failure of a workflow, which names the step that failed first and its error."""
    dead = [record for job in shard.steps.jobs[flow] if (record := shard.dead.get(job)) is not None and job != flow]
    if not dead:
        gone = sorted(number for number in step_of(shard, flow).needs if number not in it.jobs)
        which = f"step {gone[0]}" if gone else "a step"
        return Failure(
            STEP_FAILED, f"{which} was cancelled or discarded, or it was an at-most-once job and its worker died"
        )
    first = min(dead, key=lambda record: (record.ended_at_ms, step_of(shard, record.job).number))
    failure = None if first.outcome is None else first.outcome.failure
    what = "unknown error" if failure is None else f"{failure.kind}: {failure.message}"
    text = f"{first.header.task} ({format_job_id(first.job)}) failed: {what}"
    return Failure(STEP_FAILED, text, "" if failure is None else failure.traceback)
