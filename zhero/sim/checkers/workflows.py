"""The conditions under which a cleanup step of a workflow may start."""

from __future__ import annotations

from ...core.schema.ids import JobId
from ...core.schema.values import Status
from .job_history import JobHistories, JobHistory, ObservedRun


def find_unfinished_run(histories: JobHistories, cleanup: JobHistory) -> ObservedRun | None:
    """Return a run in progress that the cleanup step should have waited for, or None."""
    steps = _steps_of(histories, cleanup)
    # A retry can start a step again while a cleanup step is waiting for a worker.
    if any(step.revival_requested_us for step in steps):
        return None
    later: set[JobId] = set()  # the cleanup steps, and the steps that depend on them
    for step in steps:
        if step.is_cleanup or not later.isdisjoint(step.needs):
            later.add(step.job)
    runs = [run for step in steps if step.job not in later for run in step.runs]
    return next((run for run in runs if not run.ended_us and not run.node.has_exited), None)


def has_failed_step(histories: JobHistories, cleanup: JobHistory) -> bool:
    """Return whether another step of the cleanup step's workflow has finished without success."""
    finishes = [finish for step in _steps_of(histories, cleanup) if step is not cleanup for finish in step.finishes]
    return any(finish.event.status is not Status.SUCCEEDED for finish in finishes)


def _steps_of(histories: JobHistories, step: JobHistory) -> list[JobHistory]:
    return [histories.jobs[job] for job in histories.jobs[step.flow].steps]
