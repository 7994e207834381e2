"""Export of a shard as a sequence of chunks, for replication, takeover and handoff.

Passing all chunks to `import_chunk` recreates the shard. Chunks are small, so that building one does not block
the event loop and urgent messages do not wait behind a large frame.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import accumulate, chain, filterfalse, takewhile

from zhero._model.rules.policies import Policies, priority_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import ShardId
from zhero._model.schema.records import BroadcastRecord, Chunk, JobRecord
from zhero._model.schema.values import JobState

from .apply.moves import discard_exported
from .lineage import log_id_of
from .shard import Shard

BATCH_COUNT = 256
"""Number of packed jobs that are added to a chunk together."""
PACKED_EXTRA_BYTES = 55
"""The approximate size of a packed job's id and origin in a chunk."""
RECORD_EXTRA_BYTES = 500
"""The size that a `JobRecord` counts for, without its arguments. It takes far longer to copy than a packed job."""
SCAN_COUNT = 10_000
"""Number of ready jobs whose priority `drain_jobs` reads for one chunk."""
CHUNK_BYTES = 128 * 1024
"""Default approximate size of one chunk."""


def export_all(shard: Shard, size_bytes: int = CHUNK_BYTES) -> Iterator[Chunk]:
    """Yield all live jobs, failed jobs and stored results of `shard` in chunks of about `size_bytes`."""
    builder = ChunkBuilder(shard, size_bytes)
    yield from _add_jobs(shard, builder, [*shard.jobs.live(), *shard.dead])
    yield from _add_results(shard, builder, shard.results.jobs())
    yield builder.take()


def export_jobs(shard: Shard, jobs: Iterable[JobId]) -> Iterator[Chunk]:
    """Yield the given live jobs and failed jobs in chunks of about `CHUNK_BYTES`."""
    builder = ChunkBuilder(shard, CHUNK_BYTES)
    yield from _add_jobs(shard, builder, jobs)
    yield builder.take()


def drain_jobs(
    shard: Shard, size_bytes: int, policies: Policies, stays: Callable[[JobId], bool] | None = None
) -> Iterator[Chunk]:
    """Remove all jobs but those that `stays` selects from the replica `shard`, and yield them in chunks.

    The ready jobs come first, by their priority under `policies`, and the failed jobs last. A chunk can be empty. The
    replica can only be exported afterwards.
    """
    builder = ChunkBuilder(shard, size_bytes)
    for jobs in chain(_iter_urgent(shard, policies), _iter_waiting(shard)):
        if not jobs:
            yield builder.take()
        for first in range(0, len(jobs), BATCH_COUNT):
            batch = jobs[first : first + BATCH_COUNT]
            if stays is not None:
                batch = [*filterfalse(stays, batch)]
            while batch:
                if batch[0] not in shard:
                    del batch[0]
                    continue
                added = _add_first(shard, builder, batch)
                del batch[: len(added)]
                # Free the jobs now, so that their memory is reused and no loop iteration has to free a million jobs.
                discard_exported(shard, added)
                if builder.is_full:
                    yield builder.take()
    yield builder.take()


def _iter_urgent(shard: Shard, policies: Policies) -> Iterator[list[JobId]]:
    """Yield the ready jobs of all priorities but the lowest, highest first. An empty list lets the event loop run."""
    headers = shard.jobs.headers.by_number
    priorities = {number.to_bytes(4): priority_of(header, policies) for number, header in enumerate(headers)}
    by_priority: dict[int, list[JobId]] = {priority: [] for priority in priorities.values()}
    jobs = list(shard.jobs.ready) if len(by_priority) > 1 else []
    for first in range(0, len(jobs), SCAN_COUNT):
        if first:
            yield []
        for job in jobs[first : first + SCAN_COUNT]:
            by_priority[priorities[shard.jobs.ready[job][:4]]].append(job)
    yield from filter(None, map(by_priority.get, sorted(by_priority, reverse=True)[:-1]))


def _iter_waiting(shard: Shard) -> Iterator[list[JobId]]:
    """Yield the ids of all jobs of `shard`, starting with the ready jobs. Some ids may no longer be in the shard."""
    if shard.jobs.ready:
        yield list(shard.jobs.ready)
    yield from shard.queue.due.take_all()
    if others := [*shard.jobs.records, *shard.dead]:
        yield others


