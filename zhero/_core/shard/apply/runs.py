"""The log entries that begin, continue and end a run of a job."""

from dataclasses import replace

from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    CancelRequested,
    CheckpointSaved,
    Done,
    MarkedFailed,
    Orphaned,
    RetryAt,
    StepCompleted,
    Unassigned,
)
from zhero._model.schema.ids import JobId, is_derived
from zhero._model.schema.mail import NO_MAIL
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import (
    PREFIX_BYTES,
    FinishedJob,
    InFlightBatch,
    InterruptedRun,
    Interruption,
    JobRecord,
)
from zhero._model.schema.schedules import scheduled_run_of
from zhero._model.schema.values import JobState, Outcome, Status
from zhero._model.schema.workflows import PROVISIONAL

from ..crashes import is_suspect
from .inserts import close_batch
from .parts import ShardParts


def apply_assigned(shard: ShardParts, entry: Assigned) -> None:
    if entry.limiter_states:
        shard.queue.limiter_states.add(entry.limiter_states, entry.at_ms)
        shard.queue.limiter_states.merge(entry.starts)
    ready, occurrences, worker = shard.jobs.ready, shard.schedule_table.occurrences, entry.worker
    in_flight_batches, in_flight_jobs = shard.jobs.in_flight_batches, shard.jobs.in_flight_jobs
    prefix, in_flight = b"", None  # jobs that were enqueued together have the same prefix
    batched_count = 0
    try:
        for job in entry.jobs:
            packed = None if job in occurrences else ready.pop(job, None)
            if packed is None:
                _assign_record(shard, job, entry)
                continue
            if in_flight is None or packed[:PREFIX_BYTES] != prefix:
                if in_flight is not None:
                    shard.jobs.count_assigned(in_flight, batched_count)
                prefix, batched_count = packed[:PREFIX_BYTES], 0
                in_flight = InFlightBatch(*shard.jobs.read_prefix(prefix), worker)
            in_flight_batches[job] = in_flight
            in_flight_jobs[job] = packed
            batched_count += 1
    finally:  # replay of a damaged journal skips an invalid entry, so count the jobs that were already assigned
        if in_flight is not None and batched_count:
            shard.jobs.count_assigned(in_flight, batched_count)


def _assign_record(shard: ShardParts, job: JobId, entry: Assigned) -> None:
    """Assign a job to a worker, and store the assignment in the job's `JobRecord`."""
    shard.jobs.require_transition(job, entry)
    record = shard.jobs.record(job) or shard.jobs.ensure_record(job)
    record.attempt += 1
    shard.jobs.assign_to(record, entry.worker)
    shard.jobs.set_state(record, JobState.ASSIGNED)


def apply_adopted(shard: ShardParts, entry: Adopted) -> None:
    for job, attempt in zip(entry.jobs, entry.attempts, strict=True):
        shard.jobs.require_transition(job, entry)
        record = shard.jobs.ensure_record(job)
        record.attempt, record.is_transferring = max(record.attempt, attempt), False
        record.tries = min(record.tries, record.attempt - 1)  # an attempt that two workers ran counts once
        if record.state is JobState.HELD:  # The worker is known now, so the hold ends.
            record.forget_hold()
        shard.jobs.assign_to(record, entry.worker)
        if shard.queue.limiter is not None:
            shard.queue.limiter.adopt(job)
        if job in shard.unique.keys:
            shard.unique.check_later(record)
        shard.jobs.set_state(record, JobState.ASSIGNED)
        shard.steps.update(record)


