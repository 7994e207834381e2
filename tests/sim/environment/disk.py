"""Simulated disks, and the simulated thread that writes a journal to them.

*Written* data survives the end of the process. *Synced* data also survives a power loss. A disk preserves write order:
it can lose the tail of the unsynced data, but never something in the middle.

A `SimJournalThread` writes everything in its queue as one atomic transaction. If the process is killed during the
write, the transaction may be missing entirely (a *torn write*). A write can also be slow, find the disk full, or fail
permanently.

A disk can also be damaged, which makes some rows and entries unreadable. As with the real journal, the next start
detects this, gives the node a new identity and treats the remaining data as an old replica.
"""

import pickle
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Literal

from zhero._core.calls.intake import RESTORED_SERIAL
from zhero._core.journal.intake import salvage_records
from zhero._model.codec.records import packer
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import Imported, Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import (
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
    StoreOverrides,
    consistent_subset,
    merge_chunks,
)
from zhero._model.schema.members import ShardId
from zhero._model.schema.overrides import LimitOverride

DurabilityLevel = Literal["process", "auto", "power"]
_pack_chunk, _ = packer(JournalChunk, "portion")

RESERVE_COUNT = 200
"""The number of transactions that a journal can still write to its reserved space after the disk has become full."""
_RETRY_US = 250_000
"""The interval between attempts to write to a full disk."""
_WRITE_US = (100, 3_000)
_SYNC_US = (500, 12_000)
_SLOW_US = (50_000, 1_500_000)
_SLOWDOWNS = (1, 1, 1, 8)
"""The factors by which simulated disks are slower than normal. Each disk gets one factor, chosen by its node id."""
_SYNC_DELAY_US = 500_000
"""How long a write stays unsynced at the level "auto" if the engine requests no sync."""
_SYNCED_EVERY = 40
"""A simulated disk syncs itself after about this many transactions, as SQLite does at a WAL checkpoint."""


@dataclass(slots=True)
class _SyncedSegment:
    """The data of one shard or replica that has been synced to a simulated disk."""

    head: StoredSegment
    # Sorted by key.
    chunks: dict[int, JournalChunk] = field(default_factory=dict[int, JournalChunk])
    dead: list[JobId] = field(default_factory=list[JobId])
    outdated_counts: tuple[int, ...] = ()  # the lengths of the lists of results when a scrub began


@dataclass(slots=True)
class _Transaction:
    """One transaction that was written to a simulated disk, and the simulation time of the write."""

    at_us: int
    steps: bytes


@dataclass(slots=True)
class _IntakeRecord:
    """One record in the intake of a simulated disk."""

    shard_id: ShardId
    put: bytes
    serial: int
    at_us: int
    is_witnessed: bool
    is_synced: bool


