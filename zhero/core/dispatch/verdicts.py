"""What executors report becomes entries: a run has begun, or ended in one of several ways.

The verdict is the executor's, so a home needs no definition to act on it. A report counts if the job is lent to that
executor as that attempt; one of an older attempt or life, or of a job that has ended meanwhile, is ignored. Of a run
that was done before anybody could be told that it had begun only the end is reported. A remote
executor keeps what it has reported until copies know of it too (`Settled`).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from ..limits import SPAN_MAX_MS
from ..membership.roster import Roster
from ..replication.log import ShardLog
from ..schema.effects import Outbox
from ..schema.entries import DeadLettered, Done, Entry, Orphaned, RetryAt, Returned
from ..schema.facts import JobRetried, JobStarted, VerdictIgnored
from ..schema.messages import Settled
from ..schema.records import Record
from ..schema.values import SOMEDAY_MS, Finished, JobId, Life, Outcome, State, Status, Verdict, after
from .rounds import drop_overtaken, is_overtaken
from .waiters import Waiters

_CANCELLED = Outcome(Status.CANCELLED)


class Verdicts:
    """Takes what executors report of jobs that this node is home of."""

    def __init__(self, roster: Roster, waiters: Waiters, outbox: Outbox) -> None:
        self._roster = roster
        self._waiters = waiters
        self._outbox = outbox

    def on_started(self, log: ShardLog, executor: Life, jobs: Sequence[JobId], now_ms: int) -> None:
        """The executor has begun these."""
        started: list[Record] = []
        for job in jobs:
            held = log.shard.record(job)
            if held is None or held.executor != executor:
                continue
            record = log.shard.note_started(job, now_ms)
            if record is not None:
                started.append(record)
        self._count_started(started)

    def _count_started(self, records: list[Record]) -> None:
        for record in records:
            header = record.header
            self._waiters.by_task[header.task]["started"] += 1
            if self._outbox.listening:
                self._outbox.tell(JobStarted(record.job, header.task, header.announce, record.attempt, header.key))

    def on_reports(self, log: ShardLog, executor: Life, reports: Sequence[Finished], now_ms: int) -> None:
        """The executor has ended these, one way or another."""
        shard = log.shard
        claims = {} if self._outbox.listening else shard.claims  # who listens hears of each that it has begun
        done: dict[JobId, Outcome] = {}
        untold: list[Record] = []
        by_task, succeeded = self._waiters.by_task, Verdict.DONE
        for report in reports:
            job = report.job
            claim = claims.get(job)
            if (
                claim is not None
                and report.attempt == 1
                and report.verdict is succeeded
                and (claim.to is executor or claim.to == executor)
                and job not in done
            ):
                done[job] = report.outcome
                by_task[claim.header.task]["started"] += 1  # it has no record, and needs none
                continue
            record = shard.record(job)
            if (
                record is None
                or (record.executor is not executor and record.executor != executor)
                or record.attempt != report.attempt
                or job in done
            ):
                self._outbox.tell(VerdictIgnored(job, report.attempt))
            elif report.verdict is Verdict.DONE and record.header.step is not None:
                if record.state is State.LENT:
                    self._count_started([record])
                log.append(RetryAt(job, report.outcome, now_ms + SOMEDAY_MS, counted=False))  # it keeps its result
            elif report.verdict is Verdict.DONE:
                done[job] = report.outcome
                if record.state is State.LENT:
                    untold.append(record)
            else:
                self._act_on(log, record, report, now_ms)
        if untold:
            self._count_started(untold)
        if done:
            log.append(Done(list(done), list(done.values()), now_ms))
        if executor != self._roster.mine.life:
            settled = Settled(log.id, [report.job for report in reports])
            log.when_committed(log.shard.limits.backups, partial(self._settle, executor, settled))

    def _settle(self, executor: Life, settled: Settled) -> None:
        if executor in self._roster:
            self._outbox.post(executor, settled, 60 + 20 * len(settled.jobs))

    def on_back(self, log: ShardLog, executor: Life, jobs: Sequence[JobId], now_ms: int) -> None:
        """It has not started these."""
        back: list[JobId] = []
        for job in jobs:
            record = log.shard.record(job)
            if record is None or record.executor != executor or record.state is not State.LENT:
                continue
            if record.cancel_asked:
                log.append(Done([job], [_CANCELLED], now_ms))
            else:
                back.append(job)
        if back:
            log.append(Returned(back[::-1]))  # each comes before all others
        drop_overtaken(log, back)

    def hear_held_back(self, log: ShardLog, now_ms: int) -> None:
        """Act on what executors have said while the shard was frozen."""
        held_back, log.held_back = log.held_back, {}
        back: dict[Life, list[JobId]] = {}
        for job, (executor, report) in held_back.items():
            if report is None:
                back.setdefault(executor, []).append(job)
            else:
                self.on_reports(log, executor, [report], now_ms)
        for executor, jobs in back.items():
            self.on_back(log, executor, jobs, now_ms)

    def on_not_held(self, log: ShardLog, executor: Life, jobs: Sequence[JobId], now_ms: int) -> None:
        """It does not know of these: they got lost with a home, or between two."""
        again: list[JobId] = []
        for job in jobs:
            record = log.shard.record(job)
            if record is None or record.executor != executor:
                continue
            if record.cancel_asked or record.header.once or is_overtaken(log.shard, job):
                status = Status.CANCELLED if record.cancel_asked else Status.LOST
                log.append(Done([job], [Outcome(status)], now_ms))
            else:
                again.append(job)
        if again:
            log.append(Orphaned(again, []))

    def _act_on(self, log: ShardLog, record: Record, report: Finished, now_ms: int) -> None:
        job, verdict, outcome = record.job, report.verdict, report.outcome
        again = verdict in (Verdict.RETRY, Verdict.SNOOZE)
        entry: Entry
        if verdict is Verdict.CANCELLED or (again and record.cancel_asked):
            entry = Done([job], [outcome if outcome.status is Status.LOST else _CANCELLED], now_ms)
        elif again:
            delay_ms = max(1, min(report.delay_ms, SPAN_MAX_MS))
            due_at_ms = after(now_ms, delay_ms)
            paces = log.shard.rest(job, due_at_ms) if report.rests else []
            entry = RetryAt(job, outcome, due_at_ms, verdict is Verdict.RETRY, paces)
            self._waiters.by_task[record.header.task]["retried"] += verdict is Verdict.RETRY
            if self._outbox.listening or verdict is Verdict.RETRY:
                self._outbox.tell(
                    JobRetried(
                        job,
                        record.header.task,
                        record.header.announce,
                        record.attempt,
                        delay_ms,
                        verdict is Verdict.SNOOZE,
                        outcome.failure,
                        record.header.key,
                    )
                )
        else:
            entry = DeadLettered(job, outcome, now_ms)
        log.append(entry)
