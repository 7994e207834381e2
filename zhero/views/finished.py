"""The view of a job that has finished, and of which the cluster keeps only the outcome."""

from __future__ import annotations

from dataclasses import replace

from ..core.schema.values import Outcome
from .models import JobView


def finished_view(job_id: str, task: str, outcome: Outcome, previous: JobView | None) -> JobView:
    """Return the final view of a job. `previous` is its last view before it finished, if the caller has one."""
    status, failure = outcome.status_name, outcome.failure
    return replace(
        previous or _blank_view(job_id, task),
        state=status,
        status=status,
        queue=None,
        error=None if failure is None else f"{failure.kind}: {failure.message}",
        traceback=None if failure is None else failure.traceback or None,
        progress=None,
        waits_for=(),
        reason=None,
    )


def _blank_view(job_id: str, task: str) -> JobView:
    return JobView(
        id=job_id,
        name=task,
        scope="any",
        params={},
        state="",
        queue=None,
        priority=0,
        attempt=0,
        tries=0,
        enqueued_at=None,
        run_at=None,
        started_at=None,
        node=None,
        parent=None,
        number=0,
        status=None,
        error=None,
        traceback=None,
    )
