"""Journal compaction, which replaces log entries with chunks that hold the current state of the changed jobs.

A chunk is never modified. When a job changes, its new state is written to a new chunk. When a job finishes, a new chunk
lists the job as removed. On recovery, the newest chunk that mentions a job wins.

Old chunks therefore accumulate outdated data. When the journal has more outdated data than current data, a *rewrite*
begins. On a full disk, it can begin sooner (see `Slack`). During a rewrite, each compaction also copies some unchanged
jobs to new chunks. Once all jobs have been copied, the old chunks are deleted.

The rewrite is gradual, so that no single compaction takes long. The journal stays below about three times the size of
the current data. If the process stops during a rewrite, no job is lost, and the rewrite starts again.
"""

from collections.abc import Collection
from dataclasses import replace
from itertools import filterfalse
from typing import NamedTuple, assert_type

from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    Delivered,
    Done,
    Due,
    Entry,
    Erased,
    FailedJobRemoved,
    HoldEnded,
    Imported,
    MarkedFailed,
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
    StepCompleted,
    TransferStarted,
    Unassigned,
    WorkerRejoined,
)
from zhero._model.schema.ids import JobId, child_job_id
from zhero._model.schema.journal import JournalChunk
from zhero._model.schema.mail import Letter
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.records import PREFIX_BYTES, BroadcastRecord, Chunk, JobRecord
from zhero._model.schema.values import JobState

from ..shard.shard import Shard

CHUNK_BYTES = 1024 * 1024
"""The approximate size of one chunk of job state in the journal."""
SLACK_BYTES = 8 * 1024 * 1024
"""The amount of outdated data that the journal may always contain without being rewritten."""
REWRITE_FACTOR = 2
"""The speed at which the journal is rewritten to remove outdated data.

During a rewrite, each compaction also copies unchanged jobs. It copies about this many bytes of unchanged jobs for each
byte of recent changes.
"""
REWRITE_STEP_BYTES = 8 * 1024 * 1024
"""How much a rewrite copies in a compaction that is only meant to free space."""
BATCH_COUNT = 100
"""The number of queued jobs that a journal compaction processes in one batch. A batch is never split across chunks."""
QUEUED_BYTES = PREFIX_BYTES + 20
"""The approximate size of a queued job without its arguments."""
RECORD_BYTES = 500
"""The approximate size of a job record or a failed job without its arguments and traceback."""
RESULT_BYTES = 80
"""The approximate size of a job's outcome without the returned value."""

_MULTI_JOB_ENTRIES = (Assigned, Due, Unassigned, HoldEnded, Orphaned, Adopted, Moved, TransferStarted, Erased)


