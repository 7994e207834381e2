"""The view of a job that has finished, and of which the cluster keeps only the outcome."""

from __future__ import annotations

from ..core.schema.values import Outcome
from .models import JobView, as_finished


def finished_view(job_id: str, task: str, outcome: Outcome, previous: JobView | None) -> JobView:
    """Return the final view of a job. `previous` is its last view before it finished, if the caller has one."""
    return as_finished(previous or JobView(job_id, task), outcome.status_name, outcome.failure)
