"""Checks that exactly the jobs that are cancelled while they are suspended get a cleanup job (guarantees P1 and P3).

The checker follows each log's entries. It accepts either outcome for a job that a log has only imported.
"""

from collections import Counter

from zhero._core.replication.log import ShardLog
from zhero._model.rules.search import is_suspension
from zhero._model.schema.cleanups import is_cleanup
from zhero._model.schema.effects import Emit
from zhero._model.schema.entries import CheckpointSaved, Done, Entry, Imported, MarkedFailed, Put, Replaced, RetryAt
from zhero._model.schema.events import JobFinished
from zhero._model.schema.idempotency import idempotency_key_of
from zhero._model.schema.ids import JobId, cleanup_job_id
from zhero._model.schema.members import ShardId
from zhero._model.schema.values import STEP_RECORD_PREFIX, Status

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .checkpoints import CheckpointChecker
from .job_history import JobHistories, JobHistory, runs_again
from .losses import LossChecker


class CleanupChecker:
    """A checker that verifies cleanup jobs, and creates their histories."""

    def __init__(
        self, histories: JobHistories, checkpoints: CheckpointChecker, losses: LossChecker, coverage: Counter[str]
    ) -> None:
        self._histories = histories
        self._checkpoints = checkpoints
        self._losses = losses
        self._coverage = coverage
        self._suspended: dict[tuple[ShardId, JobId], tuple[bool, int]] = {}  # with the time of the deciding entry
        self._cancelled: dict[JobId, JobHistory] = {}  # by cleanup job

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check the jobs that a step cancels. Call this before the step is recorded in the histories.

        Raises:
            InvariantViolation: A cleanup job is missing, or has no cause.
        """
        logs: dict[str, ShardLog] = {log.name: log for log in node.engine.status.shards} if step.entries else {}
        added: dict[JobId, Put] = {}
        for name, entry in step.entries:
            log = logs.get(name)
            if isinstance(entry, Put) and is_cleanup(entry.header):
                added.update((job, entry) for job, _ in entry.jobs)
            elif isinstance(entry, Done):
                for job, outcome in zip(entry.jobs, entry.outcomes, strict=True):
                    state = self._suspended.pop((log.id, job), None) if log else None
                    if outcome.status is Status.CANCELLED and job in self._histories.jobs:
                        self._check_cancelled(self._histories.jobs[job], state, added, step)
            elif log and isinstance(entry, RetryAt) and is_suspension(entry.outcome.failure):
                self._suspended.pop((log.id, entry.job), None)
                if (record := log.shard.jobs.peek_record(entry.job)) is not None:
                    needs_cleanup = record.checkpoint.startswith(STEP_RECORD_PREFIX) and not is_cleanup(record.header)
                    self._suspended[log.id, entry.job] = needs_cleanup, step.at_us
            elif log:
                self._follow(log.id, entry, step.at_us)
        for job in added:
            raise InvariantViolation("P3: a cleanup job was enqueued, but no suspended job was cancelled", job)

    def _follow(self, log: ShardId, entry: Entry, at_us: int) -> None:
        if isinstance(entry, Imported):
            for job in (*entry.chunk.jobs, *[progress.job for progress in entry.chunk.progress]):
                self._suspended.pop((log, job), None)
        elif isinstance(entry, RetryAt) and entry.outcome.failure is None:  # an interruption
            self._suspended.pop((log, entry.job), None)
        elif isinstance(entry, RetryAt | Replaced | MarkedFailed | CheckpointSaved):
            self._suspended[log, entry.job] = False, at_us

    def _check_cancelled(
        self, history: JobHistory, state: tuple[bool, int] | None, added: dict[JobId, Put], step: TraceStep
    ) -> None:
        is_suspended, since_us = state or (None, 0)
        if any(run.ended_us > since_us and runs_again(run.report) for run in history.runs):
            is_suspended = None  # The report of that run may have ended the job.
        cleanups = {cleanup_job_id(idempotency_key_of(item.run)): item.run for item in history.runs}
        for job in filter(added.__contains__, cleanups):
            if is_suspended is False:
                raise InvariantViolation("P3: a job that was not suspended got a cleanup job", history.job)
            if (put := added.pop(job)).jobs != [(job, cleanups[job].params)] or not put.checkpoint:
                raise InvariantViolation("P3: a cleanup job lacks the arguments or the steps of its job", history.job)
            self._record(history, job, put, step.at_us)
        # A merge copies the end of a job without announcing it, and takes the cleanup job from the other shard.
        events = [effect.event for effect in step.effects if isinstance(effect, Emit)]
        is_announced = any(isinstance(event, JobFinished) and event.job == history.job for event in events)
        if is_suspended and is_announced and not history.was_erased and self._cancelled.keys().isdisjoint(cleanups):
            raise InvariantViolation("P1: a suspended job was cancelled, but got no cleanup job", history.job)

    def _record(self, cancelled: JobHistory, job: JobId, put: Put, at_us: int) -> None:
        self._coverage["cleanup job enqueued"] += 1
        self._checkpoints.on_inherited(job, put.checkpoint)
        # A second copy gets no history of its own, so only a fault excuses a second run.
        self._histories.jobs.setdefault(job, JobHistory(job, put.header.task, "any", accepted_us=at_us))
        self._cancelled[job] = cancelled

    def check_none_lost(self, live_nodes: list[SimNode]) -> None:
        """Check that no fault has kept a cancellation without its cleanup job. Call this when all jobs have finished.

        Raises:
            InvariantViolation: A cleanup job has disappeared without running.
        """
        for job, cancelled in self._cancelled.items():
            history = self._histories.jobs[job]
            is_stored = any(
                node.engine.status.shards.find_job(it) for node in live_nodes for it in (job, cancelled.job)
            )
            # If the cancellation itself was lost, the job has gone on.
            has_gone_on = len(cancelled.finishes) > 1 or any(it.at_us > history.accepted_us for it in cancelled.runs)
            if history.runs or history.finishes or is_stored or has_gone_on:
                continue
            if not (self._losses.may_be_lost(history) or self._losses.may_be_lost(cancelled)):
                raise InvariantViolation("P1: a job stays cancelled, but its cleanup job is lost", cancelled.job)
            count_exemption(self._coverage, "a cleanup job was lost", "every copy was destroyed")
