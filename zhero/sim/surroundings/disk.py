"""Simulated disks, and the simulated thread that writes a journal to them.

*Written* data survives the end of the process. *Synced* data also survives a power loss. A disk preserves write order:
it can lose the tail of the unsynced data, but never something in the middle.

A `SimJournalThread` writes everything in its queue as one atomic transaction. If the process is killed during the
write, the transaction may be missing entirely (a *torn write*). A write can also be slow, find the disk full, or fail
permanently.

A disk can also be damaged, which makes some rows and entries unreadable. As with the real journal, the next start
detects this, gives the node a new identity and treats the remaining data as an old replica.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Literal

from ...codec.records import packer
from ...core.schema.effects import Persist
from ...core.schema.journal import (
    AppendToSegment,
    ClusterMetadata,
    CompactSegment,
    CreateSegment,
    DeleteSegment,
    DiskFault,
    JournalChunk,
    JournalContents,
    JournalOp,
    RenameSegment,
    StoredSegment,
    consistent_subset,
    merge_chunks,
)
from ...core.schema.values import JobId, NodeId

Level = Literal["process", "power"]
_pack_portion, _ = packer(JournalChunk, "portion")

RESERVE_COUNT = 200
"""The number of transactions that fit in the space reserved for when the disk is full."""
_AGAIN_US = 250_000
"""The interval between attempts to write to a full disk."""
_WRITE_US = (100, 3_000)
_SYNC_US = (500, 12_000)
_SLOW_US = (50_000, 1_500_000)
_PACES = (1, 1, 1, 8)
"""The equally likely factors by which a disk's writes are slowed down."""
_SYNCED_EVERY = 40
"""About one in this many transactions is synced without being asked, as when SQLite checkpoints its write-ahead log."""


@dataclass(slots=True)
class _Kept:
    """The synced state of one journal segment. `chunks` is keyed by chunk number, in ascending order."""

    head: StoredSegment
    portions: dict[int, JournalChunk] = field(default_factory=dict[int, JournalChunk])
    dead: list[JobId] = field(default_factory=list[JobId])


@dataclass(slots=True)
class _Written:
    """One written transaction, with the true time of the write."""

    at_us: int
    steps: bytes


