"""Export of a shard as a sequence of chunks, for replication, takeover and handoff.

Passing all chunks to `Shard.import_chunk` recreates the shard. Chunks are small, so that building one does not block
the event loop and urgent messages do not wait behind a large frame.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from dataclasses import replace
from itertools import islice

from ..schema.records import BroadcastRecord, Chunk, JobRecord
from ..schema.values import JobId, JobState, RateLimiterState
from .shard import Shard

AT_ONCE_COUNT = 1_000
"""Number of ready job ids that `drain_jobs` reads at a time."""
CHUNK_BYTES = 128 * 1024
"""Default approximate size of one chunk."""


def export_all(shard: Shard) -> Iterator[Chunk]:
    """Yield all live jobs, dead letters and stored results of `shard` in chunks."""
    piece = Piece(shard, CHUNK_BYTES)
    yield from _fill_jobs(shard, piece, [*shard.live(), *shard.dead])
    yield from _fill_memory(shard, piece, shard.memory.jobs())
    yield piece.take()


def export_jobs(shard: Shard, jobs: Iterable[JobId], size_bytes: int = CHUNK_BYTES) -> Iterator[Chunk]:
    """Yield the given live jobs and dead letters in chunks of about `size_bytes`."""
    piece = Piece(shard, size_bytes)
    yield from _fill_jobs(shard, piece, jobs)
    yield piece.take()


def move_out(shard: Shard, size_bytes: int) -> Iterator[Chunk]:
    """Yield the jobs of a replica in chunks, in dispatch order, followed by its dead letters.

    Each job is removed from the replica as it is exported, so that no single loop iteration has to free a million jobs.
    The replica cannot be used afterwards.
    """
    piece = Piece(shard, size_bytes)
    for job in _waiting(shard):
        _fill_in(shard, piece, job)
        shard.leave_out((job,))
        if piece.is_full:
            yield piece.take()
    yield piece.take()


def _waiting(shard: Shard) -> Iterator[JobId]:
    """Yield the jobs of `shard` in dispatch order. The caller must remove each job before it asks for the next."""
    while shard.ready:
        yield from list(islice(shard.ready, AT_ONCE_COUNT))
    yield from shard.take_delayed()
    yield from list(shard.records)
    yield from list(shard.dead)


def export_memory(shard: Shard, jobs: Iterable[JobId], size_bytes: int = CHUNK_BYTES) -> Iterator[Chunk]:
    """Yield the stored results of `jobs` in chunks of about `size_bytes`. The store may change between chunks."""
    piece = Piece(shard, size_bytes)
    yield from _fill_memory(shard, piece, jobs)
    yield piece.take()


def export_plans(shard: Shard) -> Chunk:
    """Return a chunk with the schedules, occurrences and rate limiter states. Send it after the chunks with jobs."""
    plans = [replace(plan) for plan in shard.plans.values()]
    paces = [RateLimiterState(name, value, until_ms) for (name, value), until_ms in shard.paces.items()]
    return Chunk(
        schedules=plans,
        occurrences=[(job, task, number) for job, (task, number) in shard.rounds.items()],
        limiter_states=paces,
    )


def _fill_jobs(shard: Shard, piece: Piece, jobs: Iterable[JobId]) -> Iterator[Chunk]:
    for job in jobs:
        _fill_in(shard, piece, job)
        if piece.is_full:
            yield piece.take()


def _fill_in(shard: Shard, piece: Piece, job: JobId) -> None:
    """Add a live job or a dead letter to `builder`. A child job is skipped, because it is added with its parent."""
    if (held := shard.ready.get(job)) is not None:
        piece.queued("ready", job, held, shard.keyed)
    elif (held := shard.delayed.get(job)) is not None:
        piece.queued("delayed", job, held, shard.keyed)
    elif (record := shard.look_at(job)) is None:
        piece.dead(shard.dead[job])
    elif not record.parent:
        piece.claimed(job)


def _fill_memory(shard: Shard, piece: Piece, jobs: Iterable[JobId]) -> Iterator[Chunk]:
    for job in jobs:
        piece.size += shard.memory.tell(job, piece.chunk)
        if piece.is_full:
            yield piece.take()


class Piece:
    """A builder that fills chunks of about `size_bytes` with the contents of a shard."""

    def __init__(self, shard: Shard, size_bytes: int) -> None:
        self._shard = shard
        self._epoch = shard.epoch
        self._size_bytes = size_bytes
        self.chunk = Chunk(epoch=self._epoch)
        self.size = 0
        self._numbers: dict[bytes, bytes] = {}  # header number in the shard -> header number in the chunk

    @property
    def is_full(self) -> bool:
        return self.size >= self._size_bytes

    def take(self) -> Chunk:
        """Return the current chunk and start a new one."""
        chunk, self.chunk, self.size = self.chunk, Chunk(epoch=self._epoch), 0
        self._numbers = {}
        return chunk

    def queued(self, queue: str, job: JobId, held: bytes, keyed: Container[JobId]) -> None:
        """Add a packed job to the "ready" or "delayed" list. `keyed` contains the jobs with caller-chosen ids."""
        chunk, before = self.chunk, held[:4]
        number = self._numbers.get(before)
        if number is None:
            number = self._numbers[before] = len(chunk.headers).to_bytes(4)
            chunk.headers.append(self._shard.headers.of(held))
        (chunk.ready if queue == "ready" else chunk.delayed).append(
            (job, held if number == before else number + held[4:])
        )
        if job in keyed:
            chunk.keyed.append(job)
        self.size += len(held) + 40

    def claimed(self, job: JobId) -> None:
        """Add a job that has a record. For a broadcast job, also add its unfinished child jobs."""
        shard, chunk = self._shard, self.chunk
        parts = shard.parts.get(job)
        for one in (job, *(parts.pending if parts is not None else ())):
            record = shard.record_of(one)
            lent = record.state is JobState.RUNNING
            chunk.records.append(replace(record, state=JobState.ASSIGNED, started_at_ms=0) if lent else replace(record))
            if one in shard.keyed:
                chunk.keyed.append(one)
            self.size += _size(record)
        if parts is not None:
            chunk.broadcasts.append(BroadcastRecord(job, list(parts.pending.items()), list(parts.finished.items())))

    def add_claimed(self, other: Chunk) -> None:
        """Add the records that `add_recorded` has put into another chunk."""
        self.chunk.records += other.records
        self.chunk.broadcasts += other.broadcasts
        self.chunk.keyed += other.keyed
        self.size += sum(map(_size, other.records))

    def dead(self, record: JobRecord) -> None:
        self.chunk.dead.append(replace(record))
        self.size += _size(record)


def _size(record: JobRecord) -> int:
    failure = record.outcome.failure if record.outcome is not None else None
    return 200 + record.size + (0 if failure is None else len(failure.message) + len(failure.traceback))
