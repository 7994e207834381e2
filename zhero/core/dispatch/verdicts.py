"""Conversion of worker reports into log entries.

The worker chooses the *disposition* of a finished run (done, retry, snooze, dead letter or cancelled), so the primary
needs no task definition. A report counts only if the job is assigned to that worker with that attempt number. A very
short run may be reported as finished without being reported as started. A remote worker keeps its report until the
primary has committed it and sent `ReportsAcked`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from ..limits import DURATION_MAX_MS
from ..membership.roster import Roster
from ..replication.log import ShardLog
from ..schema.effects import Outbox
from ..schema.entries import DeadLettered, Done, Entry, Orphaned, RetryAt, Unassigned
from ..schema.facts import JobRetried, JobStarted, ReportIgnored
from ..schema.messages import ReportsAcked
from ..schema.records import JobRecord
from ..schema.values import (
    FAR_FUTURE_MS,
    Disposition,
    Incarnation,
    JobId,
    JobState,
    Outcome,
    RunReport,
    Status,
    deadline_after,
)
from .rounds import drop_overtaken, is_overtaken
from .waiters import Waiters

_CANCELLED = Outcome(Status.CANCELLED)


class Verdicts:
    """The component that applies worker reports to the jobs of which this node is the primary."""

    def __init__(self, roster: Roster, waiters: Waiters, outbox: Outbox) -> None:
        self._roster = roster
        self._waiters = waiters
        self._outbox = outbox

    def on_started(self, log: ShardLog, executor: Incarnation, jobs: Sequence[JobId], now_ms: int) -> None:
        """Mark those of `jobs` that are assigned to `worker` as running."""
        started: list[JobRecord] = []
        for job in jobs:
            held = log.shard.record(job)
            if held is None or held.worker != executor:
                continue
            record = log.shard.note_started(job, now_ms)
            if record is not None:
                started.append(record)
        self._count_started(started)

    def _count_started(self, records: list[JobRecord]) -> None:
        for record in records:
            header = record.header
            self._waiters.by_task[header.task]["started"] += 1
            if self._outbox.listening:
                self._outbox.emit(JobStarted(record.job, header.task, header.announce, record.attempt, header.key))

    def on_reports(self, log: ShardLog, executor: Incarnation, reports: Sequence[RunReport], now_ms: int) -> None:
        """Append the entries for runs that have finished on `worker`, and acknowledge the reports once committed."""
        shard = log.shard
        # listeners need a start event for each job, so skip the fast path
        claims = {} if self._outbox.listening else shard.claims
        done: dict[JobId, Outcome] = {}
        untold: list[JobRecord] = []
        by_task, succeeded = self._waiters.by_task, Disposition.DONE
        for report in reports:
            job = report.job
            claim = claims.get(job)
            if (
                claim is not None
                and report.attempt == 1
                and report.disposition is succeeded
                and (claim.worker is executor or claim.worker == executor)
                and job not in done
            ):
                done[job] = report.outcome
                by_task[claim.header.task]["started"] += 1  # fast path: no record is created
                continue
            record = shard.record(job)
            if (
                record is None
                or (record.worker is not executor and record.worker != executor)
                or record.attempt != report.attempt
                or job in done
            ):
                self._outbox.emit(ReportIgnored(job, report.attempt))
            elif report.disposition is Disposition.DONE and record.header.step is not None:
                if record.state is JobState.ASSIGNED:
                    self._count_started([record])
                # keep the result for later steps
                log.append(RetryAt(job, report.outcome, now_ms + FAR_FUTURE_MS, uses_retry=False))
            elif report.disposition is Disposition.DONE:
                done[job] = report.outcome
                if record.state is JobState.ASSIGNED:
                    untold.append(record)
            else:
                self._act_on(log, record, report, now_ms)
        if untold:
            self._count_started(untold)
        if done:
            log.append(Done(list(done), list(done.values()), now_ms))
        if executor != self._roster.mine.life:
            settled = ReportsAcked(log.id, [report.job for report in reports])
            log.when_committed(log.shard.limits.backups, partial(self._settle, executor, settled))

    def _settle(self, executor: Incarnation, settled: ReportsAcked) -> None:
        if executor in self._roster:
            self._outbox.send_reliable(executor, settled, 60 + 20 * len(settled.jobs))

    def on_back(self, log: ShardLog, executor: Incarnation, jobs: Sequence[JobId], now_ms: int) -> None:
        """Requeue jobs that `worker` returned without starting them, or finish them if they were cancelled."""
        back: list[JobId] = []
        for job in jobs:
            record = log.shard.record(job)
            if record is None or record.worker != executor or record.state is not JobState.ASSIGNED:
                continue
            if record.cancel_requested:
                log.append(Done([job], [_CANCELLED], now_ms))
            else:
                back.append(job)
        if back:
            log.append(Unassigned(back[::-1]))  # in reverse, because each job goes to the front of the queue
        drop_overtaken(log, back)

    def hear_held_back(self, log: ShardLog, now_ms: int) -> None:
        """Apply the reports and returned jobs that were buffered while the shard was frozen."""
        held_back, log.held_back = log.held_back, {}
        back: dict[Incarnation, list[JobId]] = {}
        for job, (executor, report) in held_back.items():
            if report is None:
                back.setdefault(executor, []).append(job)
            else:
                self.on_reports(log, executor, [report], now_ms)
        for executor, jobs in back.items():
            self.on_back(log, executor, jobs, now_ms)

    def on_not_held(self, log: ShardLog, executor: Incarnation, jobs: Sequence[JobId], now_ms: int) -> None:
        """Handle assigned jobs that `worker` does not have, because they were lost in a change of primary.

        The jobs are requeued, unless they were cancelled, may run at most once, or are superseded occurrences.
        """
        again: list[JobId] = []
        for job in jobs:
            record = log.shard.record(job)
            if record is None or record.worker != executor:
                continue
            if record.cancel_requested or record.header.once or is_overtaken(log.shard, job):
                status = Status.CANCELLED if record.cancel_requested else Status.LOST
                log.append(Done([job], [Outcome(status)], now_ms))
            else:
                again.append(job)
        if again:
            log.append(Orphaned(again, []))

    def _act_on(self, log: ShardLog, record: JobRecord, report: RunReport, now_ms: int) -> None:
        job, verdict, outcome = record.job, report.disposition, report.outcome
        again = verdict in (Disposition.RETRY, Disposition.SNOOZE)
        entry: Entry
        if verdict is Disposition.CANCELLED or (again and record.cancel_requested):
            entry = Done([job], [outcome if outcome.status is Status.LOST else _CANCELLED], now_ms)
        elif again:
            delay_ms = max(1, min(report.delay_ms, DURATION_MAX_MS))
            due_at_ms = deadline_after(now_ms, delay_ms)
            paces = log.shard.rest(job, due_at_ms) if report.pauses_limits else []
            entry = RetryAt(job, outcome, due_at_ms, verdict is Disposition.RETRY, paces)
            self._waiters.by_task[record.header.task]["retried"] += verdict is Disposition.RETRY
            if self._outbox.listening or verdict is Disposition.RETRY:
                self._outbox.emit(
                    JobRetried(
                        job,
                        record.header.task,
                        record.header.announce,
                        record.attempt,
                        delay_ms,
                        verdict is Disposition.SNOOZE,
                        outcome.failure,
                        record.header.key,
                    )
                )
        else:
            entry = DeadLettered(job, outcome, now_ms)
        log.append(entry)
