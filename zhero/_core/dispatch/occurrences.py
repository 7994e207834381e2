"""Removal of scheduled runs that a later run has made obsolete.

During a network partition, each group of nodes schedules its own runs of a periodic task. When the partition heals, the
schedule that has reached the later run is kept. An earlier run from the other group is removed if it has not started.

A schedule also keeps only its latest failed runs. These are the only failed jobs that are deleted without a request.
"""

import heapq
from collections.abc import Sequence

from zhero._model.schema.entries import MarkedFailed, Moved
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import JobState

from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.shard import Shard
from .final_entries import append_final, last_failure
from .remains import discard_failed_job

RETRY_PRECEDENCE_MS = 15 * 60 * 1000
"""How long after a scheduled run was enqueued its retries take precedence over the next run of the schedule."""


def drop_superseded(log: ShardLog, jobs: Sequence[JobId]) -> None:
    """Remove each job in `jobs` that is an outdated run of a periodic task and has never started.

    A run is outdated if the task's schedule has already advanced to a later run.
    """
    shard = log.shard
    drop_silently(log, [job for job in jobs if is_superseded(shard, job) and is_unstarted(shard, job)])


def is_superseded(shard: Shard, job: JobId) -> bool:
    """Return whether `job` is a scheduled run of a periodic task whose schedule has already advanced to a later run."""
    task, number = shard.occurrences.get(job, ("", 0))
    schedule = shard.schedules.get(task)
    return schedule is not None and number < schedule.number


def is_unstarted(shard: Shard, job: JobId) -> bool:
    """Return whether `job` is ready in this shard and has never been started."""
    record = shard.jobs.records.get(job)
    return shard.jobs.state(job) is JobState.READY and (record is None or not record.attempt)


def is_failing_for_long(shard: Shard, job: JobId) -> bool:
    """Return whether `job` has failed, and is waiting for a retry that is too late to hold up the next run."""
    record = shard.jobs.peek_record(job)
    if record is None or record.state is not JobState.DELAYED:
        return False
    is_late = record.due_at_ms - record.enqueued_at_ms > RETRY_PRECEDENCE_MS
    return is_late and record.tries > 0 and last_failure(record) is not None


def give_up_retries(log: ShardLog, job: JobId, now_ms: int) -> None:
    """Make a job that is waiting for a retry a failed job, with the error of its last attempt."""
    record = log.shard.jobs.record_of(job)
    assert record.outcome is not None
    append_final(log, MarkedFailed(job, record.outcome, now_ms))


def drop_old_failed_runs(log: ShardLog, schedule: str) -> None:
    """Delete the oldest failed runs of a schedule that has too many, so that it cannot fill the node by itself."""
    ended_at_ms = log.shard.endings.failed_runs.get(schedule, {})
    excess_count = len(ended_at_ms) - log.shard.limits.failed_runs_max_count
    if excess_count > 0 and log.role is Role.SERVING:
        for job in heapq.nsmallest(excess_count, ended_at_ms, key=ended_at_ms.__getitem__):
            discard_failed_job(log, job)


def drop_silently(log: ShardLog, jobs: list[JobId]) -> None:
    """Remove `jobs` from the shard without reporting them as finished."""
    if jobs:
        log.append(Moved(jobs))
