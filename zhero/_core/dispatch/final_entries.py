"""Ends jobs: decides their final status and output, which are kept as failed jobs, and which leave another job behind.

The history, the counters and the workflows follow the entries that `append_final` appends.

A failure and its `on_failure` job form one atomic batch in the log, so no replica or journal has only one of the two:

1. A `Put` with `more=True` opens the batch. Its job does not exist yet.
2. The `MarkedFailed` or `Done` entry records the failure, and adds the job of the open batch (`Shard.apply`).
3. An empty `Put` closes the batch, because in the log format every batch ends with a `Put`.
"""

from dataclasses import replace
from functools import reduce

from zhero._model.rules.search import is_suspension
from zhero._model.schema.cleanups import CLEANUP_HEADER, CancelledJob, is_cleanup
from zhero._model.schema.continuations import fresh_start_in
from zhero._model.schema.entries import Adopted, Done, MarkedFailed, Put
from zhero._model.schema.idempotency import idempotency_key, salt_of, salted
from zhero._model.schema.ids import JobId, cleanup_job_id, display_id, failure_job_id
from zhero._model.schema.payloads import INTERNAL_HEADER_PREFIX, CarriedHeaders
from zhero._model.schema.records import JobRecord, failure_of
from zhero._model.schema.schedules import SCHEDULED_RUN_HEADER, scheduled_run_of
from zhero._model.schema.stored_output import split_output, with_output, without_output
from zhero._model.schema.tags import CALLED_AFTER_HEADER, labels_of
from zhero._model.schema.timestamps import NO_VERSION
from zhero._model.schema.values import (
    EXPIRED,
    SNOOZE_KINDS,
    STEP_RECORD_PREFIX,
    Failure,
    Header,
    JobState,
    Outcome,
    Status,
    expired_retry,
    is_expired_retry,
)
from zhero._model.schema.workflows import PROVISIONAL

from ..replication.log import ShardLog
from ..shard.shard import Shard
from .remains import append_with, parcels_at_end

SHORT_MESSAGE_MAX_LENGTH = 200
"""The length up to which a failed job keeps its error message on a node that has reached `max_bytes`."""
_NOT_KEPT = "(not kept, because the node had reached max_bytes)"
_RUN_FAILURES = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED)
_MAY_LEAVE_JOBS = (Status.LOST, Status.SKIPPED, Status.CANCELLED)


def append_final(log: ShardLog, entry: MarkedFailed | Done, last_run: Outcome | None = None) -> None:
    """End jobs. A job of a `Done` entry becomes a failed job instead if its outcome needs a person's attention.

    Args:
        last_run: If the entry cancels one job whose run has just postponed it, the outcome of that run.
    """
    if isinstance(entry, MarkedFailed):
        _mark_failed(log, entry)
        return
    for outcome in entry.outcomes:
        if outcome.status in _MAY_LEAVE_JOBS:
            break
    else:
        append_with(log, entry, parcels_at_end(log, entry))
        return
    done: dict[JobId, Outcome] = {}
    for job, outcome in zip(entry.jobs, entry.outcomes, strict=True):
        record = log.shard.jobs.record(job)
        failure = _as_failure(record, outcome)
        # A failed job keeps its step record, and the last run of a lost job has replaced the earlier output.
        kept = with_last_output(log, record, failure or outcome, last_run) if outcome.is_abandoned else None
        if failure is None:
            done[job] = kept or outcome
        else:
            _mark_failed(log, MarkedFailed(job, kept or failure, entry.at_ms))
    if done:
        _append_with_handlers(log, replace(entry, jobs=list(done), outcomes=list(done.values())), last_run)


def last_failure(record: JobRecord) -> Outcome | None:
    """Return the outcome of a job's last run if it has failed, even if the job has got new arguments since."""
    outcome = record.outcome
    if outcome is None or outcome.status not in _RUN_FAILURES:
        return None
    return None if failure_of(outcome).kind in SNOOZE_KINDS else outcome


def _as_failure(record: JobRecord | None, outcome: Outcome) -> Outcome | None:
    """Return the outcome with which an ending job is kept as a failed job, or None if it is not kept."""
    if record is None or record.state in (JobState.BROADCAST, JobState.COMPLETED):
        return None
    if outcome.status is Status.LOST:  # No other member can run a part of a broadcast.
        is_kept = record.header.once and record.header.scope == "any"
        return replace(outcome, failure=failure_of(outcome)) if is_kept else None
    if outcome != EXPIRED:
        return None
    if (failed := last_failure(record)) is not None:
        return expired_retry(failed)
    return outcome if record.header.step is not None else None  # A workflow cannot continue without its step.


