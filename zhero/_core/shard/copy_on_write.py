"""A consistent snapshot of a shard that is produced in chunks while the shard keeps changing.

A shard may hold a million jobs, and the node shares its event loop with the application, so each loop iteration
produces only one chunk. Together, the chunks must show the shard as it was when the snapshot began, because the backup
applies all later entries on top of them. The snapshot therefore saves the original state of a job just before an entry
changes it (copy-on-write).

Memory use is bounded by the jobs of the shard plus the jobs in the entries that are appended during the snapshot.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from zhero._model.schema.entries import (
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    Delivered,
    Done,
    Entry,
    FailedJobRemoved,
    Imported,
    MarkedFailed,
    PrimaryRejoined,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    StepCompleted,
    WorkerRejoined,
)
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import Mailbox
from zhero._model.schema.parcels import Parcel, ParcelAction
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import JobState
from zhero._model.schema.workflows import NEVER_MS

from .shard import Shard
from .snapshot import BATCH_COUNT, ChunkBuilder, add_job, export_results, export_schedules

CHUNKS_MAX_COUNT = 1_000
"""How many chunks of late jobs a shard collects for one export. If there are more, the export starts again."""


def jobs_changed_by(entry: Entry) -> Sequence[JobId] | None:
    """Return the existing jobs that an entry changes, or None if it may change all of them."""
    if isinstance(entry, Put | ScheduleAdvanced | ScheduleSet | ScheduleStopped):
        return ()
    if isinstance(entry, Imported):
        return [item.job for item in entry.chunk.progress]
    if isinstance(entry, Done):
        return [*entry.jobs, *[job for pair in entry.successors for job in pair]]
    if isinstance(entry, PrimaryRejoined | WorkerRejoined):
        return None
    if isinstance(
        entry,
        Replaced
        | RetryAt
        | StepCompleted
        | MarkedFailed
        | CancelRequested
        | Revived
        | FailedJobRemoved
        | CheckpointSaved
        | Delivered
        | BroadcastStarted,
    ):
        return [entry.job]
    return entry.jobs


class Snapshot:
    """A point-in-time view of a shard. Call `preserve_before` before each entry is applied to the shard.

    Args:
        size_bytes: Approximate size of one chunk.
        finished_jobs: The finished jobs whose stored results the snapshot includes.

    Attributes:
        is_invalid: Whether a log entry has changed all jobs at once. The caller must then start a new snapshot.
        schedules_chunk: The schedules of the shard. Send this chunk after all others.
    """

    def __init__(self, shard: Shard, size_bytes: int, finished_jobs: Iterable[JobId]) -> None:
        self._shard = shard
        self._builder = ChunkBuilder(shard, size_bytes)
        self._ready, self._delayed = list(shard.jobs.ready), list(shard.jobs.delayed)
        self._recorded = shard.jobs.recorded_jobs()
        # Exported with their parent.
        self._child_jobs = {child for children in shard.broadcasts.values() for child in children.pending}
        self._dead = dict(shard.dead)
        self._result_chunks = [
            chunk for chunk in export_results(shard, finished_jobs) if chunk != Chunk(epoch=shard.epoch)
        ]
        self._original_packed: dict[JobId, bytes | None] = {}  # packed jobs before they changed; None: added later
        self._original_records: dict[JobId, Chunk] = {}  # job records before they changed
        self._original_keyed: set[JobId] = set()  # the jobs in `_original_packed` that had a caller-chosen id
        self.is_invalid = False
        self.schedules_chunk = export_schedules(shard)

    def preserve_before(self, entry: Entry) -> None:
        """Save the current state of the jobs that `entry` is about to change."""
        if isinstance(entry, Put):
            self._mark_new([job for job, _ in entry.jobs])
        elif isinstance(entry, ScheduleAdvanced):
            self._mark_new([entry.job])
        elif isinstance(entry, Imported):
            self._mark_new(entry.chunk.jobs)
        if (changed := jobs_changed_by(entry)) is None:
            self.is_invalid = True
        else:
            self._preserve(changed)

    def _mark_new(self, jobs: list[JobId]) -> None:
        """Record that these jobs were added after the snapshot began. The snapshot ignores changes to such jobs."""
        # An id can be reused after its job has finished. Keep the original that was saved for the earlier job.
        if not self._original_packed.keys().isdisjoint(jobs):
            jobs = [job for job in jobs if job not in self._original_packed]
        self._original_packed.update(dict.fromkeys(jobs))

    def _preserve(self, jobs: Iterable[JobId]) -> None:
        shard, originals = self._shard, self._original_packed
        for job in jobs:
            if job in originals:
                continue
            packed = shard.jobs.ready.get(job) or shard.jobs.delayed.get(job)
            if packed is not None:
                originals[job] = packed
                if job in shard.jobs.keyed:
                    self._original_keyed.add(job)
            elif (record := shard.jobs.peek_record(job)) is not None:
                root = record.parent or job
                if root not in self._original_records:
                    builder = ChunkBuilder(shard, 0)
                    builder.add_recorded(root)
                    self._original_records[root] = builder.chunk
            elif job in self._dead:
                self._dead[job] = replace(self._dead[job])

    def _was_keyed(self, job: JobId) -> bool:
        return job in (self._original_keyed if self._original_packed.get(job) else self._shard.jobs.keyed)

    def chunks(self) -> Iterator[Chunk]:
        """Yield the chunks of the snapshot, except `schedules_chunk`. Each chunk is built on demand."""
        shard, builder = self._shard, self._builder
        for table_name, jobs in (("ready", self._ready), ("delayed", self._delayed)):
            current: dict[JobId, bytes] = getattr(shard.jobs, table_name)
            done = 0
            while done < len(jobs):
                batch = jobs[done : done + BATCH_COUNT]
                has_changed = not self._original_packed.keys().isdisjoint(batch)
                if has_changed:
                    packed = [self._original_packed.get(job) or current[job] for job in batch]
                else:
                    packed = [*map(current.__getitem__, batch)]
                is_keyed = self._was_keyed if has_changed else shard.jobs.keyed.__contains__
                done += len(builder.add_queued(table_name, batch, packed, is_keyed))
                if builder.is_full:
                    yield builder.take()
        for job in self._recorded:
            if job in self._child_jobs:
                continue
            if job in self._original_records:
                builder.add_records_from(self._original_records[job])
            else:
                builder.add_recorded(job)
            if builder.is_full:
                yield builder.take()
        for dead in self._dead.values():
            builder.add_failed_job(dead)
            if builder.is_full:
                yield builder.take()
        yield builder.take()
        yield from self._result_chunks


class LateJobs:
    """Collects each new job as it was when it was enqueued. Call `observe` before each entry is applied to the shard.

    The members take their snapshots at slightly different times. In between, a job can enqueue another job in a shard
    that already has its snapshot, and then finish in a shard that has none yet. Both jobs would be missing from the
    export. So each shard also collects its new jobs, until all members have their snapshots.

    Attributes:
        chunks: The collected jobs, in the order of the log. The list is complete after `close`.
        has_overflowed: Whether the collection has ended early, at `CHUNKS_MAX_COUNT`.
    """

    def __init__(self, shard: Shard, size_bytes: int) -> None:
        self._shard = shard
        self._builder = ChunkBuilder(shard, size_bytes)
        self._pending: list[JobId] = []
        self._is_in_batch = False
        self._is_closed = False
        self.chunks: list[Chunk] = []
        self.has_overflowed = False

    def observe(self, entry: Entry) -> None:
        """Collect the jobs of the previous entry, and note the jobs that `entry` is about to enqueue or replace."""
        if self._is_closed or self.has_overflowed:
            return
        if not self._is_in_batch:  # The jobs of a batch enter the shard with its last entry.
            self._collect()
        if isinstance(entry, Replaced) and entry.header is not None and entry.header.step is None:  # a unique job
            self._pending.append(entry.job)
        elif isinstance(entry, Delivered) and (outcomes := [it for it in entry.letters if it.outcome is not None]):
            # The child's shard can have neither the child nor its parcel by the time of its own snapshot.
            header = Parcel(ParcelAction.DELIVER, entry.job, outcomes).header()
            parcel = JobRecord(outcomes[0].id, header, NO_PARAMS, entry.at_ms, JobState.DELAYED, due_at_ms=NEVER_MS)
            self._builder.add_records_from(Chunk(records=[replace(parcel, mailbox=Mailbox(outcomes))]))
        elif isinstance(entry, Put):
            self._is_in_batch = entry.more
            # The exported workflow is older than these elements, and creates them again.
            if entry.header.step is None or not entry.header.step.is_element:
                self._pending += [job for job, _ in entry.jobs]

    def close(self) -> None:
        """Stop collecting. Further calls have no effect."""
        if not self._is_closed:
            self._is_closed = True
            self._collect()
            if self._builder.size:
                self.chunks.append(self._builder.take())

    def _collect(self) -> None:
        jobs, self._pending = self._pending, []
        for job in filter(self._shard.__contains__, jobs):  # A handoff can empty the shard without an entry.
            add_job(self._shard, self._builder, job)
            if self._builder.is_full:
                self.chunks.append(self._builder.take())
        if self._builder.is_full:
            self.chunks.append(self._builder.take())
        self.has_overflowed = len(self.chunks) > CHUNKS_MAX_COUNT