class Disk:
    """The contents and the health of one node's disk.

    Attributes:
        node: The id of the node that owns the disk.
        boot: The boot number of the last process that used the disk.
        is_damaged: Whether the next start will find the journal damaged.
        is_full: Whether the disk is currently full.
        is_slow: Whether writes are currently slow.
        fails: Whether the next write fails permanently.
        reserve: The number of transactions that still fit when the disk is full.
    """

    def __init__(self, node: NodeId, level: Level = "process") -> None:
        self.node = node
        self.level: Level = level
        self.boot = 0
        self.is_damaged = self.is_full = self.is_slow = self.fails = False
        self.reserve = RESERVE_COUNT
        self.pace = _PACES[node[0] % len(_PACES)]
        self._shelves: dict[int, _Kept] = {}
        self._noted = ClusterMetadata([], None)
        self._unsynced: list[_Written] = []
        self._salvaged: list[StoredSegment] = []
        self._placement: set[int] = set()  # segments of the shards for which this node is primary

    def write(self, persists: Sequence[Persist], at_us: int = 0) -> None:
        """Write the operations as one transaction, which from now on survives the end of the process."""
        steps = [step for persist in persists for step in persist.ops]
        for step in steps:
            if isinstance(step, CreateSegment) and not step.is_replica:
                self._placement.add(step.segment)
        # Pickle the operations, so that the engine's later changes to its objects do not reach the disk.
        self._unsynced.append(_Written(at_us, pickle.dumps(steps)))

    def sync(self) -> None:
        """Sync all written transactions, so that they survive a power loss."""
        for written in self._unsynced:
            for step in pickle.loads(written.steps):
                self._take(step)
        self._unsynced.clear()

    def lose(self, count: int) -> int | None:
        """Simulate a power loss by keeping only the first `count` unsynced transactions.

        Returns:
            The write time of the first lost transaction, or None if none was lost.
        """
        lost = self._unsynced[count:]
        del self._unsynced[count:]
        return lost[0].at_us if lost else None

    @property
    def unsynced_count(self) -> int:
        return len(self._unsynced)

    def is_home(self, shelf: int) -> bool:
        """Return whether the segment holds a shard for which this node is primary."""
        return shelf in self._placement

    def found(self) -> JournalContents:
        """Sync the disk and return the contents that a journal would read from it."""
        self.sync()
        whole = [_found(kept) for kept in self._shelves.values() if kept.head.last_index >= 0]
        return JournalContents(whole, self._noted)

    def spoil(self, rng: Random, node: NodeId) -> None:
        """Make a random part of the journal unreadable, and set `node` as the id of the next process."""
        share = rng.choice((0.02, 0.3, 0.9))
        self.sync()
        for kept in self._shelves.values():  # losing a chunk also loses its updates to earlier chunks
            kept.portions = {number: it for number, it in kept.portions.items() if rng.random() >= share}
        found = self.found()
        salvaged: list[StoredSegment] = []
        for shelf in found.segments:
            _drop_some(shelf, rng, share)
            shelf.is_replica, shelf.is_damaged, shelf.last_index = True, True, 0
            if shelf.contents.jobs or shelf.contents.schedules or shelf.entries:
                salvaged.append(shelf)
        self.node, self.is_damaged = node, True
        self._shelves, self._placement, self._salvaged = {}, set(), salvaged

    def take_found(self) -> JournalContents:
        """Return the journal contents for a starting process. Data salvaged from a damaged journal is returned once."""
        found = self.found()
        if self.is_damaged:
            self.is_damaged = False
            found.segments, self._salvaged = self._salvaged, []
        return found

    def _take(self, step: JournalOp) -> None:
        if isinstance(step, ClusterMetadata):
            self._noted = step
        elif isinstance(step, CreateSegment):
            number = -1 if step.is_replica else 0
            head = StoredSegment(
                step.segment, step.shard_id, step.is_replica, step.behind_ms, step.shard_id.primary, 1, number
            )
            if step.shard_id.name == "delayed":
                head.epoch = step.shard_id.term
            self._shelves[step.segment] = _Kept(head)
        elif isinstance(step, DeleteSegment):
            del self._shelves[step.segment]
        elif isinstance(step, RenameSegment):
            self._shelves[step.segment].head.shard_id = step.shard_id
        elif isinstance(step, AppendToSegment):
            self._shelves[step.segment].head.entries.extend(step.entries)
        else:
            self._fold(self._shelves[step.segment], step)

    def _fold(self, kept: _Kept, step: CompactSegment) -> None:
        head = kept.head
        head.primary, head.epoch, head.last_index = step.primary, step.epoch, step.last_index
        head.backup_counts, head.imported, head.entries = step.backup_counts, step.imported, []
        chunk = head.contents
        chunk.headers[step.first_header :] = step.headers
        kept.portions.update(enumerate(step.chunks, step.first_chunk))
        kept.portions = {number: it for number, it in kept.portions.items() if number >= step.first_needed_chunk}
        kept.dead = step.dead
        head.next_chunk = step.first_chunk + len(step.chunks)
        chunk.copy_schedules_from(step.schedules)
        if step.results is not None:
            chunk.results.extend(step.results.results)
            chunk.keyed_ids.extend(step.results.keyed_ids)
            chunk.tombstones.extend(step.results.tombstones)


def _found(kept: _Kept) -> StoredSegment:
    told = kept.head
    chunk = merge_chunks(reversed(kept.portions.values()), kept.dead)
    chunk.headers = list(told.contents.headers)
    chunk.copy_schedules_from(told.contents)
    chunk.results, chunk.keyed_ids, chunk.tombstones = (
        list(told.contents.results),
        list(told.contents.keyed_ids),
        list(told.contents.tombstones),
    )
    return StoredSegment(
        told.segment,
        told.shard_id,
        told.is_replica,
        told.behind_ms,
        told.primary,
        told.epoch,
        told.last_index,
        told.backup_counts,
        told.imported,
        next_chunk=told.next_chunk,
        chunks_bytes=sum(len(_pack_portion(it)) for it in kept.portions.values()),
        contents=chunk,
        entries=list(told.entries),
    )