def _mark_failed(log: ShardLog, entry: MarkedFailed) -> None:
    record = log.shard.jobs.record_of(entry.job)
    # Only an assigned job can become a failed job, so the primary first assigns the job to itself.
    if record.worker is None:
        failed = last_failure(record)
        if failed is not None and without_output(entry.outcome) in (without_output(failed), expired_retry(failed)):
            entry = replace(entry, tries=record.tries)
        is_last_run = entry.outcome.status in _RUN_FAILURES
        log.append(Adopted([entry.job], [record.attempt + (not is_last_run)], log.primary))
    _append_with_handlers(log, entry)


def _append_with_handlers(log: ShardLog, entry: MarkedFailed | Done, last_run: Outcome | None = None) -> None:
    if isinstance(entry, MarkedFailed):
        failed = [] if entry.outcome.is_expired else [(entry.job, entry.outcome)]
    else:
        failed = [item for item in zip(entry.jobs, entry.outcomes, strict=True) if item[1].status is Status.LOST]
    puts = [put for job, outcome in failed if (put := _handler_job(log, job, outcome, entry.at_ms)) is not None]
    puts += cleanup_jobs(log.shard, entry, last_run) if isinstance(entry, Done) else []
    stored = _within_max_bytes(log, entry) if isinstance(entry, MarkedFailed) else entry
    append_with(log, stored, puts + parcels_at_end(log, stored))
    log.shard.caused_jobs += [(put.jobs[0][0], put.header) for put in puts]


def _within_max_bytes(log: ShardLog, entry: MarkedFailed) -> MarkedFailed:
    """Shorten the error if the shard is full. Admission has counted the arguments of a job, but not its error."""
    entry = replace(entry, outcome=within_max_bytes(log, entry.outcome))
    failure = entry.outcome.failure
    if failure is None or not failure.traceback or log.shard.kept_bytes < log.shard.limits.jobs_max_bytes:
        return entry
    # A cut could leave a part of a value that a later deploy marks as sensitive, so the message is whole or absent.
    message = failure.message if len(failure.message) <= SHORT_MESSAGE_MAX_LENGTH else _NOT_KEPT
    return replace(
        entry, outcome=replace(entry.outcome, failure=replace(failure, message=message, traceback=_NOT_KEPT))
    )


def _handler_job(log: ShardLog, job: JobId, outcome: Outcome, at_ms: int) -> Put | None:
    shard = log.shard
    record = shard.jobs.record(job)
    if record is None or is_cleanup(record.header):
        return None
    policy = shard.queue.policies.get(record.header.task)
    handler = record.header.on_failure if policy is None else policy.on_failure
    handler_job = failure_job_id(job, record.attempt)
    # A failed job that is retried and replaced can expire without another attempt, and needs another handler job.
    if is_expired_retry(outcome) and record.params_version != NO_VERSION:
        handler_job = reduce(failure_job_id, record.params_version, handler_job)
    # The handler job of an earlier job with the same custom id can still be waiting, or be a failed job.
    while (
        record.header.key
        and (earlier := shard.jobs.find_record(handler_job)) is not None
        and earlier.enqueued_at_ms <= record.enqueued_at_ms
    ):
        handler_job = failure_job_id(handler_job, 0)
    if handler is None or handler_job in shard:
        return None
    handler_policy = shard.queue.policies.get(handler.task)
    header = (handler_policy and handler_policy.header) or Header(handler.task, inherits_priority=True)
    if record.header.sensitive or (policy is not None and policy.sensitive):
        header = replace(header, sensitive=tuple(sorted({*header.sensitive, "arguments"})))
    carried = tuple([pair for pair in record.header.carried if not pair[0].startswith(INTERNAL_HEADER_PREFIX)])
    carried += labels_of(record.header.carried)
    params = _encode_arguments(record, failure_of(outcome), handler.parameters)
    header = salted(replace(header, carried=carried), record.header.call_id, salt_of(record.header))
    return Put(header, [(handler_job, params)], at_ms, keyed=header.once, more=True)


