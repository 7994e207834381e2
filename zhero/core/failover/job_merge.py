"""The rules for merging two copies of an unfinished job, when two shards that both contain the job are merged.

- The arguments with the higher version are kept. If a user has replaced the arguments, the merge does not undo that.
- If the arguments are equal, the progress with the higher version is kept. Progress means the checkpoint, the number of
  retries used and the time of the next retry.
- If either copy has a cancellation request, the merged job has one.
- If either copy is being transferred to the delayed shard, the merged job is too, unless a worker has it.

Each change gets a higher version than the previous change (see `Version`). The two sides of a network partition can
produce equal versions. In that case the greater value is kept.

An attempt that is already running keeps the arguments with which it started.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..replication.log import ShardLog
from ..schema.entries import CancelRequested, Replaced, TransferStarted
from ..schema.records import JobProgress, JobRecord
from ..schema.values import JobState
from ..schema.versions import NO_VERSION, Version

_WAITING = (JobState.READY, JobState.DELAYED)
_IN_FLIGHT = (JobState.ASSIGNED, JobState.RUNNING)


def merge_changes(log: ShardLog, record: JobRecord, now_ms: int) -> JobProgress | None:
    """Update a local job with the arguments and due time in `record`, if `record` is newer.

    `record` is the copy of the same job in a shard that is being merged into the local shard.

    Returns:
        The checkpoint and retry counts of `record` if the caller must apply them to the local job, or else None.
    """
    if record.params_version == NO_VERSION and record.progress_version == NO_VERSION:
        return None
    shard, job = log.shard, record.job
    state, local = shard.state(job), shard.record(job)
    if state not in (*_WAITING, *_IN_FLIGHT) or (local is not None and _rank(record) <= _rank(local)):
        return None
    if any(item is not None and item.state in (JobState.WAITING, JobState.COMPLETED) for item in (record, local)):
        return None  # The workflow decides when such a step runs, and with which arguments.
    has_same_params = local is not None and (local.params_version, local.params) == _rank(record)[:2]
    if state in _WAITING:
        is_due_later = record.worker is None and (record.state is JobState.DELAYED or record.due_at_ms > now_ms)
        due_at_ms = record.due_at_ms if is_due_later else 0
        if not has_same_params or is_due_later or state is JobState.DELAYED:
            log.append(Replaced(job, record.params, due_at_ms, record.params_version))
    elif not has_same_params:
        return None
    return JobProgress(job, record.progress_version, record.checkpoint, record.tries, record.attempt)


def _rank(record: JobRecord) -> tuple[Version, bytes, Version, bytes, int]:
    return record.params_version, record.params, record.progress_version, record.checkpoint, record.tries


def merge_cancel_requests(log: ShardLog, records: Iterable[JobRecord]) -> None:
    """Request the cancellation of each assigned local job whose copy in `records` has a cancellation request.

    `records` comes from a shard that is being merged into the local shard.
    """
    for record in records:
        local = log.shard.record(record.job) if record.cancel_requested else None
        if local is not None and local.state in _IN_FLIGHT and not local.cancel_requested:
            log.append(CancelRequested(record.job))


def merge_transfers(log: ShardLog, records: Iterable[JobRecord]) -> None:
    """Continue the transfer of each waiting local job whose copy in `records` is being moved to the delayed shard."""
    shard = log.shard
    jobs = [record.job for record in records if record.is_transferring and shard.state(record.job) in _WAITING]
    if unmarked := [job for job in jobs if not shard.is_transferring(job)]:
        log.append(TransferStarted(unmarked))