class SimDisk:
    """The contents and the health of one node's disk.

    Attributes:
        node: The id of the node that owns the disk.
        boot: The boot number of the last process that used the disk.
        is_damaged: Whether the next start will find the journal damaged.
        is_slow: Whether writes are currently slow.
        fails: Whether writes currently fail.
        reserve: The number of transactions that still fit when the disk is full.
    """

    def __init__(self, node: NodeId, level: DurabilityLevel = "process") -> None:
        self.node = node
        self.level: DurabilityLevel = level
        self.boot = 0
        self.is_damaged = self.is_full = self.is_slow = self.fails = False
        self.reserve = RESERVE_COUNT
        self.slowdown = _SLOWDOWNS[node[0] % len(_SLOWDOWNS)]
        self._segments: dict[int, _SyncedSegment] = {}
        self._metadata = ClusterMetadata([], None)
        self._overrides: dict[tuple[str, bytes], LimitOverride] = {}
        self._unsynced: list[_Transaction] = []
        self._intake: list[_IntakeRecord] = []
        self._last_boot = self._undone_restarts = 0  # as synced by the last process at its start
        self._may_be_torn = False
        self._salvaged: list[StoredSegment] = []
        self._primary_segments: set[int] = set()  # segments of the shards for which this node is primary

    def write(self, persists: Sequence[Persist], at_us: int = 0) -> None:
        """Write the operations to the disk as one transaction. The data then survives if the process exits."""
        steps: list[JournalOp | None] = []  # None stands for the deletion of the journal.
        for persist in persists:
            steps += [None, *persist.ops] if persist.is_rewrite else persist.ops
        for step in steps:
            if step is None:
                self._intake = []
            elif isinstance(step, CreateSegment) and not step.is_replica:
                self._primary_segments.add(step.segment)
        # Pickle the operations, so that the engine's later changes to its objects do not reach the disk.
        self._unsynced.append(_Transaction(at_us, pickle.dumps(steps)))

    def append_to_intake(
        self,
        shard_id: ShardId,
        puts: Sequence[Put],
        serial: int,
        at_us: int = 0,
        *,
        is_witnessed: bool = False,
        is_on_other_host: bool = False,
    ) -> None:
        """Write records to the intake. At the level "auto", a caller syncs them unless another host stores them."""
        is_synced = self.level == "auto" and not (is_witnessed or is_on_other_host)
        self._intake += [
            _IntakeRecord(shard_id, pickle.dumps(it), serial, at_us, is_witnessed, is_synced) for it in puts
        ]

    def remove_from_intake(self, serial: int, *, is_witnessed: bool = False) -> None:
        """Remove the records up to a serial number; see `Intake.stored_serial`."""
        self._intake = [
            record for record in self._intake if record.serial > serial or record.is_witnessed != is_witnessed
        ]

    def lose_from_intake(self, rng: Random) -> int | None:
        """Simulate a power loss by dropping some of the newest records, and return the write time of the first."""
        count = rng.randint(0, len(self._intake))
        lost = [record for record in self._intake[count:] if not record.is_synced]
        self._intake[count:] = [record for record in self._intake[count:] if record.is_synced]
        return lost[0].at_us if lost else None

    @property
    def has_intake(self) -> bool:
        return bool(self._intake)

    @property
    def intakes(self) -> dict[ShardId, list[Put]]:
        """The records of the intake; see `JournalContents.intakes`."""
        intakes: dict[ShardId, list[Put]] = {}
        for record in self._intake:
            intakes.setdefault(record.shard_id, []).append(pickle.loads(record.put))
        return intakes

    def sync(self) -> None:
        """Sync all written transactions, so that they survive a power loss."""
        for written in self._unsynced:
            for step in pickle.loads(written.steps):
                self._apply(step)
        self._unsynced.clear()

    def lose_unsynced(self, count: int) -> int | None:
        """Simulate a power loss by keeping only the first `count` unsynced transactions.

        Returns:
            The write time of the first lost transaction, or None if none was lost.
        """
        lost, self._may_be_torn = self._unsynced[count:], self.level != "power"
        del self._unsynced[count:]
        return lost[0].at_us if lost else None

    @property
    def unsynced_count(self) -> int:
        return len(self._unsynced)

    def is_primary(self, segment: int) -> bool:
        """Return True if this journal segment stores one of the node's own shards, and False for a replica."""
        return segment in self._primary_segments

    def read(self) -> JournalContents:
        """Sync the disk and return the contents that a journal would read from it."""
        self.sync()
        segments = [_read_segment(segment) for segment in self._segments.values() if segment.head.last_index >= 0]
        contents = JournalContents(
            segments, self._metadata, intakes=self.intakes, overrides=[*self._overrides.values()]
        )
        return contents

    def stored_jobs(self) -> Iterator[JobId]:
        """Sync the disk, and yield the jobs whose arguments are anywhere on it, even in outdated entries."""
        self.sync()
        for segment in self._segments.values():
            entries = segment.head.entries
            yield from [job for entry in entries if isinstance(entry, Put) for job, _ in entry.jobs]
            imported = [entry.chunk for entry in entries if isinstance(entry, Imported)]
            for chunk in (*imported, *[chunk.contents for chunk in segment.chunks.values()]):
                yield from [*chunk.jobs, *[record.job for record in chunk.dead]]

    def corrupt(self, rng: Random, node: NodeId) -> None:
        """Make a random part of the journal unreadable. The next process that uses the disk gets the node id `node`."""
        share = rng.choice((0.02, 0.3, 0.9))
        self.sync()
        for synced in self._segments.values():  # losing a chunk also loses its updates to earlier chunks
            synced.chunks = {number: chunk for number, chunk in synced.chunks.items() if rng.random() >= share}
        self._intake = [record for record in self._intake if rng.random() >= share]
        self.damage(node, lambda segment: _corrupt_segment(segment, rng, share))

    def damage(self, node: NodeId, remove_parts: Callable[[StoredSegment], None]) -> None:
        """Mark the journal as damaged. `remove_parts` deletes the unreadable parts of each segment."""
        self.sync()
        salvaged: list[StoredSegment] = []
        contents = self.read()
        for segment in contents.segments:
            remove_parts(segment)
        salvage_records(contents)
        for segment in contents.segments:
            segment.is_replica, segment.is_damaged, segment.last_index = True, True, 0
            if segment.contents.jobs or segment.contents.schedules or segment.entries:
                salvaged.append(segment)
        self.node, self.is_damaged = node, True
        self._segments, self._primary_segments, self._salvaged, self._intake = {}, set(), salvaged, []

    def recover(self) -> JournalContents:
        """Return the contents of the journal for a process that is starting.

        If the journal is damaged, return the part that is still readable and then discard that part from the disk.
        """
        recovered = self.read()
        recovered.count_undone_restarts(self._last_boot, self._undone_restarts, may_be_torn=self._may_be_torn)
        self._last_boot, self._undone_restarts, self._may_be_torn = self.boot, recovered.undone_restarts, False
        for record in self._intake:
            record.serial = RESTORED_SERIAL
        if self.is_damaged:
            self.is_damaged = False
            recovered.segments, self._salvaged = self._salvaged, []
        return recovered

    def _apply(self, step: JournalOp | None) -> None:
        if step is None:
            self._segments, self._metadata, self._overrides = {}, ClusterMetadata([], None), {}
        elif isinstance(step, StoreOverrides):
            if step.replaces_all:
                self._overrides.clear()
            self._overrides.update({(item.name, item.key): item for item in step.overrides})
        elif isinstance(step, ClusterMetadata):
            self._metadata = step
        elif isinstance(step, CreateSegment):
            number = -1 if step.is_replica else 0
            head = StoredSegment(
                step.segment, step.shard_id, step.is_replica, step.behind_ms, step.shard_id.primary, 1, number
            )
            if step.shard_id.name == "delayed":
                head.epoch = step.shard_id.term
            self._segments[step.segment] = _SyncedSegment(head)
        elif isinstance(step, DeleteSegment):
            del self._segments[step.segment]
        elif isinstance(step, RenameSegment):
            head = self._segments[step.segment].head
            head.shard_id, head.imported = step.shard_id, list(step.imported)
        elif isinstance(step, AppendToSegment):
            self._segments[step.segment].head.entries.extend(step.entries)
        else:
            self._compact(self._segments[step.segment], step)

    def _compact(self, segment: _SyncedSegment, step: CompactSegment) -> None:
        head = segment.head
        head.primary, head.epoch, head.last_index = step.primary, step.epoch, step.last_index
        head.backup_counts, head.imported, head.entries = step.backup_counts, step.imported, []
        chunk = head.contents
        chunk.headers[step.first_header :] = step.headers
        segment.chunks.update(enumerate(step.chunks, step.first_chunk))
        segment.chunks = {
            number: chunk for number, chunk in segment.chunks.items() if number >= step.first_needed_chunk
        }
        segment.dead = step.dead
        head.next_chunk = step.first_chunk + len(step.chunks)
        chunk.copy_schedules_from(step.schedules)
        lists: list[list[Any]] = [chunk.results, chunk.keyed_ids, chunk.custom_ids, chunk.tombstones]
        if step.begins_scrub:
            segment.outdated_counts = tuple(map(len, lists))
        if step.ends_scrub:
            for rows, count in zip(lists, segment.outdated_counts, strict=True):
                del rows[:count]
        if step.results is not None:
            chunk.results.extend(step.results.results)
            chunk.keyed_ids.extend(step.results.keyed_ids)
            chunk.custom_ids.extend(step.results.custom_ids)
            chunk.tombstones.extend(step.results.tombstones)


