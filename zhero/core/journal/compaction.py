"""Compaction: the chunks that hold the state of all jobs that changed since the last compaction.

Chunks are append-only. The newest chunk that mentions a job is authoritative, so a changed job is simply written again,
and a finished job is listed as removed. Queued jobs, which make up most of a backlog, are written by the thousand.

Old chunks accumulate outdated state. When that exceeds the live data, a rewrite begins: each compaction also writes a
share of all live jobs, and at the end the older chunks are deleted. The share is proportional to the activity since the
last compaction, so no compaction takes long, and the journal holds at most about three times the live data. If the
process stops during a rewrite, only the progress of the rewrite is lost.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import filterfalse
from typing import assert_type

from ..jobs.shard import Shard
from ..schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    DeadLettered,
    DeadLetterRemoved,
    Done,
    DoubtCleared,
    Due,
    Entry,
    Imported,
    Moved,
    Orphaned,
    PrimaryRejoined,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    Unassigned,
    WorkerRejoined,
)
from ..schema.journal import JournalChunk
from ..schema.records import PREFIX_BYTES, BroadcastRecord, Chunk, JobRecord
from ..schema.values import JobId, JobState, child_job_id, params_bytes

PORTION_BYTES = 1024 * 1024
"""The approximate size of a chunk."""
SLACK_BYTES = 8 * 1024 * 1024
"""The amount of outdated data that never triggers a rewrite, however little is live."""
AGAIN_FACTOR = 2
"""The size of a compaction's share of a rewrite, relative to its other output or to the entries that it replaces."""
STEP_COUNT = 100
"""How many queued jobs are looked up together. They go into one chunk, however large they are."""
QUEUED_BYTES = PREFIX_BYTES + 20
"""The approximate size of a queued job without its arguments."""
RECORD_BYTES = 500
"""The approximate size of a job record or a dead letter without its arguments and traceback."""


_OF_SEVERAL = (Assigned, Due, Unassigned, DoubtCleared, Orphaned, Adopted, Moved)


