"""The writer that sends the entries of all local shards and replicas to the journal.

Each shard and each replica has one segment in the journal (see `schema/journal.py`). At the end of each input, all new
entries leave as one `Persist` effect with a ticket. When the runtime confirms the ticket, each shard learns how far it
is journaled. An entry is committed only once the journal has it, and a backup acknowledges only journaled entries.

Every change adds an entry, so the writer periodically compacts a segment: it replaces the entries with the state of the
jobs that changed (`compaction.py`). Snapshot chunks are compacted as soon as they arrive.

A journal that the user did not configure may fall behind (`Limits.journal_wait_ms`), because its disk is full or slow.
The journal is then late: the node neither waits for it nor writes to it, and only tracks which jobs change. When the
outstanding writes are done and the disk has space, a compaction of every segment brings the journal up to date.

Per segment, the writer tracks at most twice `COMPACT_AFTER_COUNT` jobs (or those of one input) and
`COMPACT_AFTER_BYTES` of entries. While the journal is late, the bound is twice the number of live jobs and results.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import field

from ...errors import Bug
from ..jobs.shard import Shard
from ..jobs.snapshot import export_schedules
from ..lazy_dataclass import dataclass
from ..membership.roster import Roster
from ..replication.backup import Replica, Replicas
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox, Persist
from ..schema.entries import Entry, Imported
from ..schema.facts import DiskFailed, DiskFull, JournalLate, JournalLost
from ..schema.journal import (
    AppendToSegment,
    ClusterMetadata,
    CompactSegment,
    CreateSegment,
    DeleteSegment,
    DiskFault,
    JournalOp,
    RenameSegment,
    StoredSegment,
)
from ..schema.values import Pause, ShardId
from .compaction import Compaction

FOLD_COUNT = 20_000
"""The number of changed jobs that triggers a compaction, which takes about 20 ms. Most have finished by then."""
FOLD_BYTES = 8 * 1024 * 1024
"""The size of entries that triggers a compaction, or a quarter of the shard's arguments if that is larger."""
NEXT = 0
"""A placeholder for the ticket of the next write."""
TAKEN_MAX_COUNT = 1_000
"""How many ids of imported shards a segment stores. The oldest is evicted."""


@dataclass(slots=True)
class _Shelf:
    number: int
    log: ShardLog | Replica
    name: ShardId
    folding: Compaction = field(default_factory=Compaction)
    headers: int = 0
    taken: dict[ShardId, None] = field(default_factory=dict[ShardId, None])
    looked_count: int = 0  # The number of changed jobs after the last pruning.


