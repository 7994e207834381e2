"""Checks that exactly the jobs that fail for good get a job of their `on_failure` task (guarantees P1 and P3).

A job fails for good if it is marked as failed or is lost. A job that succeeds, expires or is cancelled does not.
"""

from collections import Counter
from collections.abc import Iterable

from zhero._model.codec.values import decode
from zhero._model.schema.entries import Done, Imported, MarkedFailed, Put
from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.values import Status, TaskSpec

from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .job_history import JobHistories, JobHistory


class FailureHandlerChecker:
    """A checker that verifies the option `on_failure`, and creates the histories of the handler jobs."""

    def __init__(self, specs: Iterable[TaskSpec], histories: JobHistories, coverage: Counter[str]) -> None:
        self._handlers = {spec.name: spec.on_failure.task for spec in specs if spec.on_failure is not None}
        self._histories = histories
        self._coverage = coverage
        self._handler_jobs: dict[JobId, list[JobId]] = {}  # by failed job

    def is_handler(self, task: str) -> bool:
        return task in self._handlers.values()

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check that a step adds one handler job for each failure that it records, and no other handler job.

        Raises:
            InvariantViolation: A handler job is missing, or has no cause.
        """
        if not self._handlers:
            return
        failed: dict[str, JobHistory] = {}
        added: list[tuple[JobId, str, str]] = []  # the job, its task, and its argument `job_id`
        for _, entry in step.entries:
            if isinstance(entry, Put) and self.is_handler(entry.header.task):
                added += [(job, entry.header.task, decode(params)["job_id"]) for job, params in entry.jobs]
            elif isinstance(entry, MarkedFailed | Done):
                histories = filter(None, map(self._histories.jobs.get, _failed_jobs(entry)))
                failed.update((format_job_id(item.job), item) for item in histories if item.task in self._handlers)
            elif isinstance(entry, Imported):  # A merge has copied these failures from the shard that has handled them.
                for record in entry.chunk.dead:
                    failed.pop(format_job_id(record.job), None)
        for job, task, failed_id in added:
            history = failed.pop(failed_id, None)
            if history is None or self._handlers[history.task] != task:
                raise InvariantViolation(f"P3: {task} was enqueued for a job that has not failed for good", job)
            self._record_handler_job(history, job, task, step.at_us)
        for history in failed.values():
            # A job can fail again with the same attempt number, if its id is reused or it has two primaries.
            if not any(node.engine.status.shards.find_job(job) for job in self._handler_jobs.get(history.job, ())):
                raise InvariantViolation("P1: a job failed for good, but its handler was not enqueued", history.job)

    def _record_handler_job(self, failed: JobHistory, job: JobId, task: str, at_us: int) -> None:
        self._coverage["failure handler enqueued"] += 1
        self._handler_jobs.setdefault(failed.job, []).append(job)
        history = self._histories.jobs.get(job)
        if history is None:
            self._histories.jobs[job] = JobHistory(job, task, "any")
        else:  # Each further failure allows one more run, as the retry of a failed job does.
            history.revivals_us.append(at_us)

    def check_failed_jobs(self, live_nodes: list[SimNode]) -> None:
        """Check that no fault has separated a failed job from its handler job. Call this when all jobs have finished.

        Raises:
            InvariantViolation: A failed job has survived, but its handler job has disappeared without running.
        """
        if self._coverage["journal damaged"]:
            return  # Damage can destroy any part of a journal.
        for job in [job for node in live_nodes for log in node.engine.status.shards for job in log.shard.dead]:
            handlers = [self._histories.jobs[handler] for handler in self._handler_jobs.get(job, ())]
            if handlers and not any(self._is_accounted_for(handler, live_nodes) for handler in handlers):
                raise InvariantViolation("P1: a failed job has survived, but its handler job is lost", job)

    def _is_accounted_for(self, handler: JobHistory, live_nodes: list[SimNode]) -> bool:
        is_queued = any(node.engine.status.shards.find_job(handler.job) for node in live_nodes)
        return bool(handler.runs or handler.finishes or handler.cancel_requested_us) or is_queued


def _failed_jobs(entry: MarkedFailed | Done) -> list[JobId]:
    if isinstance(entry, MarkedFailed):
        return [] if entry.outcome.is_expired else [entry.job]  # An expired step is kept, but has not failed.
    return [job for job, outcome in zip(entry.jobs, entry.outcomes, strict=True) if outcome.status is Status.LOST]