class Compaction:
    """The changes of one shard that its next compaction must write.

    Args:
        next_chunk: The number of the next chunk.
        size: The approximate total size of the existing chunks, in bytes.

    Attributes:
        bytes: The approximate size of the entries since the last compaction.
        first_needed_chunk: The number of the first chunk that is still needed.
    """

    def __init__(self, number: int = 1, size: int = 0) -> None:
        self.number = number
        self.needed = 0
        self.bytes = 0
        self._size = size
        self._ready: list[JobId] = []  # Jobs enqueued since the last compaction that had not changed before.
        self._delayed: list[JobId] = []
        self._changed: dict[JobId, None] = {}  # All other changed jobs, and new jobs that changed again.
        self._again: list[JobId] = []  # The jobs left to rewrite; taken from the end.
        self._since = 0  # The first chunk of the current rewrite; 0 if there is none.
        self._size_before = 0  # The size of the chunks from before the rewrite.

    @property
    def count(self) -> int:
        """The approximate number of changed jobs."""
        return max(len(self._ready) + len(self._delayed), len(self._changed))

    # --- tracking changes ---------------------------------------------------------------------------------------------

    def touch(self, entry: Entry, shard: Shard) -> None:
        """Mark the jobs of an entry as changed, and add the entry's approximate size."""
        changed = self._changed
        self.bytes += 100
        if isinstance(entry, Put):
            self._put([job for job, _ in entry.jobs], is_delayed=entry.due_at_ms > 0)
            self.bytes += 25 * len(entry.jobs) + params_bytes(entry.jobs)
        elif isinstance(entry, _OF_SEVERAL):
            changed.update(dict.fromkeys(entry.jobs))
            self.bytes += 20 * len(entry.jobs)
        elif isinstance(entry, Done):
            changed.update(dict.fromkeys(entry.jobs))
            self.bytes += 40 * len(entry.jobs) + sum([len(outcome.result) for outcome in entry.outcomes])
        elif isinstance(entry, ScheduleAdvanced):
            self._put([entry.job], is_delayed=False)
        elif isinstance(entry, BroadcastStarted):
            changed[entry.job] = None
            changed.update(dict.fromkeys([child_job_id(entry.job, member.node) for member in entry.members]))
        elif isinstance(
            entry, RetryAt | DeadLettered | CancelRequested | Revived | DeadLetterRemoved | Replaced | CheckpointSaved
        ):
            changed[entry.job] = None
            self.bytes += 400
            if isinstance(entry, Replaced | CheckpointSaved):
                self.bytes += len(entry.params if isinstance(entry, Replaced) else entry.state)
        elif isinstance(entry, Imported):
            self._change_all(entry.chunk)
            changed.update(dict.fromkeys([job for job, _ in (*entry.chunk.ready, *entry.chunk.delayed)]))
        elif isinstance(entry, PrimaryRejoined | WorkerRejoined):
            changed.update(dict.fromkeys([*shard.records, *shard.dead]))
        else:
            # These change no job. The type checker reports any new entry type here.
            assert_type(entry, ScheduleSet | ScheduleStopped)

    def touch_piece(self, piece: Chunk) -> None:
        """Mark the jobs of a snapshot chunk as changed."""
        self._change_all(piece)
        self._put([job for job, _ in piece.ready], is_delayed=False)
        self._put([job for job, _ in piece.delayed], is_delayed=True)

    def _put(self, jobs: list[JobId], *, is_delayed: bool) -> None:
        """Track new jobs, except those whose id is already marked as changed and may appear in an earlier chunk."""
        if self._changed and not self._changed.keys().isdisjoint(jobs):
            jobs = [job for job in jobs if job not in self._changed]
        (self._delayed if is_delayed else self._ready).extend(jobs)

    def _change_all(self, chunk: Chunk) -> None:
        """Mark all jobs of a chunk as changed, except the queued ones."""
        for record in (*chunk.records, *chunk.dead):
            self._changed[record.job] = None
            self.bytes += 200 + record.size
        for ended in chunk.results:
            self._changed[ended.job] = None
            self.bytes += 80 + len(ended.outcome.result)
        self._changed.update(dict.fromkeys([job for job, _ in (*chunk.keyed_ids, *chunk.tombstones)]))
        self.bytes += sum([25 + len(held) for _, held in (*chunk.ready, *chunk.delayed)])

    def forget_gone(self, shard: Shard) -> None:
        """Stop tracking jobs that were enqueued and have expired since the last compaction. No chunk mentions them."""
        came = {*self._ready, *self._delayed}
        gone = {job for job in came if job not in shard and job not in shard.results}
        self._ready = [job for job in self._ready if job not in gone]
        self._delayed = [job for job in self._delayed if job not in gone]
        for job in gone:
            self._changed.pop(job, None)
        self.bytes = RECORD_BYTES * self.count

    # --- compacting ---------------------------------------------------------------------------------------------------

    def fold(self, shard: Shard) -> tuple[list[JournalChunk], Chunk]:
        """Build the chunks for all tracked changes, and reset the tracking.

        Returns:
            The new chunks, and the results of the jobs that finished since the last compaction.
        """
        changed, ended = self._changed, Chunk()
        pages = _Pages(shard)
        for queue, jobs in ((shard.ready, self._ready), (shard.delayed, self._delayed)):
            still = [*filterfalse(changed.__contains__, jobs)] if changed else jobs
            for first in range(0, len(still), STEP_COUNT):
                elsewhere = pages.add_queued(queue, still[first : first + STEP_COUNT])
                changed.update(dict.fromkeys(elsewhere))
        if changed:
            here = shard.present_jobs(changed)
            for job in filter(here.__contains__, changed) if here else ():
                pages.add(job)
            gone = [*filterfalse(here.union(self._ready, self._delayed).__contains__, changed)]
            for first in range(0, len(gone), STEP_COUNT):
                pages.add_gone(gone[first : first + STEP_COUNT])
            shard.results.export_all(changed, ended)
        for job in shard.broadcasts:
            pages.add_spread(job)
        self._write_again(shard, pages)
        self._ready, self._delayed, self._changed, self.bytes = [], [], {}, 0
        self._size += pages.size
        self.number += len(pages.portions)
        if not len(shard) and not shard.dead:  # The shard is empty, so no chunk is needed.
            self._again, self._since, self._size, self.needed = [], 0, 0, self.number
            return [], ended
        if self._since and not self._again:
            self.needed, self._since = self._since, 0
            self._size -= self._size_before
        return pages.portions, ended

    def _write_again(self, shard: Shard, pages: _Pages) -> None:
        """Start a rewrite if there is too much outdated data, and add the next share of live jobs."""
        queued = len(shard.ready) + len(shard.delayed)
        live = shard.bytes + QUEUED_BYTES * queued + RECORD_BYTES * (len(shard) - queued + len(shard.dead))
        if not self._since and self._size > 2 * live + SLACK_BYTES:
            self._again = [*shard.dead, *shard.live()]
            self._since, self._size_before = self.number, self._size
        if self._again:
            pages.turn()  # A separate chunk, because the rewrite may repeat jobs of this compaction.
            most = pages.size + AGAIN_FACTOR * max(pages.size, self.bytes)
            while self._again and pages.size <= most:
                # Take the newest jobs first: most of the older ones finish before the rewrite reaches them.
                some = self._again[-STEP_COUNT:]
                del self._again[-STEP_COUNT:]
                for job in pages.add_queued(shard.delayed, pages.add_queued(shard.ready, some)):
                    pages.add(job)


