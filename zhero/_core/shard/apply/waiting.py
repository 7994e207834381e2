"""The log entries that change a job which no worker has: a waiting, held, failed or finished job."""

from itertools import groupby

from zhero._model.schema.entries import Due, Erased, FailedJobRemoved, HoldEnded, Replaced, Revived
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.records import JobRecord
from zhero._model.schema.timestamps import NO_VERSION
from zhero._model.schema.values import JobState

from ..other_ids import can_free_id
from .inserts import close_batch, queued_state
from .mail import clear_mailbox
from .parts import ShardParts


def apply_due(shard: ShardParts, entry: Due) -> None:
    delayed, ready = shard.jobs.delayed, shard.jobs.ready
    if entry.is_woken:
        _clear_due_times(shard, entry)
    # A packed job begins with the number of its header. A job that has a record is not in `delayed`.
    for header_number, group in groupby(entry.jobs, lambda job: delayed.get(job, b"")[:4]):
        jobs = list(group)
        if header_number:
            for job in jobs:
                ready[job] = delayed.pop(job)
            shard.queue.enqueue_ready(shard.jobs.headers.header_of(header_number), jobs)
            continue
        for job in jobs:
            shard.jobs.require_transition(job, entry)
            record = shard.jobs.records[job]
            shard.jobs.set_state(record, JobState.READY)
            shard.queue.enqueue_ready(record.header, [job], record.target)


def _clear_due_times(shard: ShardParts, entry: Due) -> None:
    for job in entry.jobs:
        shard.jobs.require_transition(job, entry)
        record = shard.jobs.ensure_record(job)
        if shard.jobs.is_retrying(job):  # In a record of zhero 0.3.0, only the due time may show that.
            record.has_turn = True
        # The version makes a merge prefer this copy to one that is still delayed.
        record.due_at_ms, record.progress_version = 0, shard.version


def apply_hold_ended(shard: ShardParts, entry: HoldEnded) -> None:
    shard.queue.last_import_index = shard.last_index  # No later job may overtake these before they are committed.
    for job in entry.jobs:
        shard.jobs.require_transition(job, entry)
        record = shard.jobs.records[job]
        record.forget_hold()
        shard.unique.check_later(record, is_unassigned=True)
        if shard.queue.limiter is not None:
            shard.queue.limiter.adopt(job)
        _queue_by_due_time(shard, record)


def apply_replaced(shard: ShardParts, entry: Replaced) -> None:
    job, due_at_ms = entry.job, entry.due_at_ms
    shard.jobs.require_transition(job, entry)
    record = shard.jobs.ensure_record(job)
    # The job is queued again only when this entry is committed. No later job may overtake it meanwhile.
    shard.queue.withdraw(record, keeps_position=not due_at_ms)
    if entry.is_rescheduled:
        _reschedule(shard, record, entry)
        return
    shard.jobs.bytes -= record.size
    record.params, record.due_at_ms, record.checkpoint, record.progress = entry.params, due_at_ms, b"", None
    record.forget_suspension()
    if shard.jobs.external_ids is not None:
        shard.jobs.external_ids.add([(job, entry.params)])
    if entry.header is not None:
        record.header, record.tries, record.crash_count, record.never_expires = entry.header, 0, 0, False
        shard.jobs.headers.note_rename(record.header)
        shard.queue.enqueue_unblocked(shard.unique.update_header(record))
    shard.jobs.bytes += record.size
    record.params_version = shard.version if entry.version is None else entry.version
    record.checkpoint_version = record.progress_version = NO_VERSION
    _queue_by_due_time(shard, record)
    if entry.spent or entry.removed:
        clear_mailbox(shard, record, entry)
    close_batch(shard)


def _reschedule(shard: ShardParts, record: JobRecord, entry: Replaced) -> None:
    if shard.jobs.is_retrying(record.job):  # In a record of zhero 0.3.0, only the due time may show that.
        record.has_turn = True
    # The versions make a merge prefer this copy. A merge takes a header only together with the arguments.
    record.due_at_ms, record.progress_version = entry.due_at_ms, shard.version
    if entry.header is not None:
        record.header, record.params_version = entry.header, shard.version
    _queue_by_due_time(shard, record)


def _queue_by_due_time(shard: ShardParts, record: JobRecord) -> None:
    """Give an unassigned job the state that matches its due time, and add the job to the queue of that state."""
    shard.jobs.set_state(record, queued_state(record.header, record.due_at_ms))
    if record.state is JobState.READY:
        shard.queue.enqueue_ready(record.header, [record.job], record.target)
    elif record.state is JobState.DELAYED:
        shard.queue.enqueue_delayed(record.due_at_ms, [record.job])
    shard.steps.update(record)


def apply_revived(shard: ShardParts, entry: Revived) -> None:
    job = entry.job
    shard.jobs.require_transition(job, entry)
    record = shard.endings.take_failed_job(job)
    record.state = JobState.READY
    record.tries, record.never_expires, record.has_turn = 0, True, False
    record.worker = None
    if entry.target is not None:
        record.target = entry.target
    record.started_at_ms = 0
    record.due_at_ms = record.ended_at_ms = 0
    record.parent = NO_JOB
    record.cancel_requested = False
    record.progress_version = shard.version
    if entry.checkpoint is not None:
        record.checkpoint, record.checkpoint_version = entry.checkpoint, shard.version
    shard.lineage.origins.pop(job, None)
    if entry.log_id:
        shard.lineage.import_origins([(job, entry.log_id, shard.last_index)])
        shard.lineage.claim(entry.log_id, shard.last_index)
    shard.jobs.add_record(record)
    shard.unique.add(record)
    shard.queue.withdraw_blocked(record)
    shard.steps.update(record)
    shard.results.revive(job)
    if record.keyed:
        shard.jobs.keyed.add(job)  # remember the keyed id again when the job finishes for the second time
    shard.queue.enqueue_ready(record.header, [job], record.target)
    close_batch(shard)


def apply_failed_job_removed(shard: ShardParts, entry: FailedJobRemoved) -> None:
    shard.jobs.require_transition(entry.job, entry)
    record = shard.jobs.dead[entry.job]
    shard.endings.remove_failed_job(entry.job)
    close_batch(shard)
    if can_free_id(record.job, record.header):
        # A merge in parts brings a failed job without its result. The next job must still get another internal id.
        shard.results.add_custom_id(record.job, record.ended_at_ms)
        shard.results.free_id(record.job, record.header.call_id, record.ended_at_ms)


def apply_erased(shard: ShardParts, entry: Erased) -> None:
    shard.has_erased = True
    for job in entry.jobs:
        if shard.results.outcome(job) is not None:
            shard.results.drop(job)
            shard.results.add_tombstone(job, entry.at_ms)  # A repeated call must not enqueue the job again.
