"""The cleanup job of a job that is cancelled while it is suspended; see `_model/schema/cleanups.py`.

The cancellation and its cleanup job form one atomic batch, like a failure and its handler (`failure_handlers.py`).
"""

from dataclasses import replace

from zhero._model.rules.search import is_suspension
from zhero._model.schema.cleanups import CLEANUP_HEADER, CancelledJob, is_cleanup
from zhero._model.schema.continuations import fresh_start_in
from zhero._model.schema.entries import Done, Put
from zhero._model.schema.idempotency import idempotency_key
from zhero._model.schema.ids import cleanup_job_id, display_id
from zhero._model.schema.payloads import CarriedHeaders
from zhero._model.schema.records import JobRecord
from zhero._model.schema.scheduled_runs import SCHEDULED_RUN_HEADER, scheduled_run_of
from zhero._model.schema.tags import CALLED_AFTER_HEADER
from zhero._model.schema.values import STEP_RECORD_PREFIX, Outcome, Status
from zhero._model.schema.workflows import PROVISIONAL

from ..shard.shard import Shard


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