def apply_checkpoint(shard: ShardParts, entry: CheckpointSaved) -> None:
    shard.jobs.require_transition(entry.job, entry)
    record = shard.jobs.record_of(entry.job)
    if entry.offset not in (0, len(record.checkpoint)):  # A damaged journal can lack an earlier append.
        raise shard.jobs.bug(f"job {entry.job:032x} lacks the checkpoint that an append continues")
    checkpoint = record.checkpoint + entry.state if entry.offset else entry.state
    shard.jobs.bytes -= record.size
    record.checkpoint = checkpoint
    if entry.state or not entry.offset:  # In a merge, an empty append must not win over steps saved elsewhere.
        record.checkpoint_version = record.progress_version = shard.version
        record.forget_suspension()
    shard.jobs.bytes += record.size
    # A job that makes progress between deaths is never poisoned. Until it recovers, it waits after each of them.
    record.crash_count = min(record.crash_count, 1)
    if entry.has_recovered:
        shard.jobs.set_crash_count(record, 0)


def apply_cancel_requested(shard: ShardParts, entry: CancelRequested) -> None:
    shard.jobs.require_transition(entry.job, entry)
    shard.jobs.records[entry.job].cancel_requested = True


def apply_unassigned(shard: ShardParts, entry: Unassigned) -> None:
    for job in reversed(entry.jobs):  # Each job goes to the front of its queue.
        shard.jobs.require_transition(job, entry)
        record = shard.jobs.record_of(job)
        record.attempt -= 1
        shard.queue.limiter_states.undo_starts(job)
        _take_from_worker(shard, record, has_started=False)
        # The unreachable primary in `target` may have started this at-most-once job.
        if record.target is not None and record.header.scope == "any":
            shard.jobs.set_state(record, JobState.HELD)
            continue
        shard.jobs.set_state(record, JobState.READY)
        shard.queue.enqueue_ready(record.header, [job], record.target, front=True)


def apply_orphaned(shard: ShardParts, entry: Orphaned) -> None:
    killed = set(entry.killed)
    for job in reversed(entry.jobs):
        shard.jobs.require_transition(job, entry)
        record = shard.jobs.records[job]
        shard.endings.finished.append(InterruptedRun(replace(record), Interruption.DIED if job in killed else None))
        if job in killed:
            shard.jobs.set_crash_count(record, record.crash_count + 1)
        record.never_expires = True
        record.started_at_ms = 0
        _take_from_worker(shard, record)
        shard.jobs.set_state(record, JobState.READY)
        shard.queue.enqueue_ready(record.header, [job], record.target, front=True)


def apply_retry(shard: ShardParts, entry: RetryAt) -> None:
    job = entry.job
    shard.jobs.require_transition(job, entry)
    record = shard.jobs.records[job]
    shard.queue.limiter_states.add(entry.limiter_states)
    shard.jobs.set_state(record, JobState.DELAYED)
    shard.jobs.bytes -= record.size
    record.tries += entry.uses_retry
    if entry.has_recovered:
        shard.jobs.set_crash_count(record, 0)
    # A run that a stopping worker has given up before its start has the status SKIPPED.
    record.never_expires |= not entry.uses_retry and entry.outcome.status is not Status.SKIPPED
    record.started_at_ms = 0
    record.due_at_ms = entry.due_at_ms
    if not _keeps_last_error(record, entry.outcome):
        record.outcome = entry.outcome
    # A replay skips the steps in which the job has reported its progress.
    record.progress = None if entry.uses_retry else entry.progress or record.progress
    record.progress_version = shard.version
    shard.jobs.bytes += record.size
    _take_from_worker(shard, record)
    shard.queue.note_if_misplaced(record)
    shard.steps.update(record)
    shard.queue.enqueue_delayed(entry.due_at_ms, [job])


def _take_from_worker(shard: ShardParts, record: JobRecord, *, has_started: bool = True) -> None:
    """Remove a job from its worker so that the job can run again.

    This also updates the counts of the job's concurrency and rate limits.
    """
    if shard.queue.limiter is not None:
        shard.queue.limiter.release(record.job, will_retry=True, has_started=has_started)
    if record.job in shard.unique.keys:
        shard.unique.check_later(record, is_unassigned=True)
    record.has_turn = True
    shard.jobs.unassign(record)