def export_results(shard: Shard, jobs: Iterable[JobId], size_bytes: int = CHUNK_BYTES) -> Iterator[Chunk]:
    """Yield the stored results of `jobs` in chunks of about `size_bytes`.

    It is safe to change the shard's results during the iteration.
    """
    builder = ChunkBuilder(shard, size_bytes)
    yield from _add_results(shard, builder, jobs)
    yield builder.take()


def export_schedules(shard: Shard) -> Chunk:
    """Return a chunk with the shard's periodic task schedules and rate limiter states.

    The chunk also lists the ids of the unfinished jobs that the schedules have created. Send this chunk after the
    chunks that contain those jobs.
    """
    schedules = [replace(schedule) for schedule in shard.schedules.values()]
    return Chunk(
        schedules=schedules,
        occurrences=[(job, task, number) for job, (task, number) in shard.occurrences.items()],
        limiter_states=shard.queue.limiter_states.export(),
        limit_histories=list(shard.queue.limiter_states.histories.values()),
        known_logs=list(shard.lineage.known.items()),
        restores=shard.restores.receipts,
        finished_calls=list(shard.unique.finished_calls.values()),
        transferred=shard.lineage.transferred.export(),
        complete_logs=sorted(shard.lineage.transferred.complete_logs),
        forgotten_logs=shard.lineage.forgotten,
    )


def export_lineage(shard: Shard, shard_id: ShardId, last_index: int) -> Chunk:
    """Return a chunk that describes what a copy of the shard `shard_id` includes, for a merge of that copy."""
    lineage, log_id = shard.lineage, log_id_of(shard_id)
    known = list({**lineage.known, log_id: max(last_index, lineage.known.get(log_id, 0))}.items())
    return Chunk(
        known_logs=known,
        transferred=lineage.transferred.export(),
        complete_logs=lineage.complete_logs(log_id),
        forgotten_logs=lineage.forgotten,
    )


def _add_jobs(shard: Shard, builder: ChunkBuilder, jobs: Iterable[JobId]) -> Iterator[Chunk]:
    listed, done = list(jobs), 0
    while done < len(listed):
        done += len(_add_first(shard, builder, listed[done : done + BATCH_COUNT]))
        if builder.is_full:
            yield builder.take()


def _add_first(shard: Shard, builder: ChunkBuilder, jobs: list[JobId]) -> list[JobId]:
    """Add the first of `jobs` to `builder`, with the following ones if they are packed like it. Return those added."""
    for table_name, table in (("ready", shard.jobs.ready), ("delayed", shard.jobs.delayed)):
        if jobs[0] in table:
            packed = [*map(table.__getitem__, takewhile(table.__contains__, jobs))]
            return builder.add_queued(table_name, jobs, packed, shard.jobs.keyed.__contains__)
    add_job(shard, builder, jobs[0])
    return jobs[:1]


def add_job(shard: Shard, builder: ChunkBuilder, job: JobId) -> None:
    """Add an unfinished job or a failed job to `builder`.

    The per-member jobs of a broadcast are skipped, because they are added together with their parent job.
    """
    if job in shard.jobs.ready or job in shard.jobs.delayed:
        _add_first(shard, builder, [job])
    elif (record := shard.jobs.peek_record(job)) is None:
        builder.add_failed_job(shard.dead[job])
    elif not record.parent:
        builder.add_recorded(job)


def _add_results(shard: Shard, builder: ChunkBuilder, jobs: Iterable[JobId]) -> Iterator[Chunk]:
    for job in jobs:
        builder.size += shard.results.export(job, builder.chunk)
        if builder.is_full:
            yield builder.take()