class _Pages:
    """A builder that distributes jobs over chunks. `size` is the approximate total size of the chunks, in bytes."""

    def __init__(self, shard: Shard) -> None:
        self.portions: list[JournalChunk] = []
        self.size = 0
        self._shard = shard
        self._until = 0
        self._chunk = Chunk()
        self._gone: list[JobId] = []

    def turn(self) -> None:
        """Start a new chunk."""
        portion = JournalChunk(Chunk(), [])
        self.portions.append(portion)
        self._chunk, self._gone = portion.contents, portion.removed
        self._until = self.size + PORTION_BYTES

    def _grow(self, size: int) -> None:
        if self.size >= self._until:
            self.turn()
        self.size += size

    def add_queued(self, queue: dict[JobId, bytes], jobs: list[JobId]) -> list[JobId]:
        """Add those of the jobs that are in `queue`, and return the others."""
        found = [(job, held) for job, held in zip(jobs, map(queue.get, jobs), strict=True) if held is not None]
        if found:
            self._grow(sum([len(held) for _, held in found]) + 20 * len(found))
            (self._chunk.ready if queue is self._shard.ready else self._chunk.delayed).extend(found)
            if keyed := self._shard.keyed:
                self._chunk.keyed += [job for job, _ in found if job in keyed]
        return [] if len(found) == len(jobs) else [job for job in jobs if job not in queue]

    def add(self, job: JobId) -> None:
        """Add the state of a job if it is in the shard. Broadcasts and child jobs are left to `add_broadcast`."""
        shard = self._shard
        held, is_ready = shard.ready.get(job), True
        if held is None:
            held, is_ready = shard.delayed.get(job), False
        if held is not None:
            self._grow(len(held) + 20)
            (self._chunk.ready if is_ready else self._chunk.delayed).append((job, held))
        elif (record := shard.peek_record(job)) is not None:
            if record.parent or record.state is JobState.BROADCAST:
                return
            self._grow(RECORD_BYTES + record.size)
            # The record of a job in an in-flight batch is already a new object.
            self._chunk.records.append(record if job in shard.in_flight_batches else _still(record))
        elif (dead := shard.dead.get(job)) is not None:
            self._grow(RECORD_BYTES + dead.size)
            self._chunk.dead.append(replace(dead))
            return
        else:
            return
        if job in shard.keyed:
            self._chunk.keyed.append(job)

    def add_spread(self, job: JobId) -> None:
        """Add a broadcast job and its unfinished child jobs to one chunk, because they are valid only together."""
        shard, parts = self._shard, self._shard.broadcasts[job]
        records = [_still(shard.records[one]) for one in (job, *parts.pending)]
        self._grow(sum([RECORD_BYTES + record.size for record in records]))
        self._chunk.records += records
        self._chunk.broadcasts.append(BroadcastRecord(job, list(parts.pending.items()), list(parts.finished.items())))
        if job in shard.keyed:
            self._chunk.keyed.append(job)

    def add_gone(self, jobs: list[JobId]) -> None:
        """List jobs as removed from the shard."""
        self._grow(17 * len(jobs))
        self._gone += jobs


def _still(record: JobRecord) -> JobRecord:
    """Copy a record for storage. No entry records a start, so a running job is stored as assigned."""
    if record.state is JobState.RUNNING:
        return replace(record, state=JobState.ASSIGNED, started_at_ms=0)
    return replace(record)
