"""Removal of outdated runs of periodic tasks.

During a network partition, each group of nodes schedules its own runs of a periodic task. When the partition heals, the
schedule that has reached the later run is kept. An earlier run from the other group is removed if it has not started.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..jobs.shard import Shard
from ..replication.log import ShardLog
from ..schema.entries import Moved
from ..schema.ids import JobId
from ..schema.values import JobState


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
    record = shard.records.get(job)
    return shard.state(job) is JobState.READY and (record is None or not record.attempt)


def drop_silently(log: ShardLog, jobs: list[JobId]) -> None:
    """Remove `jobs` from the shard without reporting them as finished."""
    if jobs:
        log.append(Moved(jobs))
