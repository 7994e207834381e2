"""An index that lists the jobs of each workflow and tracks which of these jobs have changed recently.

A workflow is stored as one root job, plus one job for each step. Each step's job lists the step's dependencies and
inputs (`StepSpec`).

The index contains no data of its own. Every replica builds the index from the jobs, so the index survives a failover.
`dispatch/flows.py` uses the index to find the steps that can start.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

from ..schema.ids import JobId, step_id
from ..schema.records import JobRecord
from ..schema.values import JobState, Progress

SHOWN_TASKS_MAX_COUNT = 3
"""Maximum number of task names that a job listing shows as the dependencies of a waiting workflow step."""
SCANNED_STEPS_MAX_COUNT = 100
"""The maximum number of dependencies to examine when a job listing shows what a workflow step is waiting for."""


class StepIndex:
    """The jobs of a shard that belong to workflows. A workflow is identified by its root job.

    Attributes:
        jobs: The live jobs and dead letters of each workflow, including the root job.
        completed: The steps that have succeeded and keep their results for later steps.
        changed: The jobs of each workflow that were added, finished or removed since the primary last processed them.
        deferred: The workflows with work that did not fit into the last loop iteration.
    """

    __slots__ = ("changed", "completed", "deferred", "jobs")

    def __init__(self) -> None:
        self.jobs: dict[JobId, dict[JobId, None]] = {}
        self.completed: dict[JobId, None] = {}
        self.changed: dict[JobId, dict[JobId, None]] = {}
        self.deferred: dict[JobId, None] = {}

    def update(self, record: JobRecord) -> None:
        """Update the index for a job or dead letter that is new or has changed. Jobs outside workflows are ignored."""
        step = record.header.step
        if step is None:
            return
        self.jobs.setdefault(step.flow, {})[record.job] = None
        self.changed.setdefault(step.flow, {})[record.job] = None
        if record.is_completed_step:
            self.completed[record.job] = None
        else:
            self.completed.pop(record.job, None)

    def awaited_tasks(self, record: JobRecord, live: Mapping[JobId, JobRecord]) -> tuple[str, ...]:
        """Return the names of the tasks that a workflow job is waiting for. Job listings show these names.

        A step waits for its unfinished dependencies. The root job of a workflow waits for the steps that are in
        progress.
        """
        step = record.header.step
        if step is None or not record.is_waiting_step:
            return ()
        if step.number:
            jobs = [step_id(step.flow, number) for number in step.needs[:SCANNED_STEPS_MAX_COUNT]]
            found = [live[job] for job in jobs if job in live and not live[job].is_completed_step]
        else:
            found = [live[job] for job in self.jobs[step.flow] if job in live]
            found = [
                other
                for other in found
                if other.state is not JobState.DELAYED or not (other.is_waiting_step or other.is_completed_step)
            ]
        return tuple(islice(dict.fromkeys(other.header.task for other in found), SHOWN_TASKS_MAX_COUNT))

    def progress(self, flow: JobId) -> Progress:
        """Return how many jobs of the workflow `flow` have succeeded, and how many of its jobs exist so far."""
        jobs = self.jobs[flow].keys()
        return Progress(len(jobs & self.completed.keys()), len(jobs) - 1)

    def remove(self, record: JobRecord) -> None:
        """Remove a job from the index after the job has left the shard."""
        step = record.header.step
        if step is None:
            return
        self.completed.pop(record.job, None)
        jobs = self.jobs.get(step.flow)
        if jobs is None or record.job not in jobs:
            return
        del jobs[record.job]
        if jobs:
            self.changed.setdefault(step.flow, {})[record.job] = None
        else:
            del self.jobs[step.flow]
            self.changed.pop(step.flow, None)
