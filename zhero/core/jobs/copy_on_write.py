"""A consistent snapshot of a shard that is produced in chunks while the shard keeps changing.

A shard may hold a million jobs, and the node shares its event loop with the application, so each loop iteration
produces only one chunk. Together, the chunks must show the shard as it was when the snapshot began, because the backup
applies all later entries on top of them. The snapshot therefore saves the original state of a job just before an entry
changes it (copy-on-write).

Memory use is bounded by the jobs of the shard plus the jobs in the entries that are appended during the snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from ..schema.entries import (
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    DeadLettered,
    DeadLetterRemoved,
    Entry,
    Imported,
    PrimaryRejoined,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    WorkerRejoined,
)
from ..schema.records import Chunk
from ..schema.values import JobId
from .shard import Shard
from .snapshot import Piece, export_memory, export_plans


class Snapshot:
    """A point-in-time view of a shard. Call `preserve_before` before each entry is applied to the shard.

    Args:
        size_bytes: Approximate size of one chunk.
        finished_jobs: The finished jobs whose stored results the snapshot includes.

    Attributes:
        is_invalid: Whether an entry has changed all jobs at once, so that a new snapshot must be started.
        schedules_chunk: The schedules of the shard. Send this chunk after all others.
    """

    def __init__(self, shard: Shard, size_bytes: int, remembered: Iterable[JobId]) -> None:
        self._shard = shard
        self._piece = Piece(shard, size_bytes)
        self._ready, self._delayed, self._claimed = list(shard.ready), list(shard.delayed), shard.claimed_jobs()
        self._parts = {part for parts in shard.parts.values() for part in parts.pending}  # exported with their parent
        self._dead = dict(shard.dead)
        self._ended = [it for it in export_memory(shard, remembered) if it != Chunk(epoch=shard.epoch)]
        self._held: dict[JobId, bytes | None] = {}  # packed jobs before they changed; None: added later
        self._records: dict[JobId, Chunk] = {}  # job records before they changed
        self._keyed: set[JobId] = set()  # the jobs in `_original_packed` that had a caller-chosen id
        self.is_void = False
        self.plans = export_plans(shard)

    def before(self, entry: Entry) -> None:
        """Save the current state of the jobs that `entry` is about to change."""
        if isinstance(entry, Put):
            self._is_new([job for job, _ in entry.jobs])
        elif isinstance(entry, ScheduleAdvanced):
            self._is_new([entry.job])
        elif isinstance(entry, Imported):
            self._is_new(entry.chunk.jobs)
        elif isinstance(entry, PrimaryRejoined | WorkerRejoined):
            self.is_void = True
        elif isinstance(
            entry,
            Replaced
            | RetryAt
            | DeadLettered
            | CancelRequested
            | Revived
            | DeadLetterRemoved
            | CheckpointSaved
            | BroadcastStarted,
        ):
            self._keep([entry.job])
        elif not isinstance(entry, ScheduleSet | ScheduleStopped):
            self._keep(entry.jobs)

    def _is_new(self, jobs: list[JobId]) -> None:
        """Mark jobs as added after the snapshot began, so that later changes to them need not be saved."""
        # An id can be reused after its job has finished. Keep the original that was saved for the earlier job.
        if not self._held.keys().isdisjoint(jobs):
            jobs = [job for job in jobs if job not in self._held]
        self._held.update(dict.fromkeys(jobs))

    def _keep(self, jobs: Iterable[JobId]) -> None:
        shard, kept = self._shard, self._held
        for job in jobs:
            if job in kept:
                continue
            held = shard.ready.get(job) or shard.delayed.get(job)
            if held is not None:
                kept[job] = held
                if job in shard.keyed:
                    self._keyed.add(job)
            elif (record := shard.look_at(job)) is not None:
                root = record.parent or job
                if root not in self._records:
                    piece = Piece(shard, 0)
                    piece.claimed(root)
                    self._records[root] = piece.chunk
            elif job in self._dead:
                self._dead[job] = replace(self._dead[job])

    def pieces(self) -> Iterator[Chunk]:
        """Yield the chunks of the snapshot, except `schedules_chunk`. Each chunk is built on demand."""
        shard, piece = self._shard, self._piece
        for queue, jobs in (("ready", self._ready), ("delayed", self._delayed)):
            now: dict[JobId, bytes] = getattr(shard, queue)
            for job in jobs:
                held, keyed = self._held.get(job), self._keyed
                if held is None:
                    held, keyed = now[job], shard.keyed
                piece.queued(queue, job, held, keyed)
                if piece.is_full:
                    yield piece.take()
        for job in self._claimed:
            if job in self._parts:
                continue
            if job in self._records:
                piece.add_claimed(self._records[job])
            else:
                piece.claimed(job)
            if piece.is_full:
                yield piece.take()
        for dead in self._dead.values():
            piece.dead(dead)
            if piece.is_full:
                yield piece.take()
        yield piece.take()
        yield from self._ended