def _encode_arguments(record: JobRecord, failure: Failure, parameters: tuple[str, ...]) -> bytes:
    """Return a MessagePack map of the values in `FAILURE_PARAMETERS` that the handler has parameters for."""
    values = {
        "job_id": _encode_text(display_id(record.job, record.header.key)),
        "task": _encode_text(record.header.task),
        "arguments": record.params,
        "error": _encode_text(f"{failure.kind}: {failure.message}"),
        "traceback": _encode_text(failure.traceback),
    }
    items = [(_encode_text(name), value) for name, value in values.items() if name in parameters]
    return b"".join([bytes([0x80 + len(items)]), *[part for item in items for part in item]])


def _encode_text(text: str) -> bytes:
    data = text.encode(errors="replace")
    return (bytes([0xA0 + len(data)]) if len(data) < 32 else b"\xdb" + len(data).to_bytes(4)) + data


# --- cleanups ---------------------------------------------------------------------------------------------------------
# The cleanup job of a job that is cancelled while it is suspended; see `_model/schema/cleanups.py`.
#
# The cancellation and its cleanup job form one atomic batch, like a failure and its handler.


def cleanup_jobs(shard: Shard, entry: Done, last_run: Outcome | None) -> list[Put]:
    """Return the cleanup jobs of the jobs that an entry cancels. `append_final` describes `last_run`."""
    cancelled = [job for job, it in zip(entry.jobs, entry.outcomes, strict=True) if it.status is Status.CANCELLED]
    records = filter(None, map(shard.jobs.stored_records.get, cancelled))
    puts = [_cleanup_job(shard, it, entry.at_ms) for it in records if _needs_cleanup(it, last_run or it.outcome)]
    # Another copy of the job may have been cancelled too.
    return [put for put in puts if not ((job := put.jobs[0][0]) in shard or shard.is_gone(job))]


def _needs_cleanup(record: JobRecord, last_run: Outcome | None) -> bool:
    if last_run is None or not is_suspension(last_run.failure) or fresh_start_in(last_run.result) is not None:
        return False
    # The code that has begun an older record does not expect its `finally` blocks to run.
    if not record.checkpoint.startswith(STEP_RECORD_PREFIX):
        return False
    return record.header.scope == "any" and not (record.superseded_by or is_cleanup(record.header))


def _cleanup_job(shard: Shard, record: JobRecord, at_ms: int) -> Put:
    job, header = record.job, record.header
    _, number = shard.occurrences.get(job, ("", 0))
    key, had_turn = idempotency_key(job, header), shard.queue.has_turn(job)
    cancelled = CancelledJob(key, number, record.attempt, had_turn, display_id(job, header.key))
    carried = (*_inherited(header.carried), (CLEANUP_HEADER, cancelled.text))
    header = replace(header.with_key(""), carried=carried, unique=None, step=None, on_failure=None)
    header = replace(header, expires_ms=0, due_after_ms=0)
    # The shard remembers a keyed id, so a merge recognizes a copy of a cleanup job that has finished.
    jobs = [(cleanup_job_id(cancelled.idempotency_key), record.params)]
    return Put(header, jobs, at_ms, keyed=True, more=True, checkpoint=record.checkpoint)


def _inherited(carried: CarriedHeaders) -> CarriedHeaders:
    """Return the headers that a replay must see again. A scheduled run keeps its time, but not its deadline."""
    headers = dict([pair for pair in carried if pair != PROVISIONAL and pair[0] != CALLED_AFTER_HEADER])
    if (times := scheduled_run_of(carried)) is not None:
        headers[SCHEDULED_RUN_HEADER] = times._replace(start_by_ms=0).text
    return tuple(headers.items())


# --- kept output ------------------------------------------------------------------------------------------------------
# The output that a job keeps when it has not succeeded. Only another run withdraws it.
#
# A worker adds the output of a run to its outcome, unless the run is suspended, because the step record then has it.


def with_last_output(log: ShardLog, record: JobRecord | None, outcome: Outcome, last_run: Outcome | None) -> Outcome:
    """Return the outcome of a job that is cancelled or has expired, together with the output of its last run."""
    if record is None or outcome.result or record.header.scope == "all":
        return within_max_bytes(log, outcome)
    earlier = last_run or record.outcome
    output = (earlier and split_output(earlier)[1]) or (record.checkpoint and log.pack_output(record))
    return within_max_bytes(log, with_output(outcome, output)) if output else outcome


def within_max_bytes(log: ShardLog, outcome: Outcome) -> Outcome:
    """Remove the output if the shard is full. Admission has counted the arguments of a job, but not its output."""
    return outcome if log.shard.kept_bytes < log.shard.limits.jobs_max_bytes else without_output(outcome)
