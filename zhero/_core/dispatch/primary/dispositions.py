"""Conversion of the job results that workers report into log entries.

The worker decides what happens to a job after each attempt. This decision is the *disposition*: the job is done, is
retried, is postponed because it raised `Snooze`, becomes a failed job, or is cancelled. The primary only records the
decision, so it does not need the task's definition.

The primary accepts a result only from the job's assigned worker, and only for the current attempt. For a very short
job, the result can arrive without an earlier "started" message. A remote worker keeps each result until the primary has
committed the result and sent `ReportsAcked`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from zhero._model.rules.codec import Codec
from zhero._model.rules.search import is_suspension
from zhero._model.rules.validation import is_valid_header, is_valid_progress
from zhero._model.schema.continuations import FreshStart, fresh_start_in, with_continuation
from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.entries import (
    Adopted,
    Delivered,
    Done,
    MarkedFailed,
    Moved,
    Orphaned,
    Replaced,
    RetryAt,
    Unassigned,
)
from zhero._model.schema.events import JobRetried, JobStarted, ReportIgnored
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import CONTINUE_MAX_BYTES, DURATION_MAX_MS
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import ReportsAcked
from zhero._model.schema.parcels import ParcelAction
from zhero._model.schema.records import Chunk, InterruptedRun, Interruption, JobRecord
from zhero._model.schema.stored_output import split_output, with_output
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import EXPIRED, Disposition, Header, JobState, Outcome, RunReport, Status

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.log import ShardLog
from ...shard.apply.mail import is_woken_by
from ...shard.shard import Shard
from ...shard.snapshot import export_jobs
from ..final_entries import append_final, within_max_bytes
from ..occurrences import drop_superseded, is_superseded
from ..remains import append_with, pack_leftovers, replace_job
from ..waiters import Waiters
from ..workflows.step_values import entry_for_success
from .limit_pauses import LimitPauses
from .unique import supersede_older

_CANCELLED = Outcome(Status.CANCELLED)


class Dispositions:
    """Takes the job results that workers report, and applies them to this node's shards."""

    def __init__(
        self, member_list: MemberList, waiters: Waiters, limit_pauses: LimitPauses, codec: Codec, effects: EffectBuffer
    ) -> None:
        self._member_list = member_list
        self._waiters = waiters
        self._limit_pauses = limit_pauses
        self._codec = codec
        self._effects = effects

    def handle_started(
        self, log: ShardLog, worker: Incarnation, jobs: Sequence[JobId], now_ms: int, *, is_repeated: bool = False
    ) -> None:
        """Mark `jobs` as running. Ignore any job that is not assigned to `worker`.

        Args:
            is_repeated: Whether the worker has reported these starts to an earlier primary, which has counted them.
        """
        started: list[JobRecord] = []
        for job in jobs:
            assigned = log.shard.jobs.record(job)
            if assigned is None or assigned.worker != worker:
                continue
            record = log.shard.jobs.mark_started(job, now_ms)
            if record is not None:
                started.append(record)
        log.watched.touch(jobs)
        if not is_repeated:
            self._count_started(started)
        if log.shard.unique.keys:
            supersede_older(log, started, now_ms)

    def _count_started(self, records: list[JobRecord]) -> None:
        for record in records:
            header = record.header
            self._waiters.by_task[header.task]["started"] += 1
            if self._effects.listening:
                self._effects.emit(JobStarted(record.job, header.task, header.announce, record.attempt, header.key))

    def handle_reports(self, log: ShardLog, worker: Incarnation, reports: Sequence[RunReport], now_ms: int) -> None:
        """Append log entries for the jobs that have finished on `worker`.

        When the entries are committed, acknowledge the results to the worker.
        """
        shard = log.shard
        done: dict[JobId, Outcome] = {}
        uncounted: list[JobRecord] = []
        # Listeners need a start event for each job, so they prevent the fast path.
        for report in reports if self._effects.listening else self._skip_plain_successes(shard, worker, reports, done):
            job = report.job
            record = shard.jobs.record(job)
            if record is None or record.attempt != report.attempt:
                self._effects.emit(ReportIgnored(job, report.attempt))
                continue
            if record.former_worker == worker:
                # No primary has acknowledged this result, so it is the newest state of the held job.
                log.append(Adopted([job], [record.attempt], worker))
            is_from_its_worker = record.worker is worker or record.worker == worker
            if not is_from_its_worker or job in done:
                self._effects.emit(ReportIgnored(job, report.attempt))
                continue
            if 0 < report.ran_ms < now_ms:
                record.started_at_ms = now_ms - report.ran_ms
            if job in shard.unique.keys and _has_run(report):  # A short run is reported without its start.
                supersede_older(log, [record], now_ms)
            if report.disposition is not Disposition.DONE:
                self._apply_disposition(log, record, report, now_ms)
            elif record.header.step is not None:
                self._complete_step(log, record, report.outcome, now_ms)
            else:
                done[job] = report.outcome
                if record.state is JobState.ASSIGNED:
                    uncounted.append(record)
        if uncounted:
            self._count_started(uncounted)
        if done:
            append_final(log, Done(list(done), list(done.values()), now_ms))
        if worker != self._member_list.local.incarnation:
            ack = ReportsAcked(log.id, [report.job for report in reports])
            log.when_committed(log.shard.limits.backups, partial(self._send_ack, worker, ack))

    def _skip_plain_successes(
        self, shard: Shard, worker: Incarnation, reports: Sequence[RunReport], done: dict[JobId, Outcome]
    ) -> Iterator[RunReport]:
        """Add each job that has succeeded at its first attempt to `done`, and yield the other reports.

        This is the fast path: it creates no record for a job.
        """
        in_flight_batches, by_task, succeeded = shard.jobs.in_flight_batches, self._waiters.by_task, Disposition.DONE
        for report in reports:
            job = report.job
            in_flight = in_flight_batches.get(job)
            if (
                in_flight is not None
                and report.attempt == 1
                and report.disposition is succeeded
                and report.outcome.failure is None  # the history needs the record of a skipped job
                and (in_flight.worker is worker or in_flight.worker == worker)
                and job not in done
            ):
                done[job] = report.outcome
                by_task[in_flight.header.task]["started"] += 1
            else:
                yield report

    def _complete_step(self, log: ShardLog, record: JobRecord, outcome: Outcome, now_ms: int) -> None:
        if record.state is JobState.ASSIGNED:
            self._count_started([record])
        entry = entry_for_success(log.shard, record, outcome, now_ms)
        if isinstance(entry, MarkedFailed):
            append_final(log, entry)
        else:
            append_with(log, entry, pack_leftovers(log, record, ParcelAction.REPORT, now_ms))

    def _send_ack(self, worker: Incarnation, ack: ReportsAcked) -> None:
        if worker in self._member_list:
            self._effects.send_reliable(worker, ack, 60 + 20 * len(ack.jobs))

    def handle_returned(self, log: ShardLog, worker: Incarnation, jobs: Sequence[JobId], now_ms: int) -> None:
        """Requeue jobs that `worker` returned without starting them, or finish them if they were cancelled."""
        returned: list[JobId] = []
        for job in jobs:
            record = log.shard.jobs.record(job)
            if record is None or record.worker != worker or record.state is not JobState.ASSIGNED:
                continue
            if record.cancel_requested:
                append_final(log, Done([job], [_CANCELLED], now_ms))
            else:
                returned.append(job)
        if returned:
            log.append(Unassigned(returned))
        drop_superseded(log, returned)

    def handle_missing(self, log: ShardLog, worker: Incarnation, jobs: Sequence[JobId], now_ms: int) -> None:
        """Handle jobs that are listed as assigned to `worker`, but were lost when the shard's primary changed.

        The jobs are queued again, with three exceptions: cancelled jobs, at-most-once jobs, and scheduled runs that a
        later run has replaced. Those jobs are finished instead.
        """
        requeued: list[JobId] = []
        for job in jobs:
            record = log.shard.jobs.record(job)
            if record is None or record.worker != worker:
                continue
            if not (record.cancel_requested or record.header.once or is_superseded(log.shard, job)):
                requeued.append(job)
            elif not log.is_gated:  # Otherwise another copy may have the result, and the primary asks again later.
                status = Status.CANCELLED if record.cancel_requested else Status.LOST
                append_final(log, Done([job], [Outcome(status)], now_ms))
        if requeued:
            log.append(Orphaned(requeued, []))

    def _apply_disposition(self, log: ShardLog, record: JobRecord, report: RunReport, now_ms: int) -> None:
        job, disposition, outcome = record.job, report.disposition, report.outcome
        runs_again = disposition in (Disposition.RETRY, Disposition.SNOOZE)
        if outcome.is_expired and not record.cancel_requested:
            append_final(log, Done([job], [EXPIRED], now_ms))
        elif disposition is Disposition.CANCELLED or (runs_again and record.cancel_requested):
            last_run = outcome if runs_again and outcome.failure is not None else None  # An interruption has no error.
            output = split_output(outcome)[1]
            cancelled = with_output(_CANCELLED, output) if output else _CANCELLED
            append_final(log, Done([job], [outcome if outcome.status is Status.LOST else cancelled], now_ms), last_run)
        elif runs_again:
            self._postpone(log, record, report, now_ms)
        else:
            append_final(log, MarkedFailed(job, outcome, now_ms))

    def _postpone(self, log: ShardLog, record: JobRecord, report: RunReport, now_ms: int) -> None:
        """Delay a job until its retry, or until the end of its snooze. It may also have asked to start afresh."""
        outcome, uses_retry = within_max_bytes(log, report.outcome), report.disposition is Disposition.RETRY
        fresh_start = None if uses_retry else fresh_start_in(outcome.result)
        if fresh_start is not None:
            outcome = replace(outcome, result=b"")
        delay_ms = max(1, min(report.delay_ms, DURATION_MAX_MS))
        due_at_ms = deadline_after(now_ms, delay_ms)
        limiter_states = self._limit_pauses.pause(log, record, due_at_ms, now_ms) if report.pauses_limits else []
        entry = RetryAt(record.job, outcome, due_at_ms, uses_retry, limiter_states)
        # A plain snooze is no progress: a job may wait for the lock of its dead run, and then kill the next worker.
        if is_suspension(outcome.failure):
            entry.has_recovered = log.shard.has_recovered(record, now_ms, until_ms=due_at_ms)
            entry.progress = report.progress if report.progress and is_valid_progress(report.progress) else None
        self._announce_postponed(log, record, outcome, delay_ms, uses_retry=uses_retry)
        log.append(entry)
        if fresh_start is not None:
            start_afresh(log, record, fresh_start, self._codec, self._member_list, now_ms)
        elif is_woken_by(record, record.mailbox):  # The letter has arrived while the run was ending.
            log.append(Delivered(record.job, [], now_ms))
            log.shard.jobs.mark_due_again(record.job, now_ms)
        hold_if_awaiting_primary(log, record.job)

    def _announce_postponed(
        self, log: ShardLog, record: JobRecord, outcome: Outcome, delay_ms: int, *, uses_retry: bool
    ) -> None:
        header = record.header
        self._waiters.by_task[header.task]["retried"] += uses_retry
        if not uses_retry and outcome.failure is None:  # See `interrupted_report`.
            cause = Interruption.NOT_STARTED if outcome.status is Status.SKIPPED else Interruption.STOPPED
            log.shard.endings.finished.append(InterruptedRun(replace(record), cause))
        elif self._effects.listening or uses_retry:
            self._effects.emit(
                JobRetried(
                    record.job,
                    header.task,
                    header.announce,
                    record.attempt,
                    delay_ms,
                    not uses_retry,
                    outcome.failure,
                    header.key,
                )
            )


