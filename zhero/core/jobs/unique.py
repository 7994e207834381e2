"""An index of a shard's unfinished jobs by deduplication key (`Header.unique`).

Most keys have only one job. A key can have several jobs in three cases:

- A new job must run after the job that is running now (`is_sequential`).
- A new job was meant to replace the existing job, but the existing job had already started.
- During a network partition, both sides accepted a job with that key.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Mapping
from operator import itemgetter

from ..schema.ids import JobId
from ..schema.records import JobRecord
from ..schema.values import JobState


class UniqueJobs:
    """An index of the live jobs by deduplication key, in enqueue order. `records` holds the shard's job records."""

    def __init__(self, records: Mapping[JobId, JobRecord]) -> None:
        self._records = records
        self._jobs: dict[bytes, list[tuple[int, JobId]]] = {}  # key -> (enqueue time in ms, job)

    def add(self, record: JobRecord) -> None:
        """Add a new or retried job to the index. A job without a deduplication key is ignored."""
        unique = record.header.unique
        if unique is not None:
            insort(self._jobs.setdefault(unique.key, []), (record.enqueued_at_ms, record.job), key=itemgetter(0))

    def remove(self, record: JobRecord) -> JobId | None:
        """Remove a job from the deduplication index, because the job has finished or left the shard.

        Returns:
            The oldest remaining job with the same deduplication key, or None if there is no such job or it is not
            ready.
        """
        unique = record.header.unique
        if unique is None:
            return None
        jobs = self._jobs[unique.key]
        jobs.remove((record.enqueued_at_ms, record.job))
        if not jobs:
            del self._jobs[unique.key]
            return None
        next_record = self._records.get(jobs[0][1])  # None if the same entry finishes that job too
        return next_record.job if next_record is not None and next_record.state is JobState.READY else None

    def __len__(self) -> int:
        """Return the number of unfinished jobs that have a deduplication key."""
        return sum(map(len, self._jobs.values()))

    def first_live(self, key: bytes) -> JobId | None:
        """Return the oldest live job with `key` that is not being cancelled, or None."""
        return next((job for _, job in self._jobs.get(key, ()) if not self._records[job].cancel_requested), None)

    def last_waiting(self, key: bytes) -> JobId | None:
        """Return the newest job with `key` that is ready or delayed, or None."""
        states = [(self._records[job].state, job) for _, job in self._jobs.get(key, ())]
        waiting = [job for state, job in states if state in (JobState.READY, JobState.DELAYED)]
        return waiting[-1] if waiting else None

    def is_blocked(self, record: JobRecord) -> bool:
        """Return whether a job must wait until an earlier job with the same key has finished."""
        unique = record.header.unique
        return unique is not None and unique.is_sequential and self._jobs[unique.key][0][1] != record.job