def apply_done(shard: ShardParts, entry: Done) -> None:
    shard.endings.finish_jobs(entry)
    for job, successor in entry.successors:
        if job in shard.jobs:
            _supersede(shard, job, successor)
        else:
            shard.endings.add_alias(job, successor)
    if shard.open_batch:
        close_batch(shard)


def _supersede(shard: ShardParts, job: JobId, successor: JobId) -> None:
    record = shard.jobs.dead.get(job) or shard.jobs.ensure_record(job)
    record.superseded_by = max(record.superseded_by, successor)  # Any newer job will do, and merges need one rule.
    if successor:
        shard.unique.mark_superseded(record)


def apply_step_completed(shard: ShardParts, entry: StepCompleted) -> None:
    job = entry.job
    shard.jobs.require_transition(job, entry)
    record = shard.jobs.records[job]
    step = record.header.step
    if step is None:
        raise shard.jobs.bug(f"job {job:032x} is not a workflow step")
    shard.endings.finished.append(FinishedJob(replace(record), entry.outcome, entry.at_ms, None, 0))
    if shard.queue.limiter is not None:
        shard.queue.limiter.release(job)
    shard.jobs.unassign(record)
    shard.jobs.set_state(record, JobState.COMPLETED)
    shard.jobs.bytes -= record.size
    record.outcome, record.checkpoint, record.mailbox = entry.outcome, b"", NO_MAIL
    record.due_at_ms = record.started_at_ms = 0
    record.checkpoint_version = record.progress_version = shard.version
    # A step whose result is unusable can still fail and be retried, and needs its arguments for that.
    may_fail = entry.outcome.failure is not None and step.is_result_used is None
    if not (step.each or may_fail or PROVISIONAL in record.header.carried):
        record.params = NO_PARAMS
    shard.jobs.bytes += record.size
    shard.steps.update(record)
    close_batch(shard)


def apply_marked_failed(shard: ShardParts, entry: MarkedFailed) -> None:
    job = entry.job
    shard.jobs.require_transition(job, entry)
    record = shard.jobs.records[job]
    record.tries = min(entry.tries, record.attempt) if entry.tries > 0 else record.tries + 1
    keyed, origin = job in shard.jobs.keyed, shard.lineage.export([job])
    record.schedule = record.schedule or _schedule_of(shard, record)
    shard.endings.finish(record, entry.outcome, entry.at_ms)
    shard.lineage.import_origins(origin)
    shard.endings.add_failed_job(
        replace(record, state=JobState.DEAD, outcome=entry.outcome, keyed=keyed, ended_at_ms=entry.at_ms, progress=None)
    )
    close_batch(shard)


def _schedule_of(shard: ShardParts, record: JobRecord) -> str:
    """Return the value of `JobRecord.schedule` for an unfinished job."""
    if shard.schedule_table.occurrence_of(record):
        return f"task {record.header.task}"
    key = (shard.jobs.record(record.parent) or record).header.key  # The parts of a broadcast have no custom id.
    if key and scheduled_run_of(record.header.carried) is not None:
        return f"plan {key.rpartition(' ')[0]}"  # The id consists of the schedule's name and the due time.
    return ""


def _keeps_last_error(record: JobRecord, outcome: Outcome) -> bool:
    """Return whether a job keeps its earlier error, because a stopping worker has only given up this run.

    If the job then expires, that error makes it a failed job.
    """
    if record.outcome is None or is_suspect(record):
        return False
    # SKIPPED means that the run has not started, and CANCELLED that it was interrupted. An interrupted job can expire
    # only after a duplicate has replaced it, and a job with a derived id has no duplicates. Such a job is a scheduled
    # run, which the next run would replace if it still had an error.
    return outcome.status is Status.SKIPPED or (outcome.status is Status.CANCELLED and not is_derived(record.job))
