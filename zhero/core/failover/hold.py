"""Holding the jobs of a shard that returns after the cluster has forgotten whether it was taken over.

A shard remembers only the last `LOGS_MAX_COUNT` logs that were merged into it (see `jobs/lineage.py`). If no member
knows a returning primary, and a member has reached that limit, the jobs in the primary's journal may have finished long
ago. They get the state DOUBTFUL, in which they wait until an operator retries or discards them.

The limit counts merges and not time, so a cluster that was only switched off resumes all jobs.

An at-most-once job is also held when a node resumes its journal although former peers have not returned. One of them
may have taken the shard over and started the job, and may have vanished with its disk or be suspended.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import replace

from ..jobs.snapshot import export_jobs
from ..replication.log import ShardLog
from ..schema.entries import Imported, Moved
from ..schema.exports import RESTORE_TASK
from ..schema.ids import JobId, NodeId
from ..schema.members import Incarnation
from ..schema.records import Chunk, JobRecord
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import Header, JobState

_HELD_STATES = (JobState.READY, JobState.DELAYED, JobState.ASSIGNED, JobState.RUNNING)
_DUE_STATES = (JobState.READY, JobState.WAITING)  # Another node may have finished what a step waits for.
NO_PRIMARY = Incarnation(NodeId(bytes(16)), 0, 0)
"""A DOUBTFUL job names the primary whose return ends the doubt. For a held job, that is a node that never returns."""


def hold_jobs(log: ShardLog) -> int:
    """Hold the jobs of a local shard, and return how many jobs are held."""
    _hold(log, lambda chunk: with_held_jobs(chunk, log.shard.occurrences))
    return log.shard.jobs.count(JobState.DOUBTFUL)


def hold_at_most_once_jobs(log: ShardLog, until_ms: int) -> int:
    """Hold the at-most-once jobs of a local shard that could have started by `until_ms`, and return their number."""
    shard = log.shard

    def is_at_most_once(job: JobId, header: Header) -> bool:
        return header.once and header.scope == "any" and job not in shard.occurrences

    def may_have_started(record: JobRecord) -> bool:
        is_due = record.state in _DUE_STATES or (record.state is JobState.DELAYED and record.due_at_ms <= until_ms)
        return is_due and is_at_most_once(record.job, record.header)

    if not any(header.once for header in shard.jobs.headers.from_number(0)):
        return 0
    count_before = shard.jobs.count(JobState.DOUBTFUL)
    _hold(log, lambda chunk: _with_doubt(chunk.with_records(is_at_most_once), may_have_started))
    return shard.jobs.count(JobState.DOUBTFUL) - count_before


def _hold(log: ShardLog, mark: Callable[[Chunk], Chunk]) -> None:
    """Replace the jobs of a local shard that `mark` makes DOUBTFUL."""
    for chunk in [*map(mark, export_jobs(log.shard, list(log.shard.jobs.live())))]:
        held = {record.job for record in chunk.records if record.state is JobState.DOUBTFUL}
        if held:
            log.append(Moved(sorted(held)))
            log.append(Imported(log.id._replace(term=0), chunk.filtered(held.__contains__, ())))


def with_held_jobs(chunk: Chunk, occurrences: Container[JobId]) -> Chunk:
    """Return a copy of `chunk` in which the jobs that could start are DOUBTFUL.

    Schedules and their `occurrences` are not held, because their versions and numbers show what is outdated.
    """

    def is_held(job: JobId, header: Header) -> bool:
        return job not in occurrences and header.task not in (SCHEDULE_TASK, RESTORE_TASK)

    return _with_doubt(chunk.with_records(is_held), lambda item: is_held(item.job, item.header) and _could_start(item))


def _with_doubt(chunk: Chunk, selects: Callable[[JobRecord], bool]) -> Chunk:
    records = [
        replace(record, state=JobState.DOUBTFUL, worker=None, target=NO_PRIMARY) if selects(record) else record
        for record in chunk.records
    ]
    return replace(chunk, records=records)


def _could_start(record: JobRecord) -> bool:
    # A job for one member is lost with that member. So is an assigned job that is at-most-once or was cancelled.
    is_lost = record.target is not None or record.cancel_requested or (record.header.once and record.worker is not None)
    return record.state in _HELD_STATES and not is_lost
