"""Routing of worker reports to this node's shards, and of finished jobs to the components that need them.

A report comes from this node's executor or from another member. It is applied only if this node is the active primary
of the shard that it names, but the window in it always counts. When a job finishes, this module updates the counters,
emits the event, and notifies waiting callers, broadcasts and schedules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from ..jobs.shard import Shard
from ..membership.roster import Roster
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.facts import DeadLetterDropped, JobFinished
from ..schema.messages import AssignmentsMissing, CannotStop, ReturnJobs, RunsFinished, RunsObsolete, RunsStarted
from ..schema.records import FinishedBatch
from ..schema.validation import is_valid_progress
from ..schema.values import Header, Incarnation, JobId, Outcome, Progress, RunReport, ShardId, Status
from .dispatcher import Dispatcher
from .fanout import FanOut
from .graph import could_not_start
from .scheduler import Schedule
from .verdicts import Verdicts
from .waiters import Waiters

EARLY_MS = 5_000
"""Time after a member joins during which it may still be about to hand a shard to this node."""


class Results:
    """The component that passes reports to their shards, and announces finished jobs.

    Args:
        backups: The number of backups that must have a result before waiting callers receive it.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        verdicts: Verdicts,
        dispatcher: Dispatcher,
        waiters: Waiters,
        broadcast: FanOut,
        schedule: Schedule,
        outbox: Outbox,
        backups: int,
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._verdicts = verdicts
        self._dispatcher = dispatcher
        self._waiters = waiters
        self._fanout = broadcast
        self._schedule = schedule
        self._outbox = outbox
        self._backups = backups
        self._early: list[tuple[Incarnation, RunsFinished]] = []
        self._early_until_ms: int | None = None  # None if there are no early reports

    # --- reports from the local executor ------------------------------------------------------------------------------

    def on_own_started(self, jobs: Sequence[JobId], now_ms: int) -> None:
        """Record that `jobs`, from this node's own shards, have started on this node."""
        for log in self._shards:
            self._verdicts.on_started(log, self._roster.mine.life, jobs, now_ms)

    def on_own_progress(self, told: Mapping[JobId, Progress]) -> None:
        """Record the progress of jobs from this node's own shards that run on this node."""
        for log in self._shards:
            for job, progress in told.items():
                log.shard.note_progress(job, self._roster.mine.life, progress)

    def on_own(self, reports: Mapping[ShardId, list[RunReport]], now_ms: int) -> None:
        """Apply the reports of runs that finished on this node, grouped by shard."""
        for name, ended in reports.items():
            log = self._shards.deciding(name)
            if log is not None:
                self._verdicts.on_reports(log, self._roster.mine.life, ended, now_ms)

    # --- reports from other workers -----------------------------------------------------------------------------------

    def on_began(self, sender: Incarnation, message: RunsStarted, now_ms: int) -> None:
        log = self._shards.deciding(message.shard_id)
        if log is None:
            return
        self._verdicts.on_started(log, sender, message.jobs, now_ms)
        for job, progress in zip(message.jobs, message.progress, strict=False):
            if is_valid_progress(progress):
                log.shard.note_progress(job, sender, progress)
        others = [job for job in message.jobs if self._is_anothers(log.shard, job, sender)]
        if others:
            self._outbox.send_reliable(sender, RunsObsolete(message.shard_id, others), 60 + 20 * len(others))

    def _is_anothers(self, shard: Shard, job: JobId, executor: Incarnation) -> bool:
        """Return whether `worker` is running a job that is no longer assigned to it.

        An unknown job is not obsolete, because its shard may be on its way to this node.
        """
        record = shard.record(job)
        return (record is None or record.worker != executor) and _is_known(shard, job)

    def on_reported(self, sender: Incarnation, message: RunsFinished, now_ms: int) -> None:
        self._dispatcher.on_window(sender, message.window, now_ms)
        log = self._shards.get(message.shard_id)
        if log is None:
            return
        if log.frozen:
            for report in message.reports:
                _hold_back(log, sender, report.job, report)
            return
        reports, grown_at_ms = message.reports, self._roster.grown_at_ms
        # After a network partition heals, a worker can learn of a handoff before the handoff arrives here. Keep its
        # reports, unacknowledged, until their jobs arrive or no handoff can be expected any more.
        if grown_at_ms is not None and now_ms < grown_at_ms + EARLY_MS:
            early = [it for it in reports if it.job not in log.shard.claims and not _is_known(log.shard, it.job)]
            if early:
                self._early.append((sender, replace(message, reports=early)))
                self._early_until_ms = grown_at_ms + EARLY_MS
                self._outbox.pending_work.cluster = True
                reports = [it for it in reports if _is_known(log.shard, it.job)]
        if reports:
            self._verdicts.on_reports(log, sender, reports, now_ms)

    def hear_early(self, now_ms: int) -> None:
        """Apply the reports that arrived before their jobs, if the jobs are here now or the wait has expired."""
        if self._early_until_ms is None:
            return
        early, self._early = self._early, []
        is_over = now_ms >= self._early_until_ms
        for sender, message in early:
            log = self._shards.deciding(message.shard_id)
            if log is None:
                continue  # the worker will send the report again to the next primary
            come = [it for it in message.reports if is_over or _is_known(log.shard, it.job)]
            if come:
                self._verdicts.on_reports(log, sender, come, now_ms)
            if len(come) < len(message.reports):
                missing = [it for it in message.reports if it not in come]
                self._early.append((sender, replace(message, reports=missing)))
        if not self._early:
            self._early_until_ms = None

    def deadline_ms(self) -> int | None:
        """Return when to stop waiting for the jobs of early reports, or None if there are none."""
        return self._early_until_ms

    def on_give_back(self, sender: Incarnation, message: ReturnJobs, now_ms: int) -> None:
        self._dispatcher.on_window(sender, message.window, now_ms)
        log = self._shards.get(message.shard_id)
        if log is None:
            return
        if log.frozen:
            for job in message.jobs:
                _hold_back(log, sender, job, None)
        else:
            self._verdicts.on_back(log, sender, message.jobs, now_ms)

    def on_cannot_stop(self, sender: Incarnation, message: CannotStop, now_ms: int) -> None:
        log = self._shards.deciding(message.shard_id)
        record = None if log is None else log.shard.records.get(message.job)
        if record is not None and record.worker == sender:
            self._waiters.on_cannot_cancel(message.job)

    def on_not_held(self, sender: Incarnation, message: AssignmentsMissing, now_ms: int) -> None:
        log = self._shards.deciding(message.shard_id)
        if log is not None:
            self._verdicts.on_not_held(log, sender, message.jobs, now_ms)

    # --- finished jobs ------------------------------------------------------------------------------------------------

    def settle(self, log: ShardLog, now_ms: int) -> bool:
        """Announce the jobs of a shard that have finished or moved away since the last call.

        Returns:
            Whether new entries may have been appended, so that the engine must process pending work again.
        """
        if log.shard.given:
            given, log.shard.given = log.shard.given, []
            for job in given:
                if job not in log.shard:  # otherwise the job has been imported again, with its child jobs
                    self._waiters.on_given(job)
        if not log.shard.endings:
            return False
        endings, log.shard.endings = log.shard.endings, []
        went_on = False
        for ending in endings:
            if isinstance(ending, FinishedBatch):
                self._settle_alike(log, ending)
                continue
            went_on = True
            record = ending.record
            step = record.header.step
            # The elements of a mapped step are reported in its place, unless the step itself could not start.
            is_gathered = step is not None and step.each != "" and not could_not_start(ending.outcome.failure)
            if not is_gathered:
                self._tell(
                    record.job, record.header, record.attempt, record.started_at_ms, ending.outcome, ending.at_ms
                )
            if ending.evicted is not None:
                displaced = ending.evicted
                self._outbox.emit(DeadLetterDropped(displaced.job, displaced.header.task))
            if ending.child_outcomes is None and not is_gathered:  # a broadcast is counted by its child jobs
                self._waiters.count_ended(record.header.task, ending.outcome.status, 1)
            if self._waiters.waits_for(record.job):
                self._answer(log, record.job, record.worker, ending.outcome, ending.child_outcomes)
            self._fanout.on_ended(log, ending)
            if log is self._shards.delayed:
                self._schedule.on_ended(ending, now_ms)
        return went_on

    def _settle_alike(self, log: ShardLog, ended: FinishedBatch) -> None:
        jobs, header, outcomes = ended.jobs, ended.header, ended.outcomes
        if header is None:
            return
        status = outcomes[0].status
        self._waiters.count_ended(header.task, status, len(jobs))
        if self._outbox.listening or status is not Status.SUCCEEDED:
            runs = [(it.attempt, it.started_at_ms) for it in ended.records] or [(1, 0)] * len(jobs)
            for job, outcome, (attempt, started_at_ms) in zip(jobs, outcomes, runs, strict=True):
                self._tell(job, header, attempt, started_at_ms, outcome, ended.at_ms)
        for job, outcome in self._waiters.waited_for(jobs, outcomes):
            self._answer(log, job, ended.worker, outcome, None)

    def _tell(self, job: JobId, header: Header, attempt: int, started_at_ms: int, outcome: Outcome, at_ms: int) -> None:
        if self._outbox.listening or outcome.status is not Status.SUCCEEDED:
            ran_ms = at_ms - started_at_ms if started_at_ms else 0
            self._outbox.emit(
                JobFinished(
                    job, header.task, header.announce, attempt, outcome.status, ran_ms, outcome.failure, header.key
                )
            )

    def _answer(
        self,
        log: ShardLog,
        job: JobId,
        executor: Incarnation | None,
        outcome: Outcome,
        parts: dict[Incarnation, Outcome] | None,
    ) -> None:
        """Send the result of a job to the waiting callers as soon as it would survive a failover."""
        # If the only backup ran the job, it keeps its report until the ack and would use it in a takeover. That makes a
        # commit unnecessary, unless a journal must have the result too.
        has_succeeded = outcome.status is Status.SUCCEEDED and parts is None
        is_backup = log.written is None and executor in log.followers and executor == log.only_backup(self._backups)
        # Only a success is certain to come from the worker: the primary may have decided any other outcome.
        has_run_it = has_succeeded and is_backup
        if has_run_it or log.is_committed(self._backups):
            self._waiters.on_ended(job, outcome, parts)
        else:
            log.wait(self._backups, partial(self._waiters.on_ended, job, outcome, parts))


def _hold_back(log: ShardLog, executor: Incarnation, job: JobId, report: RunReport | None) -> None:
    """Keep a report for a frozen shard, in case this node resumes it. None means that the job was returned."""
    record = log.shard.record(job)
    if record is not None and record.worker == executor:
        log.held_back[job] = (executor, report)


def _is_known(shard: Shard, job: JobId) -> bool:
    """Return whether `job` is in the shard or is known to have been."""
    return job in shard or shard.is_over(job)
