"""An index that lists the jobs of each workflow and tracks which of these jobs have changed recently.

A workflow is stored as one root job, plus one job for each step. Each step's job lists the step's dependencies and
inputs (`StepSpec`).

The index contains no data of its own. Every replica builds the index from the jobs, so the index survives a failover.
`dispatch/workflows/runner.py` uses the index to find the steps that can start.
"""

from collections.abc import Mapping
from itertools import islice

from zhero._model.schema.ids import JobId, step_id
from zhero._model.schema.limits import STEPS_MAX_COUNT
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import JobState, ProgressReport
from zhero._model.schema.workflows import StepSpec

SHOWN_TASKS_MAX_COUNT = 3
"""Maximum number of task names that a job listing shows as the dependencies of a waiting workflow step."""
SCANNED_STEPS_MAX_COUNT = 100
"""The maximum number of dependencies to examine when a job listing shows what a workflow step is waiting for."""
_IDLE = (JobState.WAITING, JobState.COMPLETED)


class FlowSize:
    """The amount of data that a workflow holds in jobs that cannot run at the moment.

    Attributes:
        dead_bytes: The size of the failed jobs.
        removed_tasks: The task of each step, by number, that has left this replica. Snapshots do not include it.
        element_bytes: For each mapped step, by number, the size of its completed elements.
    """

    __slots__ = ("_counted", "_positions", "dead_bytes", "element_bytes", "removed_tasks")

    def __init__(self) -> None:
        self.dead_bytes = 0
        self.removed_tasks: dict[int, str] = {}
        self.element_bytes: dict[int, int] = {}
        self._counted: dict[JobId, tuple[JobState, int]] = {}
        self._positions: dict[int, dict[JobId, int]] = {}

    def position_of(self, job: JobId, step: StepSpec) -> int:
        """Return the position of an element's job in the list of its mapped step."""
        # Only the job's id contains the position, as part of a hash.
        positions = self._positions.setdefault(step.number, {})
        while job not in positions and (count := len(positions)) < STEPS_MAX_COUNT:
            positions[step_id(step.flow, step.number, count)] = count
        return positions.get(job, STEPS_MAX_COUNT)

    def update(self, record: JobRecord, step: StepSpec, state: JobState) -> None:
        """Count a job of the workflow in its new `state`."""
        if record.job in self._counted:
            old_state, old_size = self._counted.pop(record.job)
            self._add(step, old_state, -old_size)
        if state in (JobState.DEAD, JobState.COMPLETED):
            size = record.failed_job_size if state is JobState.DEAD else record.size
            self._counted[record.job] = state, size
            self._add(step, state, size)

    def _add(self, step: StepSpec, state: JobState, size: int) -> None:
        if state is JobState.DEAD:
            self.dead_bytes += size
        if step.is_element and state is JobState.COMPLETED:
            self.element_bytes[step.number] = self.element_bytes.get(step.number, 0) + size


class StepIndex:
    """The jobs of a shard that belong to workflows. A workflow is identified by its root job.

    Attributes:
        jobs: The live jobs and failed jobs of each workflow, including the root job.
        sizes: The amount of data that each workflow holds.
        completed: The steps that have succeeded and keep their results for later steps.
        changed: The jobs of each workflow that were added, finished or removed since the primary last processed them.
        deferred: The workflows with steps that must be started or removed later.
        graphs: The primary's cached `WorkflowGraph` of each workflow. It is deleted with the workflow or the shard.
    """

    __slots__ = ("changed", "completed", "deferred", "graphs", "jobs", "sizes")

    def __init__(self) -> None:
        self.jobs: dict[JobId, dict[JobId, None]] = {}
        self.sizes: dict[JobId, FlowSize] = {}
        self.completed: dict[JobId, None] = {}
        self.changed: dict[JobId, dict[JobId, None]] = {}
        self.deferred: dict[JobId, None] = {}
        self.graphs: dict[JobId, object] = {}

    def update(self, record: JobRecord) -> None:
        """Update the index for a job or failed job that is new or has changed. Jobs outside workflows are ignored."""
        step = record.header.step
        if step is None:
            return
        if step.flow not in self.jobs:
            self.jobs[step.flow], self.sizes[step.flow] = {}, FlowSize()
        self.jobs[step.flow][record.job] = None
        self._set_state(record, step, record.state)

    def remove(self, record: JobRecord) -> None:
        """Remove a job from the index after the job has left the shard."""
        step = record.header.step
        if step is None or record.job not in self.jobs.get(step.flow, ()):
            return
        del self.jobs[step.flow][record.job]
        self.sizes[step.flow].removed_tasks[step.number] = record.header.task
        self._set_state(record, step, JobState.ABSENT)
        if not self.jobs[step.flow]:
            del self.jobs[step.flow], self.sizes[step.flow], self.changed[step.flow]
            self.graphs.pop(step.flow, None)

    def _set_state(self, record: JobRecord, step: StepSpec, state: JobState) -> None:
        self.changed.setdefault(step.flow, {})[record.job] = None
        self.sizes[step.flow].update(record, step, state)
        if state is JobState.COMPLETED:
            self.completed[record.job] = None
        else:
            self.completed.pop(record.job, None)

    def order_of(self, record: JobRecord) -> int:
        """Return a key that sorts the jobs of a workflow by step and list position. It is 0 for all other jobs."""
        step = record.header.step
        if step is None:
            return 0
        position = self.sizes[step.flow].position_of(record.job, step) if step.is_element else 0
        return step.number * (STEPS_MAX_COUNT + 1) + position

    def awaited_tasks(self, record: JobRecord, live: Mapping[JobId, JobRecord]) -> tuple[str, ...]:
        """Return the names of the tasks that a workflow job is waiting for. Job listings show these names.

        A step waits for its unfinished dependencies. The root job of a workflow waits for the steps that are in
        progress.
        """
        step = record.header.step
        if step is None or record.state is not JobState.WAITING:
            return ()
        if step.number:
            jobs = [step_id(step.flow, number) for number in step.needs[:SCANNED_STEPS_MAX_COUNT]]
            found = [live[job] for job in jobs if job in live and live[job].state is not JobState.COMPLETED]
        else:
            found = [live[job] for job in self.jobs[step.flow] if job in live and live[job].state not in _IDLE]
        return tuple(islice(dict.fromkeys(other.header.task for other in found), SHOWN_TASKS_MAX_COUNT))

    def progress(self, flow: JobId) -> ProgressReport:
        """Return how many jobs of the workflow `flow` have succeeded, and how many of its jobs exist so far."""
        jobs = self.jobs[flow].keys()
        return ProgressReport(len(jobs & self.completed.keys()), len(jobs) - 1)