def _has_run(report: RunReport) -> bool:
    """Return whether the report proves that the job has started."""
    if report.disposition is Disposition.DONE:  # This includes a run that has raised `Skip(expired=True)`.
        return report.outcome != EXPIRED
    is_given_up = report.outcome.status in (Status.SKIPPED, Status.CANCELLED)
    return not (is_given_up or report.disposition is Disposition.CANCELLED)


# --- fresh starts -----------------------------------------------------------------------------------------------------
# The primary's part of `Continue`: a job whose run has ended gets new arguments and loses its checkpoint.


def start_afresh(
    log: ShardLog, record: JobRecord, request: FreshStart, codec: Codec, members: MemberList, now_ms: int
) -> None:
    """Queue a delayed job with the arguments that its last run has asked for. An invalid request changes nothing."""
    header = _next_header(record.header, request)
    if record.header.step is None and len(request.params) <= CONTINUE_MAX_BYTES and is_valid_header(header):
        used = codec.mail.use_of(record).used if record.mailbox.size else ()
        may_lose = bool(record.mailbox.size) and members.may_be_partitioned()
        replace_job(log, Replaced(record.job, request.params, header=header), used, now_ms, may_lose=may_lose)
        log.shard.jobs.mark_due_again(record.job, now_ms)


def _next_header(header: Header, request: FreshStart) -> Header:
    definition = header.definition
    if request.definition:
        # The new arguments suit the code that has chosen them. The earlier names belong to the job's own task name.
        renamed_from = parse_definition(definition).renamed_from
        definition = parse_definition(request.definition)._replace(renamed_from=renamed_from).text
    carried = with_continuation(header.carried, request.continuation)
    # The job has started in time, so its deadline no longer applies.
    return replace(header, carried=carried, definition=definition, expires_ms=0, due_after_ms=0)


# --- held jobs --------------------------------------------------------------------------------------------------------
# Log entries that store held jobs. `failover/hold_rules.py` decides when a hold starts and ends.


def store_held(log: ShardLog, chunks: list[Chunk]) -> None:
    """Replace the jobs of a local shard with the held jobs in `chunks`."""
    for chunk in chunks:
        if held := {record.job for record in chunk.records if record.state is JobState.HELD}:
            log.append(Moved(sorted(held)))
            log.amend(chunk.filtered(held.__contains__, ()))


def update_held(log: ShardLog, records: list[JobRecord]) -> None:
    """Store changed copies of the records of held jobs."""
    changed = {record.job: record for record in records}
    chunks = list(export_jobs(log.shard, list(changed))) if changed else []
    store_held(log, [replace(chunk, records=[changed[item.job] for item in chunk.records]) for chunk in chunks])


def hold_if_awaiting_primary(log: ShardLog, job: JobId) -> None:
    """Hold the retry of an at-most-once job that was assigned at a takeover. Its former primary may start it too."""
    record = log.shard.jobs.record_of(job)
    if record.target is not None and record.header.scope == "any":
        update_held(log, [replace(record, state=JobState.HELD)])
