"""The log entries and snapshots that move jobs between shards."""

from collections.abc import Iterable
from itertools import filterfalse, groupby

from zhero._model.schema.entries import Imported, Moved, TransferStarted
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import NO_TERM
from zhero._model.schema.records import PREFIX_BYTES, BroadcastState, Chunk, JobProgress, JobRecord
from zhero._model.schema.values import JobState

from .inserts import add_record, close_batch
from .parts import ShardParts


def apply_imported(shard: ShardParts, entry: Imported) -> None:
    chunk = entry.chunk
    shard.epoch = max(shard.epoch, entry.source.term, chunk.epoch + 1)
    # A merged shard may have transferred jobs without a record, unless the chunk lists their log as complete.
    if entry.source.term != NO_TERM:
        shard.lineage.transferred.complete_logs.difference_update([log_id for log_id, _ in chunk.known_logs])
    for record in chunk.records:
        if record.header.call_id:  # Another job may have ended under its id (see `failover/freed_ids.py`).
            shard.results.revive(record.job)
    import_chunk(shard, chunk)
    for progress in chunk.progress:
        _import_progress(shard, progress)
    keyed = {*chunk.keyed, *[job for job, _ in chunk.keyed_ids]}
    finished_ids = [*[result.job for result in chunk.results], *[job for job, _ in chunk.tombstones]]
    imported = [*filterfalse(keyed.__contains__, chunk.jobs + finished_ids)] if keyed else chunk.jobs + finished_ids
    if imported:
        shard.results.imported.add(imported)


def import_chunk(shard: ShardParts, chunk: Chunk) -> None:
    """Add the jobs and other state in `chunk`, which comes from another shard, to the shard, and queue the jobs.

    Raises:
        Bug: A job in the chunk is already in the shard.
    """
    jobs = chunk.jobs
    if not shard.jobs.contains_none(jobs):
        raise shard.jobs.bug("cannot add a job from another shard: the job is already in the shard")
    shard.epoch = max(shard.epoch, chunk.epoch)  # The fencing token of a job must never decrease.
    if chunk.ready or chunk.records:
        shard.queue.last_import_index = shard.last_index
    ready, delayed = shard.jobs.import_packed(chunk)
    for record in filter(_was_returned, chunk.records):  # These are older than the jobs that were never assigned.
        add_record(shard, record.copy())
    for number, group in groupby(ready, lambda item: item[1][:4]):
        shard.queue.enqueue_ready(shard.jobs.headers.header_of(number), [job for job, _ in group])
    shard.queue.due.push_packed(delayed)
    shard.unique.add_packed(chunk)
    for item in chunk.broadcasts:
        shard.jobs.broadcasts[item.job] = BroadcastState(dict(item.pending), dict(item.finished))
    for record in filterfalse(_was_returned, chunk.records):
        add_record(shard, record.copy())
    if chunk.origins:
        shard.lineage.import_origins(chunk.origins_of([*jobs, *[dead.job for dead in chunk.dead]]))
    shard.lineage.transferred.import_chunk(chunk)
    if chunk.known_logs:
        shard.lineage.absorb(chunk.known_logs, chunk.forgotten_logs)
    for dead in chunk.dead:
        shard.endings.add_failed_job(dead.copy())
    shard.schedule_table.merge(chunk.schedules, chunk.occurrences)
    _import_limits(shard, chunk)
    for call in chunk.finished_calls:
        shard.unique.record_call(call)
    if chunk.restores:
        shard.restores.merge(chunk.restores)
    shard.jobs.keyed.update(chunk.keyed)
    shard.results.merge(chunk)
    if shard.on_import is not None:
        shard.on_import(chunk)
    shard.queue.prune_if_needed()


def _import_limits(shard: ShardParts, chunk: Chunk) -> None:
    shard.queue.limiter_states.add(chunk.limiter_states)
    shard.queue.limiter_states.merge(chunk.limit_histories)
    if shard.queue.limiter is not None:
        shard.queue.limiter.reload_states(
            [(item.name, item.value) for items in (chunk.limiter_states, chunk.limit_histories) for item in items]
        )


def _import_progress(shard: ShardParts, progress: JobProgress) -> None:
    record = shard.jobs.ensure_record(progress.job)
    shard.jobs.bytes -= record.size
    if progress.checkpoint != record.checkpoint:
        record.forget_suspension()
    record.checkpoint, record.checkpoint_version = progress.checkpoint, progress.checkpoint_version
    record.progress_version = progress.version
    record.outcome = progress.outcome or record.outcome
    shard.jobs.bytes += record.size
    if record.worker is None:  # The report of a run in progress must still match the attempt number.
        record.tries, record.attempt = progress.tries, max(record.attempt, progress.attempt)
    else:
        record.tries = min(progress.tries, record.attempt - 1)


def apply_transfer_started(shard: ShardParts, entry: TransferStarted) -> None:
    for job in entry.jobs:
        shard.jobs.require_transition(job, entry)
        record = shard.jobs.ensure_record(job)
        shard.queue.withdraw(record)
        record.is_transferring = True
        shard.queue.note_if_misplaced(record)


def apply_moved(shard: ShardParts, entry: Moved) -> None:
    if shard.queue.can_dispatch:
        shard.moved_jobs += entry.jobs
    for job in entry.jobs:
        shard.jobs.require_transition(job, entry)
    records = filter(None, map(shard.jobs.stored_records.get, entry.jobs))
    shard.lineage.transferred.record(shard.lineage.export([item.job for item in records if item.is_transferring]))
    remove_jobs(shard, entry.jobs)
    shard.results.evict(entry.evicted_results)
    close_batch(shard)


def remove_jobs(shard: ShardParts, jobs: Iterable[JobId]) -> None:
    """Remove jobs that now belong to another primary.

    Call this function only while applying a log entry, or on a replica that will be discarded after a takeover.
    """
    for job in jobs:
        if job in shard.jobs.dead:
            shard.endings.remove_failed_job(job)
            continue
        shard.lineage.origins.pop(job, None)
        if shard.queue.limiter is not None:
            shard.queue.limiter.release(job)
        packed = shard.jobs.ready.pop(job, None) or shard.jobs.delayed.pop(job, None)
        if packed is not None:
            shard.jobs.bytes -= len(packed) - PREFIX_BYTES
        else:
            record = shard.jobs.records[job]
            shard.jobs.unassign(record)
            shard.jobs.remove_record(record)
            shard.jobs.broadcasts.pop(job, None)
            shard.queue.release_next_unique(record)
            shard.steps.remove(record)
        shard.schedule_table.remove_job(job)
        shard.jobs.keyed.discard(job)


def discard_exported(shard: ShardParts, jobs: list[JobId]) -> None:
    """Like `remove_jobs`, for a replica that is being merged. The jobs must all be stored in the same table."""
    table = shard.jobs.ready if jobs[0] in shard.jobs.ready else shard.jobs.delayed
    if jobs[0] not in table or shard.schedule_table.occurrences or shard.queue.limiter is not None:
        remove_jobs(shard, jobs)
        return
    shard.jobs.bytes -= sum(map(len, map(table.pop, jobs))) - PREFIX_BYTES * len(jobs)
    shard.lineage.discard(jobs)
    shard.jobs.keyed.difference_update(jobs)


def _was_returned(record: JobRecord) -> bool:
    """Return whether an ordinary job was assigned, and is ready again without having started."""
    is_ordinary = record.target is None and record.header.step is None and record.header.unique is None
    return bool(record.has_turn) and not record.attempt and record.state is JobState.READY and is_ordinary