def _drop_some(shelf: StoredSegment, rng: Random, share: float) -> None:
    """Drop a fraction of a segment's rows and entries, and then the rows that depend on them."""
    chunk = shelf.contents

    for rows in (
        chunk.ready,
        chunk.delayed,
        chunk.records,
        chunk.dead,
        chunk.broadcasts,
        chunk.results,
        chunk.tombstones,
    ):
        _thin_out(rows, rng, share)
    _thin_out(shelf.entries, rng, share)
    shelf.contents = consistent_subset(chunk)


def _thin_out(rows: list[Any], rng: Random, share: float) -> None:
    rows[:] = [row for row in rows if rng.random() >= share]


class Drive:
    """The simulated thread that writes one process's journal to its disk.

    Args:
        on_written: Called with each batch after it is written.
        on_failed: Called when a write fails, temporarily or permanently.
        on_space_available: Called when the disk is no longer full.
    """

    def __init__(
        self,
        disk: Disk,
        rng: Random,
        later: Callable[[int, Callable[[], None]], None],
        now_us: Callable[[], int],
        written: Callable[[list[Persist]], None],
        failed: Callable[[DiskFault, str], None],
        has_room: Callable[[], None],
    ) -> None:
        self._disk = disk
        self._rng = rng
        self._later = later
        self._now_us = now_us
        self._written = written
        self._failed = failed
        self._has_room = has_room
        self._queue: list[Persist] = []
        self._batch: list[Persist] = []  # the batch that is being written
        self._busy = self._over = self._full = False
        self.is_broken = False  # true after a permanent failure

    def append(self, persist: Persist) -> None:
        """Queue a write."""
        self._queue.append(persist)
        self._go_on()

    def end(self, *, killed: bool) -> bool:
        """Stop the thread because its process exits.

        After a kill, the current batch is either written completely or lost. After a normal exit, the whole queue is
        written and synced.

        Returns:
            Whether the last write was torn.
        """
        if self._over:
            return False
        self._over = True
        disk, batch = self._disk, self._batch
        if self.is_broken:
            return False
        if not killed:
            batch = batch + self._queue
        torn = killed and bool(batch) and self._rng.random() < 0.5
        if batch and not torn and not (disk.is_full and not disk.reserve):
            disk.write(batch, self._now_us())
        if not killed:
            disk.sync()
        return torn

    def _go_on(self) -> None:
        if self._busy or self._over or not self._queue:
            return
        self._busy = True
        self._batch, self._queue = self._queue, []
        rng = self._rng
        span_us = rng.randint(*(_WRITE_US if self._disk.level == "process" else _SYNC_US)) * self._disk.pace
        if self._disk.is_slow:
            span_us += rng.randint(*_SLOW_US)
        self._later(span_us, self._try)

    def _try(self) -> None:
        disk = self._disk
        if self._over:
            return
        if disk.fails:
            self.is_broken = True
            self._failed(DiskFault.FAILED, "the sync failed")
            return
        if disk.is_full:
            if not self._full:
                self._full = True
                self._failed(DiskFault.FULL, "no room")
                self._later(_AGAIN_US, self._look)
            if not disk.reserve:
                self._later(_AGAIN_US, self._try)
                return
            disk.reserve -= 1
        batch, self._batch = self._batch, []
        disk.write(batch, self._now_us())
        if disk.level == "power" or self._rng.randrange(_SYNCED_EVERY) == 0:
            disk.sync()
        self._busy = False
        self._written(batch)
        self._go_on()

    def _look(self) -> None:
        """Poll until the disk has free space again, then refill the reserve and notify the node."""
        if self._over or self.is_broken:
            return
        if self._disk.is_full:
            self._later(_AGAIN_US, self._look)
            return
        self._full, self._disk.reserve = False, RESERVE_COUNT
        self._has_room()
