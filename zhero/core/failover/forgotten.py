"""Holding the jobs of a shard that returns after the cluster has forgotten whether it was taken over.

A shard remembers only the last `LOGS_MAX_COUNT` logs that were merged into it (see `jobs/lineage.py`). If no member
knows a returning primary, and a member has reached that limit, the jobs in the primary's journal may have finished long
ago. They get the state DOUBTFUL, in which they wait until an operator retries or discards them.

The limit counts merges and not time, so a cluster that was only switched off resumes all jobs.
"""

from __future__ import annotations

from collections.abc import Container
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
NO_PRIMARY = Incarnation(NodeId(bytes(16)), 0, 0)
"""A DOUBTFUL job names the primary whose return ends the doubt. For a held job, that is a node that never returns."""


def hold_jobs(log: ShardLog) -> int:
    """Hold the jobs of a local shard, and return how many jobs are held."""
    shard = log.shard
    for chunk in list(export_jobs(shard, list(shard.live()))):
        held = with_held_jobs(chunk, shard.occurrences)
        jobs = {record.job for record in held.records if record.state is JobState.DOUBTFUL}
        if jobs:
            log.append(Moved(sorted(jobs)))
            log.append(Imported(log.id._replace(term=0), held.filtered(jobs.__contains__, ())))
    return shard.count(JobState.DOUBTFUL)


def with_held_jobs(chunk: Chunk, occurrences: Container[JobId]) -> Chunk:
    """Return a copy of `chunk` in which the jobs that could start are DOUBTFUL.

    Schedules and their `occurrences` are not held, because their versions and numbers show what is outdated.
    """

    def is_held(job: JobId, header: Header) -> bool:
        return job not in occurrences and header.task not in (SCHEDULE_TASK, RESTORE_TASK)

    chunk = chunk.with_records(is_held)
    records = [
        replace(record, state=JobState.DOUBTFUL, worker=None, target=NO_PRIMARY)
        if is_held(record.job, record.header) and _could_start(record)
        else record
        for record in chunk.records
    ]
    return replace(chunk, records=records)


def _could_start(record: JobRecord) -> bool:
    # A job for one member is lost with that member. So is an assigned job that is at-most-once or was cancelled.
    is_lost = record.target is not None or record.cancel_requested or (record.header.once and record.worker is not None)
    return record.state in _HELD_STATES and not is_lost