def _read_segment(segment: _SyncedSegment) -> StoredSegment:
    head = segment.head
    chunk = merge_chunks(reversed(segment.chunks.values()), segment.dead)
    chunk.headers = list(head.contents.headers)
    chunk.copy_schedules_from(head.contents)
    chunk.custom_ids = list(head.contents.custom_ids)
    chunk.results, chunk.keyed_ids, chunk.tombstones = (
        list(head.contents.results),
        list(head.contents.keyed_ids),
        list(head.contents.tombstones),
    )
    return StoredSegment(
        head.segment,
        head.shard_id,
        head.is_replica,
        head.behind_ms,
        head.primary,
        head.epoch,
        head.last_index,
        head.backup_counts,
        head.imported,
        next_chunk=head.next_chunk,
        chunks_bytes=sum(len(_pack_chunk(chunk)) for chunk in segment.chunks.values()),
        contents=chunk,
        entries=list(head.entries),
    )


def _corrupt_segment(segment: StoredSegment, rng: Random, share: float) -> None:
    """Damage a stored shard by deleting a fraction (`share`) of its rows and log entries.

    Rows that depend on a deleted row are deleted too.
    """
    chunk = segment.contents

    for rows in (
        chunk.ready,
        chunk.delayed,
        chunk.records,
        chunk.dead,
        chunk.broadcasts,
        chunk.results,
        chunk.tombstones,
    ):
        _drop_random_rows(rows, rng, share)
    _drop_random_rows(segment.entries, rng, share)
    segment.contents = consistent_subset(chunk)