class Slack(NamedTuple):
    """How much outdated data the journal may keep without a rewrite.

    Attributes:
        size_bytes: The amount that it may always keep.
        is_tight: Whether the disk is full, and would stay full without a rewrite.
    """

    size_bytes: int
    is_tight: bool = False

    def max_bytes(self, shard: Shard) -> int:
        """Return the size up to which the chunks and entries of `shard` need no rewrite."""
        needed_bytes = current_bytes(shard)
        if self.is_tight:
            return needed_bytes + max(needed_bytes // 8, self.size_bytes)
        return 2 * needed_bytes + self.size_bytes


class Compaction:
    """Tracks which jobs of one shard have changed, and builds the journal chunks that store their current state.

    Args:
        size: The approximate total size of the existing chunks, in bytes.

    Attributes:
        bytes: The approximate size of the entries since the last compaction.
        chunks_bytes: The approximate size of the chunks that the last compaction built.
        first_needed_chunk: The number of the first chunk that is still needed.
    """

    def __init__(self, next_chunk: int = 1, size: int = 0) -> None:
        self.next_chunk = next_chunk
        self.first_needed_chunk = 0
        self.bytes = self.chunks_bytes = 0
        self._size = size
        self._ready: list[JobId] = []  # Jobs enqueued since the last compaction that had not changed before.
        self._delayed: list[JobId] = []
        self._changed: dict[JobId, None] = {}  # All other changed jobs, and new jobs that changed again.
        self._to_rewrite: list[JobId] = []  # The jobs left to rewrite; taken from the end.
        self._rewrite_from = 0  # The first chunk of the current rewrite; 0 if there is none.
        self._size_before = 0  # The size of the chunks from before the rewrite.
        self._results: list[tuple[int, int]] = []  # When the results of each compaction expire, and their size.

    @property
    def count(self) -> int:
        """The approximate number of changed jobs."""
        return max(len(self._ready) + len(self._delayed), len(self._changed))

    # --- tracking changes ---------------------------------------------------------------------------------------------

    def track_entry(self, entry: Entry, shard: Shard) -> None:
        """Mark the jobs that a log entry affects as changed, and add the entry's approximate size to `bytes`."""
        changed = self._changed
        self.bytes += 100
        if isinstance(entry, Put):
            self._track_new([job for job, _ in entry.jobs], is_delayed=entry.due_at_ms > 0)
            self.bytes += 25 * len(entry.jobs) + params_bytes(entry.jobs) + len(entry.checkpoint)
            if entry.mailbox.size:
                self._track_letters([*entry.mailbox], 0)
        elif isinstance(entry, Delivered):
            changed[entry.job] = None
            self._track_letters(entry.letters, 400)
        elif isinstance(entry, _MULTI_JOB_ENTRIES):
            changed.update(dict.fromkeys(entry.jobs))
            self.bytes += 20 * len(entry.jobs)
            if isinstance(entry, Moved):
                changed.update(dict.fromkeys(entry.evicted_results))
        elif isinstance(entry, StepCompleted):
            changed[entry.job] = None
            self.bytes += 400 + len(entry.outcome.result)
        elif isinstance(entry, Done):
            changed.update(dict.fromkeys(entry.jobs))
            self.bytes += 40 * len(entry.jobs) + sum([len(outcome.result) for outcome in entry.outcomes])
            if entry.successors:
                changed.update(dict.fromkeys([job for pair in entry.successors for job in pair]))
                self.bytes += 40 * len(entry.successors)
        elif isinstance(entry, ScheduleAdvanced):
            self._track_new([entry.job], is_delayed=False)
        elif isinstance(entry, BroadcastStarted):
            changed[entry.job] = None
            changed.update(dict.fromkeys([child_job_id(entry.job, member.node) for member in entry.members]))
        elif isinstance(
            entry, RetryAt | MarkedFailed | CancelRequested | Revived | FailedJobRemoved | Replaced | CheckpointSaved
        ):
            changed[entry.job] = None
            self.bytes += 400
            if isinstance(entry, Replaced | CheckpointSaved):
                self.bytes += len(entry.params if isinstance(entry, Replaced) else entry.state)
            elif isinstance(entry, Revived):
                self.bytes += len(entry.checkpoint or b"")
        elif isinstance(entry, Imported):
            self.track_chunk(entry.chunk)
            changed.update(dict.fromkeys([item.job for item in entry.chunk.progress]))
            self.bytes += sum([len(item.checkpoint) for item in entry.chunk.progress])
        elif isinstance(entry, PrimaryRejoined | WorkerRejoined):
            changed.update(dict.fromkeys([*shard.jobs.records, *shard.dead]))
        else:
            # These change no job. The type checker reports any new entry type here.
            assert_type(entry, ScheduleSet | ScheduleStopped)

    def _track_letters(self, letters: Collection[Letter], extra_bytes: int) -> None:
        self._changed.update({letter.receipt: None for letter in letters if letter.start is not None})
        self.bytes += extra_bytes + sum([letter.size for letter in letters])

    def track_chunk(self, chunk: Chunk) -> None:
        """Mark the jobs of a chunk as changed."""
        self._track_unqueued(chunk)
        self._track_new([job for job, _ in chunk.ready], is_delayed=False)
        self._track_new([job for job, _ in chunk.delayed], is_delayed=True)

    def _track_new(self, jobs: list[JobId], *, is_delayed: bool) -> None:
        """Record newly enqueued jobs, so that the next compaction writes them to the journal."""
        # A job that is already marked as changed must not be recorded as new, because an earlier chunk of the journal
        # might contain the same id.
        if self._changed and not self._changed.keys().isdisjoint(jobs):
            jobs = [job for job in jobs if job not in self._changed]
        (self._delayed if is_delayed else self._ready).extend(jobs)

    def _track_unqueued(self, chunk: Chunk) -> None:
        """Mark the jobs in `chunk` as changed, except the jobs in `chunk.ready` and `chunk.delayed`."""
        for record in (*chunk.records, *chunk.dead):
            self._changed[record.job] = None
            self.bytes += 200 + record.size
        for result in chunk.results:
            self._changed[result.job] = None
            self.bytes += RESULT_BYTES + len(result.outcome.result)
        self._changed.update(dict.fromkeys([job for job, _ in (*chunk.keyed_ids, *chunk.tombstones)]))
        self.bytes += sum([25 * len(queue) + params_bytes(queue) for queue in (chunk.ready, chunk.delayed)])

    # --- compacting ---------------------------------------------------------------------------------------------------

    def track_results(self, results: Chunk, now_ms: int) -> int:
        """Record that the journal stores `results` and deletes expired ones. Return when the last of them expires."""
        self._results = [item for item in self._results if item[0] > now_ms]
        expiry_times = [item.at_ms + item.ttl_ms for item in results.results]
        expiry_times += [at_ms for _, at_ms in (*results.keyed_ids, *results.tombstones)]
        if not expiry_times:
            return 0
        size = RESULT_BYTES * len(expiry_times) + sum([len(item.outcome.result) for item in results.results])
        self._results.append((forget_at_ms := max(expiry_times), size))
        return forget_at_ms

    def exceeds_slack(self, shard: Shard, slack: Slack, now_ms: int) -> bool:
        """Return whether compacting would free much space, although few jobs may have changed."""
        expired_bytes = sum([size for forget_at_ms, size in self._results if forget_at_ms <= now_ms])
        return expired_bytes > slack.size_bytes or self._size + self.bytes > slack.max_bytes(shard)

    def max_write_bytes(self, shard: Shard) -> int:
        """Estimate how much a compaction writes at most: the changed jobs and results, and a rewrite of all jobs."""
        jobs_bytes = current_bytes(shard)
        return min(self.bytes, jobs_bytes + shard.results.bytes) + jobs_bytes

    def compact(
        self, shard: Shard, slack: Slack | None = None, step_bytes: int = 0
    ) -> tuple[list[JournalChunk], Chunk]:
        """Build the chunks for all tracked changes, and reset the tracking.

        Args:
            slack: If given, the compaction is meant to free space. This value then replaces `SLACK_BYTES`, and a
                rewrite advances even if no job has changed.
            step_bytes: If given, a rewrite advances by this much.

        Returns:
            The new chunks, and the results of the jobs that finished since the last compaction.
        """
        changed, results = self._changed, Chunk()
        builder = _JournalChunkBuilder(shard)
        # Queued jobs make up most of a backlog, so write them in bulk.
        for queue, jobs in ((shard.jobs.ready, self._ready), (shard.jobs.delayed, self._delayed)):
            unchanged = [*filterfalse(changed.__contains__, jobs)] if changed else jobs
            for first in range(0, len(unchanged), BATCH_COUNT):
                elsewhere = builder.add_queued(queue, unchanged[first : first + BATCH_COUNT])
                changed.update(dict.fromkeys(elsewhere))
        if changed:
            present = shard.jobs.present_jobs(changed)
            for job in filter(present.__contains__, changed) if present else ():
                builder.add(job)
            gone = [*filterfalse(present.union(self._ready, self._delayed).__contains__, changed)]
            for first in range(0, len(gone), BATCH_COUNT):
                builder.add_removed(gone[first : first + BATCH_COUNT])
            shard.results.export_all(changed, results)
        for job in shard.broadcasts:
            builder.add_broadcast(job)
        self._continue_rewrite(shard, builder, slack, step_bytes)
        for stored in builder.chunks:
            contents = stored.contents
            contents.origins = shard.lineage.export([*contents.jobs, *[record.job for record in contents.dead]])
        self._ready, self._delayed, self._changed, self.bytes = [], [], {}, 0
        self._size += builder.size
        self.chunks_bytes = builder.size
        self.next_chunk += len(builder.chunks)
        if not len(shard) and not shard.dead:  # The shard is empty, so no chunk is needed.
            self._to_rewrite, self._rewrite_from, self._size, self.first_needed_chunk = [], 0, 0, self.next_chunk
            return [], results
        if self._rewrite_from and not self._to_rewrite:
            self.first_needed_chunk, self._rewrite_from = self._rewrite_from, 0
            self._size -= self._size_before
        return builder.chunks, results

    def begin_rewrite(self, shard: Shard) -> None:
        """Make the next compactions copy all jobs, and then delete the chunks that exist now."""
        self._to_rewrite = shard.jobs.all_jobs(dead=False)
        self._to_rewrite[:0] = shard.dead
        self._rewrite_from, self._size_before = self.next_chunk, self._size

    def _continue_rewrite(
        self, shard: Shard, builder: _JournalChunkBuilder, slack: Slack | None, step_bytes: int
    ) -> None:
        """Copy some more unfinished jobs to `builder`, as one step of rewriting the journal.

        A rewrite gradually copies all jobs, so that old chunks with outdated data can be deleted. If no rewrite is in
        progress, a new rewrite starts only if the journal has too much outdated data.
        """
        slack, step_bytes = (
            (Slack(SLACK_BYTES), step_bytes) if slack is None else (slack, step_bytes or REWRITE_STEP_BYTES)
        )
        if not self._rewrite_from and self._size > slack.max_bytes(shard):
            self.begin_rewrite(shard)
        if self._to_rewrite:
            builder.start_chunk()  # A separate chunk, because the rewrite may repeat jobs of this compaction.
            # The size of the recent changes is that of their chunks or of their log entries, whichever is larger.
            max_size = builder.size + max(step_bytes, REWRITE_FACTOR * max(builder.size, self.bytes))
            while self._to_rewrite and builder.size <= max_size:
                # Take the newest jobs first: most of the older ones finish before the rewrite reaches them.
                batch = self._to_rewrite[-BATCH_COUNT:]
                del self._to_rewrite[-BATCH_COUNT:]
                for job in builder.add_queued(shard.jobs.delayed, builder.add_queued(shard.jobs.ready, batch)):
                    builder.add(job)


def current_bytes(shard: Shard) -> int:
    """Return the approximate size of the chunks that a complete rewrite of `shard` would produce."""
    queued = len(shard.jobs.ready) + len(shard.jobs.delayed)
    records = len(shard) - queued + len(shard.dead)
    return shard.jobs.bytes + shard.endings.dead_bytes + QUEUED_BYTES * queued + RECORD_BYTES * records


class _JournalChunkBuilder:
    """A builder that distributes jobs over chunks. `size` is the approximate total size of the chunks, in bytes."""

    def __init__(self, shard: Shard) -> None:
        self.chunks: list[JournalChunk] = []
        self.size = 0
        self._shard = shard
        self._chunk_end = 0
        self._chunk = Chunk()
        self._removed: list[JobId] = []

    def start_chunk(self) -> None:
        chunk = JournalChunk(Chunk(), [])
        self.chunks.append(chunk)
        self._chunk, self._removed = chunk.contents, chunk.removed
        self._chunk_end = self.size + CHUNK_BYTES

    def _grow(self, size: int) -> None:
        if self.size >= self._chunk_end:
            self.start_chunk()
        self.size += size

    def add_queued(self, queue: dict[JobId, bytes], jobs: list[JobId]) -> list[JobId]:
        """Add to the current chunk each job of `jobs` that is in `queue`. Return the other jobs."""
        present = [*filter(queue.__contains__, jobs)]
        if present:
            packed = [*map(queue.__getitem__, present)]
            found = zip(present, packed, strict=True)
            self._grow(sum(map(len, packed)) + 20 * len(present))
            (self._chunk.ready if queue is self._shard.jobs.ready else self._chunk.delayed).extend(found)
            if keyed := self._shard.jobs.keyed:
                self._chunk.keyed += filter(keyed.__contains__, present)
        return [] if len(present) == len(jobs) else [job for job in jobs if job not in queue]

    def add(self, job: JobId) -> None:
        """Add the state of a job if the job is in the shard.

        Jobs that belong to a broadcast are skipped. Use `add_broadcast` for these jobs.
        """
        shard = self._shard
        packed, is_ready = shard.jobs.ready.get(job), True
        if packed is None:
            packed, is_ready = shard.jobs.delayed.get(job), False
        if packed is not None:
            self._grow(len(packed) + 20)
            (self._chunk.ready if is_ready else self._chunk.delayed).append((job, packed))
        elif (record := shard.jobs.peek_record(job)) is not None:
            if record.parent or record.state is JobState.BROADCAST:
                return
            self._grow(RECORD_BYTES + record.size)
            # The record of a job in an in-flight batch is already a new object.
            self._chunk.records.append(record if job in shard.jobs.in_flight_batches else _copy_for_storage(record))
        elif (dead := shard.dead.get(job)) is not None:
            self._grow(RECORD_BYTES + dead.failed_job_size)
            self._chunk.dead.append(dead.copy())
            return
        else:
            return
        if job in shard.jobs.keyed:
            self._chunk.keyed.append(job)

    def add_broadcast(self, job: JobId) -> None:
        """Add a broadcast job and its unfinished per-member jobs to one chunk."""
        shard, broadcast = self._shard, self._shard.broadcasts[job]
        # These jobs must be in the same chunk, because they can only be restored together.
        records = [_copy_for_storage(shard.jobs.records[job_id]) for job_id in (job, *broadcast.pending)]
        self._grow(sum([RECORD_BYTES + record.size for record in records]))
        self._chunk.records += records
        self._chunk.broadcasts.append(
            BroadcastRecord(job, list(broadcast.pending.items()), list(broadcast.finished.items()))
        )
        if job in shard.jobs.keyed:
            self._chunk.keyed.append(job)

    def add_removed(self, jobs: list[JobId]) -> None:
        """Record in the current chunk that these jobs are no longer in the shard."""
        self._grow(17 * len(jobs))
        self._removed += jobs


def _copy_for_storage(record: JobRecord) -> JobRecord:
    """Return a copy of a job record for the journal.

    The state RUNNING is stored as ASSIGNED, because the log does not record when a job starts.
    """
    if record.state is JobState.RUNNING:
        return replace(record, state=JobState.ASSIGNED, started_at_ms=0)
    return record.copy()