class ChunkBuilder:
    """A builder that fills chunks of about `size_bytes` with the contents of a shard."""

    def __init__(self, shard: Shard, size_bytes: int) -> None:
        self._shard = shard
        self._epoch = shard.epoch
        self._size_bytes = size_bytes
        self.chunk = Chunk(epoch=self._epoch)
        self.size = 0
        self._header_numbers: dict[bytes, bytes] = {}  # header number in the shard -> header number in the chunk

    @property
    def is_full(self) -> bool:
        return self.size >= self._size_bytes

    def take(self) -> Chunk:
        """Return the current chunk and start a new one."""
        chunk, self.chunk, self.size = self.chunk, Chunk(epoch=self._epoch), 0
        self._header_numbers = {}
        return chunk

    def add_queued(
        self, table_name: str, jobs: list[JobId], packed: list[bytes], is_keyed: Callable[[JobId], bool]
    ) -> list[JobId]:
        """Add waiting jobs until the chunk is full, but at least one. Return the added jobs.

        Args:
            table_name: Selects the chunk's "ready" list or its "delayed" list.
            packed: The first jobs of `jobs`, encoded as bytes.
            is_keyed: Returns whether a job has a custom id.
        """
        chunk, room_bytes = self.chunk, self._size_bytes - self.size
        size = sum(map(len, packed)) + PACKED_EXTRA_BYTES * len(packed)
        if size > room_bytes:
            sizes = list(accumulate([len(item) + PACKED_EXTRA_BYTES for item in packed]))
            packed = packed[: bisect_left(sizes, room_bytes) + 1]
            size = sizes[len(packed) - 1]
        jobs = jobs[: len(packed)]
        table = chunk.ready if table_name == "ready" else chunk.delayed
        table += zip(jobs, self._renumbered(packed), strict=True)
        chunk.keyed += filter(is_keyed, jobs)
        chunk.origins += self._shard.lineage.export(jobs)
        self.size += size
        return jobs

    def _renumbered(self, packed: list[bytes]) -> list[bytes]:
        """Return packed jobs with the header numbers of the current chunk, which gets the headers that it lacks."""
        numbers, headers = self._header_numbers, self.chunk.headers
        # All jobs usually have one header. Its number is their first bytes, so the extremes show that.
        used = [packed[0][:4]] if min(packed)[:4] == max(packed)[:4] else dict.fromkeys([item[:4] for item in packed])
        for old_number in used:
            if old_number not in numbers:
                self.size += self._shard.jobs.headers.header_of(old_number).carried_bytes
                numbers[old_number] = len(headers).to_bytes(4)
                headers.append(self._shard.jobs.headers.header_of(old_number))
        if all(numbers[old_number] == old_number for old_number in used):
            return packed
        return [numbers[item[:4]] + item[4:] for item in packed]

    def add_recorded(self, job: JobId) -> None:
        """Add the `JobRecord` of `job` to the chunk.

        If `job` is a broadcast job, also add the records of its unfinished per-member jobs.
        """
        shard, chunk = self._shard, self.chunk
        chunk.origins += shard.lineage.export((job,))
        children = shard.broadcasts.get(job)
        for member_job in (job, *(children.pending if children is not None else ())):
            record = shard.jobs.record_of(member_job)
            is_running = record.state is JobState.RUNNING
            chunk.records.append(
                replace(record, state=JobState.ASSIGNED, started_at_ms=0) if is_running else record.copy()
            )
            if member_job in shard.jobs.keyed:
                chunk.keyed.append(member_job)
            self.size += _record_size(record)
        if children is not None:
            chunk.broadcasts.append(
                BroadcastRecord(job, list(children.pending.items()), list(children.finished.items()))
            )

    def add_records_from(self, other: Chunk) -> None:
        """Copy the job records of the chunk `other`, and the data that belongs to them, into the current chunk."""
        self.chunk.records += other.records
        self.chunk.broadcasts += other.broadcasts
        self.chunk.keyed += other.keyed
        self.chunk.origins += other.origins
        self.size += sum(map(_record_size, other.records))

    def add_failed_job(self, record: JobRecord) -> None:
        self.chunk.dead.append(record.copy())
        self.chunk.origins += self._shard.lineage.export((record.job,))
        self.size += _record_size(record)


def _record_size(record: JobRecord) -> int:
    failure = record.outcome.failure if record.outcome is not None else None
    return RECORD_EXTRA_BYTES + record.size + (0 if failure is None else len(failure.message) + len(failure.traceback))
