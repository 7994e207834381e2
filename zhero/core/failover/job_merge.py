"""The rules for a job that is unfinished in both shards of a merge.

- The arguments with the higher version win, so an accepted replacement is not undone.
- For equal arguments, the progress with the higher version wins: the checkpoint, the used retries and the retry time.
- A cancellation request on either side holds.

A change always has a higher version than the changes that it followed (see `Version`). Of two changes that were made
independently, on the two sides of a network partition, the higher version wins, and then the greater value.

A run that is in progress keeps the arguments that it started with.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..replication.log import ShardLog
from ..schema.entries import CancelRequested, Replaced
from ..schema.records import JobProgress, JobRecord
from ..schema.values import JobState
from ..schema.versions import NO_VERSION, Version

_WAITING = (JobState.READY, JobState.DELAYED)
_IN_FLIGHT = (JobState.ASSIGNED, JobState.RUNNING)


def merge_changes(log: ShardLog, record: JobRecord, now_ms: int) -> JobProgress | None:
    """Apply the arguments and due time of the other shard's `record` to the local job, if they are newer.

    Returns:
        The progress of `record` if it is newer as well. The caller adds it to its `Imported` entry.
    """
    if record.params_version == NO_VERSION and record.progress_version == NO_VERSION:
        return None
    shard, job = log.shard, record.job
    state, local = shard.state(job), shard.record(job)
    if state not in (*_WAITING, *_IN_FLIGHT) or (local is not None and _rank(record) <= _rank(local)):
        return None
    if any(item is not None and (item.is_waiting_step or item.is_completed_step) for item in (record, local)):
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
    """Copy the cancellation requests of the other shard's `records` to the local jobs that are assigned."""
    for record in records:
        local = log.shard.record(record.job) if record.cancel_requested else None
        if local is not None and local.state in _IN_FLIGHT and not local.cancel_requested:
            log.append(CancelRequested(record.job))