class JournalWriter:
    """The component that turns changes of shards and replicas into journal writes, and tracks their completion.

    Args:
        sources_of: Returns the shards that are known to have been merged into a shard.
        wait_ms: How long to wait for a write before the journal counts as late; 0 means indefinitely.
        is_enabled: Whether the node has a journal.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        replicas: Replicas,
        outbox: Outbox,
        parts_of: Callable[[ShardId], Iterable[ShardId]],
        wait_ms: int = 0,
        *,
        is_on: bool,
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._replicas = replicas
        self._outbox = outbox
        self._parts_of = parts_of
        self.is_on = is_on
        self.failed = False  # A write has failed, and nothing is written any more.
        self._shelves: dict[int, _Shelf] = {}  # Keyed by the `id()` of the shard log or replica.
        self._next = 1
        self._ticket = 0
        # Unconfirmed writes: the ticket, the start time, and the last index written of each log.
        self._under_way: deque[tuple[int, int, list[tuple[ShardLog | Replica, int]]]] = deque()
        self._wait_ms = wait_ms
        self._look_at_ms: int | None = None  # When to check for an overdue write.
        self._is_late = self._lacks_room = False
        self._put_off: list[JournalOp] = []  # Segment operations deferred while the journal is late.
        self._has_all_with: int | None = None  # The ticket of the write that brings a late journal up to date.
        self._noted: tuple[int, ShardId | None, bool, list[Pause]] | None = None
        # The metadata from before the restart. It is kept until this process knows which members still exist.
        self.before: ClusterMetadata | None = None
        if is_on:
            shards.keep_entries()
            replicas.keeps_entries = True

    @property
    def keeps(self) -> bool:
        """Whether the node has a working journal that receives every entry."""
        return self.is_on and not self.failed and not self._is_late

    @property
    def takes_work(self) -> bool:
        """Whether a stopping node may leave ready jobs in the journal, because the user configured it for restarts."""
        return self.keeps and not self._wait_ms

    def place(self, log: ShardLog | Replica, found: StoredSegment) -> None:
        """Associate a recovered shard or replica with the segment that it was read from."""
        taken = dict.fromkeys(found.imported)
        folding = Compaction(found.next_chunk, found.chunks_bytes)
        shelf = _Shelf(found.segment, log, found.shard_id, folding, len(found.contents.headers), taken)
        self._shelves[id(log)] = shelf
        self._next = max(self._next, found.segment + 1)
        for entry in found.entries:
            _touch(shelf, entry, log.shard)

    # --- writing --------------------------------------------------------------------------------------------------

    def flush(self, delayed: ShardId | None, now_ms: int) -> None:
        """Write all changes since the last flush. `delayed` is the id of the delayed shard, if known."""
        self._outbox.pending_work.journal = False
        if not self.is_on or self.failed:
            return
        shards_may_differ = self._outbox.pending_work.cluster or self._is_late
        steps: list[JournalOp] = []
        written: list[tuple[ShardLog | Replica, int]] = []
        here = self._all() if shards_may_differ else self._with_entries()
        for log, name in here:
            shelf = self._shelves.get(id(log)) or self._take(log, name, steps)
            if shelf.name != name:
                shelf.name = name
                steps.append(RenameSegment(shelf.number, name))
            number: int | None = None
            if self._is_late and self._has_all_with is None:
                self._remember(shelf, log)
            elif self._has_all_with == NEXT:
                number = self._bring_up(shelf, log, steps, now_ms)
            elif log.kept_entries or type(log) is Replica:
                number = self._add(shelf, log, steps, now_ms)
            if number is not None:
                written.append((log, number))
        if shards_may_differ:
            if len(here) < len(self._shelves):
                self._clear(steps)
            self._note(delayed, steps)
        if self._is_late and self._has_all_with is None:
            self._put_off += steps
        elif steps:
            self._ticket += 1
            if self._has_all_with == NEXT:
                steps, self._put_off = self._put_off + steps, []
                self._has_all_with = self._ticket
            self._under_way.append((self._ticket, now_ms, written))
            self._outbox.add_effect(Persist(self._ticket, steps))
            if self._wait_ms and self._look_at_ms is None:
                self._look_at_ms = now_ms + self._wait_ms

    def _all(self) -> list[tuple[ShardLog | Replica, ShardId]]:
        return [*[(log, log.id) for log in self._shards], *[(replica, name) for name, replica in self._replicas]]

    def _with_entries(self) -> list[tuple[ShardLog | Replica, ShardId]]:
        """Return the logs that have new entries. In a steady cluster, all have a segment and nothing else changes."""
        return [(shelf.log, shelf.name) for shelf in self._shelves.values() if shelf.log.kept_entries]

    def _clear(self, steps: list[JournalOp]) -> None:
        """Delete the segments of shards that are no longer on this node.

        A segment keeps its log alive, so no other object can have the same `id()`.
        """
        here = {id(log) for log, _ in self._all()}
        for key in [key for key in self._shelves if key not in here]:
            steps.append(DeleteSegment(self._shelves.pop(key).number))

    def _take(self, log: ShardLog | Replica, name: ShardId, steps: list[JournalOp]) -> _Shelf:
        shelf = self._shelves[id(log)] = _Shelf(self._next, log, name)
        self._next += 1
        is_copy = isinstance(log, Replica)
        steps.append(CreateSegment(shelf.number, name, is_copy, log.behind_ms if isinstance(log, Replica) else 0))
        return shelf

    def _note(self, delayed: ShardId | None, steps: list[JournalOp]) -> None:
        """Write the cluster metadata if it has changed."""
        pauses = self._roster.pauses.known
        known = (self._roster.view, delayed, self.before is None, pauses)
        if not self._roster.mine.joined or self._noted == known:
            return
        self._noted = known
        nodes = {row.life.node: None for row in self._roster.others if row.joined}
        if self.before is not None:
            nodes.update(dict.fromkeys(self.before.nodes))
            delayed = delayed or self.before.delayed
        steps.append(ClusterMetadata([*nodes], delayed, pauses))

    def _add(self, shelf: _Shelf, log: ShardLog | Replica, steps: list[JournalOp], now_ms: int) -> int | None:
        """Write the new entries of one shard. Return the last index written, or None if it is unchanged."""
        if isinstance(log, Replica) and log.pieces:
            # Entries that arrived with the chunks are already applied, so the compaction includes them.
            return self._bring_up(shelf, log, steps, now_ms)
        entries = log.kept_entries
        if not entries:
            return None
        log.kept_entries = []
        if isinstance(log, ShardLog):
            log.seal()
        steps.append(AppendToSegment(shelf.number, entries))
        for entry in entries:
            _touch(shelf, entry, log.shard)
        if self._is_full(shelf, log.shard):
            steps.append(self._fold(shelf, log, now_ms))
        return log.shard.last_index

    def _bring_up(self, shelf: _Shelf, log: ShardLog | Replica, steps: list[JournalOp], now_ms: int) -> int | None:
        """Write the current state of all changed jobs. Return the last index written, or None if not in sync."""
        _take_note(shelf, log)
        steps.append(self._fold(shelf, log, now_ms))
        batch = log.shard.open_batch
        if batch:
            steps.append(AppendToSegment(shelf.number, [*batch]))
            for entry in batch:
                _touch(shelf, entry, log.shard)
        if isinstance(log, Replica):
            return log.number if log.is_whole else None
        return log.shard.last_index

    def _remember(self, shelf: _Shelf, log: ShardLog | Replica) -> None:
        """Record which jobs have changed while the journal is late, so that a later compaction writes them."""
        _take_note(shelf, log)
        if shelf.folding.count > 2 * max(FOLD_COUNT, shelf.looked_count) and not log.shard.open_batch:
            shelf.folding.forget_gone(log.shard)
            shelf.looked_count = shelf.folding.count

    def _is_full(self, shelf: _Shelf, shard: Shard) -> bool:
        folding = shelf.folding
        full = folding.count >= FOLD_COUNT or folding.bytes >= max(FOLD_BYTES, shard.bytes // 4)
        return full and not shard.open_batch

    def _fold(self, shelf: _Shelf, of: ShardLog | Replica, now_ms: int) -> CompactSegment:
        shard = of.shard
        first_portion = shelf.folding.number
        portions, ended = shelf.folding.fold(shard)
        first, headers = shelf.headers, shard.headers.from_number(shelf.headers)
        shelf.headers += len(headers)
        # A snapshot does not list the shards that were merged into it.
        shelf.taken.update(dict.fromkeys(self._parts_of(shelf.name)))
        is_whole = not isinstance(of, Replica) or of.is_whole
        forget_at_ms = max(
            [it.at_ms + it.ttl_ms for it in ended.results]
            + [at_ms for _, at_ms in (*ended.keyed_ids, *ended.tombstones)],
            default=0,
        )
        return CompactSegment(
            shelf.number,
            shard.primary,
            shard.epoch,
            shard.last_index - len(shard.open_batch) if is_whole else -1,
            sorted(shard.requested_replica_counts),
            list(shelf.taken)[-TAKEN_MAX_COUNT:],
            first,
            headers,
            first_portion,
            portions,
            shelf.folding.needed,
            export_schedules(shard),
            list(shard.dead),
            ended if forget_at_ms else None,
            forget_at_ms,
            now_ms,
        )

    # --- completed writes ---------------------------------------------------------------------------------------------

    def on_persisted(self, ticket: int) -> None:
        """Record that the journal has completed all writes up to `ticket`."""
        while self._under_way and self._under_way[0][0] <= ticket:
            for log, number in self._under_way.popleft()[2]:
                if isinstance(log, Replica):
                    self._replicas.on_written(log, number)
                else:
                    log.written = number
        if self._has_all_with is not None and ticket >= self._has_all_with > NEXT:
            self._has_all_with = None
            self._be_late(is_late=False)
        if self._is_late:
            self._catch_up()

    def on_fault(self, fault: DiskFault, why: str) -> None:
        """Handle a failed write: the journal is either broken or its disk is full."""
        if fault is DiskFault.FAILED:
            if self._wait_ms:
                self._do_without(why)
            else:
                self.failed = True
                self._outbox.emit(DiskFailed(why))
        elif self._wait_ms:
            self._lacks_room = True
            self._be_late(is_late=True)
        elif not self._replicas.disk_is_full:
            self._replicas.disk_is_full = True
            self._outbox.emit(DiskFull(is_over=False))

    def on_room(self) -> None:
        """Resume writing, because the disk has space again."""
        self._lacks_room = False
        self._catch_up()
        if self._replicas.disk_is_full:
            self._replicas.disk_is_full = False
            self._outbox.emit(DiskFull(is_over=True))

    # --- late journal -------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return when to check for an overdue write."""
        return self._look_at_ms

    def tick(self, now_ms: int) -> None:
        """Mark the journal as late if a write has been outstanding for too long."""
        if self._look_at_ms is None or now_ms < self._look_at_ms:
            return
        self._look_at_ms = None
        if self._under_way:
            _, since_ms, _ = self._under_way[0]
            if now_ms - since_ms >= self._wait_ms:
                self._be_late(is_late=True)
            else:
                self._look_at_ms = since_ms + self._wait_ms

    def _be_late(self, *, is_late: bool) -> None:
        self._has_all_with = None
        if self._is_late is not is_late:
            self._is_late = self._replicas.journal_is_late = is_late
            self._shards.wait_for_journal(waits=not is_late)
            self._outbox.pending_work.cluster = True
            self._outbox.emit(JournalLate(is_over=not is_late))

    def _catch_up(self) -> None:
        """Schedule the write that brings a late journal up to date, if it has no outstanding writes and has space."""
        if self._is_late and self._has_all_with is None and not (self._under_way or self._lacks_room):
            self._has_all_with = NEXT
            self._outbox.pending_work.journal = True

    def _do_without(self, why: str) -> None:
        self.is_on = self._is_late = False
        self._look_at_ms = None
        self._under_way.clear()
        self._shards.keep_no_more()
        self._replicas.keep_no_more()
        self._outbox.emit(JournalLost(why))

    def taken(self) -> Iterator[tuple[ShardId, ShardId]]:
        """Yield (source, destination) for every shard that was merged into a journaled shard."""
        for shelf in self._shelves.values():
            for source in shelf.taken:
                yield source, shelf.name

    def check(self) -> None:
        """Check that no change is left unwritten.

        Raises:
            Bug: Entries or shard changes were not flushed.
        """
        if not self.keeps or not self._shelves:
            return
        if any(log.kept_entries for log, _ in self._all()):
            raise Bug("entries were not flushed to the journal")
        if {id(log): name for log, name in self._all()} != {key: it.name for key, it in self._shelves.items()}:
            raise Bug("the journal's segments do not match the local shards and replicas")


def _take_note(shelf: _Shelf, log: ShardLog | Replica) -> None:
    """Mark the jobs in a log's unwritten entries and chunks as changed, so that the next compaction writes them."""
    if isinstance(log, Replica):
        pieces, log.pieces = log.pieces, []
        for piece in pieces:
            shelf.folding.touch_piece(piece)
    else:
        log.seal()
    entries, log.kept_entries = log.kept_entries, []
    for entry in entries:
        _touch(shelf, entry, log.shard)


def _touch(shelf: _Shelf, entry: Entry, shard: Shard) -> None:
    shelf.folding.touch(entry, shard)
    if isinstance(entry, Imported):
        shelf.taken[entry.source] = None
