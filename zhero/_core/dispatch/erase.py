"""Remove erased jobs from a shard of this node.

An erased job is cancelled, or discarded if it has failed, so merges treat it like any such job. It leaves nothing that
has its data: no cleanup job, no failure handler, no unread message and no stored outcome.
"""

from collections.abc import Iterable
from dataclasses import replace

from zhero._model.schema.entries import Done, Erased, FailedJobRemoved, Imported, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.parcels import Parcel, parcel_in
from zhero._model.schema.records import Chunk, FinishedCall, JobRecord
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import JobState, Outcome, Status

from ..replication.log import ShardLog
from ..shard.shard import Shard
from .remains import append_with, pack, pack_cancellation, pack_outcome

_CANCELLED = Outcome(Status.CANCELLED)


def with_parts(shard: Shard, records: Iterable[JobRecord]) -> list[JobRecord]:
    """Add all jobs of the workflows and broadcasts that these jobs belong to. A job follows its parts.

    A workflow that lost only some steps would fail, and call a handler with its arguments.
    """
    jobs: dict[JobId, None] = {}
    for record in records:
        step = record.header.step
        whole = (record.parent or record.job) if step is None else step.flow
        if whole not in jobs:
            broadcast = shard.broadcasts.get(whole)
            parts = shard.steps.jobs.get(whole, ()) if broadcast is None else broadcast.pending
            jobs |= dict.fromkeys([*[job for job in parts if job != whole], whole])
    return [*filter(None, map(shard.jobs.find_record, jobs))]


def erase_jobs(log: ShardLog, records: list[JobRecord], now_ms: int) -> None:
    """End the result of `with_parts`. The caller must stop the runs of the assigned jobs."""
    log.shard.queue.add_stray_runs(records)
    for record in records:
        # Its parent or its children can have other tags, and must not wait for ever.
        parcels = pack_cancellation(log, record, record.mailbox.open_links(), now_ms)
        if record.state is JobState.DEAD:
            append_with(log, FailedJobRemoved(record.job), parcels)
        else:
            parcels += _report_to_parents(log, record, now_ms)
            append_with(log, Done([record.job], [_CANCELLED], now_ms), parcels)
    # A merge then enqueues a call again that has replaced one of these jobs in a partition (`unique.py`).
    calls = [FinishedCall(it.job, key.key, key.called_at_ms) for it in records if (key := it.header.unique)]
    if calls := [call for call in calls if call.called_at_ms]:
        log.append(Imported(log.id, Chunk(finished_calls=calls)))
    log.append(Erased([record.job for record in records], now_ms))


def _report_to_parents(log: ShardLog, record: JobRecord, now_ms: int) -> list[Put]:
    """Return parcels without tags that report a job as cancelled, also if `record` is the parcel with its outcome."""
    if record.header.task != MESSAGE_TASK:
        return [*pack_outcome(log, replace(record, header=record.header.with_carried(())), _CANCELLED, now_ms)]
    outcomes = [replace(letter, outcome=_CANCELLED) for letter in record.mailbox if letter.outcome is not None]
    parcel = parcel_in(record.header, outcomes)
    return [] if parcel is None or not outcomes else [pack(log, Parcel(parcel.action, parcel.job, outcomes), now_ms)]
