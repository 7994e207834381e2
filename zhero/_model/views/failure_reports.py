"""Reporting of job failures to error trackers such as Sentry, for the failures that middleware cannot catch.

Middleware catches only the exceptions that a task raises in the node's process. It does not catch timeouts, errors in
child processes, or the loss of a job when its node dies.

Exactly one node reports each failure. A failed run is reported by the node that ran the job. A crashed or lost job is
reported by the node that stores the job (its primary), because the node that ran the job may be dead.
"""

from __future__ import annotations

from collections.abc import Callable

from zhero._system.diagnostics.logger import LOG
from zhero._system.lazy_dataclass import dataclass

from ..schema.events import JobFinished
from ..schema.ids import display_id
from ..schema.payloads import CarriedHeaders
from ..schema.values import Disposition, Failure, Run, RunReport, Status, was_failed_by_primary

JOB_FINISHED = "zhero_job_finished"
"""The name of the attribute that zhero sets on each log record about a finished job.

This module already reports failed jobs to error trackers. A tracker that also collects log records can skip the records
with this attribute, so that it does not report the same failure twice.
"""

_REPORTED_BY_PRIMARY = {
    Status.CRASHED: Failure("JobCrashed", "the process that ran the job died"),
    Status.LOST: Failure("JobLost", "the job was lost when its node died, and will not run again"),
}


@dataclass(frozen=True, slots=True)
class FailureReport:
    """A description of a failed run or job, for an error tracker. The texts in `failure` are already redacted."""

    task: str
    job_id: str
    attempt: int
    failure: Failure
    headers: CarriedHeaders = ()


# The reporters are registered for the whole process, because the clients of error trackers are process-wide too.
REPORTERS: set[Callable[[FailureReport], None]] = set()


def report_run(run: Run, finished: RunReport) -> None:
    """Report a finished run of a job on this node to the error trackers, if the run failed."""
    status, failure = finished.outcome.status, finished.outcome.failure
    if failure is None:
        return
    if finished.disposition is Disposition.DEAD:
        should_report = status is not Status.DISCARDED and status not in _REPORTED_BY_PRIMARY
    else:
        # A task that raises `Retry` has not failed until it runs out of retries.
        is_requested = failure.kind == "Retry" or (status is Status.FAILED and not failure.traceback)
        should_report = finished.disposition is Disposition.RETRY and not is_requested
    if should_report:
        header = run.header
        _send(FailureReport(header.task, display_id(run.job, header.key), run.attempt, failure, header.carried))


def report_finished(event: JobFinished) -> None:
    """Report a job to the error trackers if it crashed, was lost, or is a step that its workflow rejected.

    The node that stores the job (its primary) calls this function when the job has finished.
    """
    # No worker has reported the failure of a workflow step that could not start, or whose result is unusable.
    default = event.failure if was_failed_by_primary(event.failure) else _REPORTED_BY_PRIMARY.get(event.status)
    if default is not None:
        _send(FailureReport(event.task, display_id(event.job, event.key), event.attempt, event.failure or default))


def _send(report: FailureReport) -> None:
    for reporter in tuple(REPORTERS):
        try:
            reporter(report)
        except Exception:  # A broken tracker must not stop the node.
            LOG.exception("! could not report a job failure task=%s", report.task)