def _drop_random_rows(rows: list[Any], rng: Random, share: float) -> None:
    rows[:] = [row for row in rows if rng.random() >= share]


class SimJournalThread:
    """The simulated thread that writes one process's journal to its disk.

    Args:
        on_written: Called with each batch after it is written.
        on_synced: At the level "auto", called after each sync with the ticket of the last write.
        on_failed: Called when a write or a sync fails.
        on_space_available: Called when the disk is no longer full.
        on_disk_working: Called when a failed disk works again.
    """

    def __init__(
        self,
        disk: SimDisk,
        rng: Random,
        call_later: Callable[[int, Callable[[], None]], None],
        now_us: Callable[[], int],
        on_written: Callable[[list[Persist]], None],
        on_synced: Callable[[int], None],
        on_failed: Callable[[DiskFault, str], None],
        on_space_available: Callable[[], None],
        on_disk_working: Callable[[], None],
    ) -> None:
        self._disk = disk
        self._rng = rng
        self._call_later = call_later
        self._now_us = now_us
        self._on_written = on_written
        self._on_synced = on_synced
        self._written_ticket = self._synced_ticket = self._wanted_ticket = 0
        self._is_sync_scheduled = False
        self._on_failed = on_failed
        self._on_space_available = on_space_available
        self._on_disk_working = on_disk_working
        self._queue: list[Persist] = []
        self._batch: list[Persist] = []  # the batch that is being written
        self._busy = self._has_exited = self._full = self._is_exhausted = self._awaits_repair = False
        self.is_broken = False  # true from a failure until the journal has been written again
        self.has_refused_writes = False  # true if the disk has not taken the last writes before the exit

    def append(self, persist: Persist) -> None:
        self._queue.append(persist)
        self._start_next_batch()

    def request_sync(self, ticket: int) -> None:
        self._wanted_ticket = max(ticket, self._wanted_ticket)
        self._start_next_batch()

    def close(self, *, killed: bool) -> bool:
        """Stop the simulated journal thread because its process exits.

        After a kill, the current batch is either written completely or lost. After a normal exit, the whole queue is
        written and synced.

        Returns:
            Whether the kill caused the current batch to be lost.
        """
        if self._has_exited:
            return False
        self._has_exited = True
        disk, batch = self._disk, self._batch
        if self.is_broken or disk.fails:
            self.has_refused_writes = self.is_broken or bool(batch or self._queue)
            return False
        if not killed:
            batch = batch + self._queue
        torn = killed and bool(batch) and self._rng.random() < 0.5
        self.has_refused_writes = bool(batch) and disk.is_full and not disk.reserve
        if batch and not (torn or self.has_refused_writes):
            disk.write(batch, self._now_us())
        if not killed:
            disk.sync()
        return torn

    def _start_next_batch(self) -> None:
        if self._busy or self._has_exited:
            return
        if self._synced_ticket < min(self._wanted_ticket, self._written_ticket) and not self.is_broken:
            self._start(_SYNC_US, self._sync)
        elif self._queue:
            self._batch, self._queue = self._queue, []
            self._start(_SYNC_US if self._disk.level == "power" else _WRITE_US, self._write_batch)

    def _start(self, range_us: tuple[int, int], finish: Callable[[], None]) -> None:
        self._busy = True
        duration_us = self._rng.randint(*range_us) * self._disk.slowdown
        if self._disk.is_slow:
            duration_us += self._rng.randint(*_SLOW_US)
        self._call_later(duration_us, finish)

    def _sync(self) -> None:
        if self._has_exited:
            return
        if self._disk.fails:
            self._fail()
            return
        self._disk.sync()
        self._busy, self._synced_ticket = False, self._written_ticket
        self._on_synced(self._synced_ticket)
        self._start_next_batch()

    def _sync_unrequested(self) -> None:
        self._is_sync_scheduled = False
        self.request_sync(self._written_ticket)

    def _fail(self) -> None:
        self.is_broken, self._awaits_repair = True, False
        self._on_failed(DiskFault.FAILED, "the sync failed")
        self._call_later(_RETRY_US, self._test_disk)
        self._discard_batch()

    def _write_batch(self) -> None:
        disk = self._disk
        if self._has_exited:
            return
        if self.is_broken:
            rewrites = [index for index, persist in enumerate(self._batch) if persist.is_rewrite]
            if not (rewrites and self._awaits_repair):
                self._discard_batch()
                return
            del self._batch[: rewrites[-1]]
        if disk.fails:
            self._fail()
            return
        if disk.is_full:
            if not self._full:
                self._full = True
                self._on_failed(DiskFault.FULL, "no room")
                self._call_later(_RETRY_US, self._poll_free_space)
            if not (self._has_exited or disk.reserve or self._is_exhausted):
                self._is_exhausted = True
                self._on_failed(DiskFault.EXHAUSTED, "no room")
            # The process can crash while it handles the failure, and `close` has then written or lost the batch.
            if self._has_exited or not disk.reserve:
                self._call_later(_RETRY_US, self._write_batch)
                return
            disk.reserve -= 1
        batch, self._batch = self._batch, []
        disk.write(batch, self._now_us())
        if disk.level == "power" or self._rng.randrange(_SYNCED_EVERY) == 0:
            disk.sync()
        self._busy = self.is_broken = self._is_exhausted = False
        self._written_ticket = batch[-1].ticket
        if disk.level == "auto" and not self._is_sync_scheduled:
            self._is_sync_scheduled = True
            self._call_later(_SYNC_DELAY_US, self._sync_unrequested)
        self._on_written(batch)
        self._start_next_batch()

    def _discard_batch(self) -> None:
        self._batch, self._busy = [], False
        self._start_next_batch()

    def _test_disk(self) -> None:
        if self._has_exited:
            return
        if self._disk.fails or self._disk.is_full:
            self._call_later(_RETRY_US, self._test_disk)
        else:
            self._awaits_repair = True
            self._on_disk_working()

    def _poll_free_space(self) -> None:
        """Wait until the disk has free space again. Then refill the reserved space and notify the node."""
        if self._has_exited:
            return
        if self._disk.is_full or self.is_broken:
            self._call_later(_RETRY_US, self._poll_free_space)
            return
        self._full, self._disk.reserve = False, RESERVE_COUNT
        self._on_space_available()
