"""What has to survive the end of the process: the journal, as one more follower of each shard.

Whatever this node is home of or has a copy of has a shelf in the journal, if there is one (`journal.py`). Entries are
collected where they are applied, and at the end of each input all of them leave as one `Persist` with a ticket. When
the world says that the ticket is written, each shard learns how far the journal has it: `ShardLog.held` then counts the
journal as a follower that nobody can do without, and a copy's receipt says no more than what its journal has.

An entry is small, but there is one for each thing that happens; so from time to time a shard is *folded*: the state of
all jobs that were touched since the last fold takes the place of the entries (`compaction.py`). A job that came and
went in between is never written but as an entry and as an outcome. What comes as a snapshot is folded at once, piece by
piece.

Where nobody has asked for a journal it may be *late* (`Limits.journal_wait_ms`): its disk is full, or something waits
for longer than that. Nothing waits for it then, and nothing is written, only what was touched is remembered. Once it
has all that it was given, and there is room, a fold of each shelf brings it up to date, and counts from then on.

State: a shelf per shard, and for each what was touched since its last fold. Bound: twice `FOLD_COUNT` jobs, or what one
input brings; `FOLD_BYTES` of entries. Where it is late: twice what is live and remembered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import field

from ...errors import Bug
from ..jobs.shard import Shard
from ..jobs.snapshot import export_plans
from ..lazy_dataclass import dataclass
from ..membership.roster import Roster
from ..replication.backup import Replica, Replicas
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox, Persist
from ..schema.entries import Entry, Imported
from ..schema.facts import DiskFailed, DiskFull, JournalLate, JournalLost
from ..schema.journal import Added, Checkpoint, Cleared, DiskFault, Noted, Renamed, Shelf, Shelved, Step
from ..schema.values import Pause, ShardId
from .compaction import Compaction

FOLD_COUNT = 20_000
"""So many jobs are touched before a shard is folded: most of them have ended by then. It takes some 20 ms."""
FOLD_BYTES = 8 * 1024 * 1024
"""About so many bytes of entries, or a quarter of the shard's params."""
NEXT = 0
"""Stands for the ticket that is to come."""
TAKEN_MAX_COUNT = 1_000
"""Shards that a shard remembers to have taken in; the oldest makes room."""


@dataclass(slots=True)
class _Shelf:
    number: int
    log: ShardLog | Replica
    name: ShardId
    folding: Compaction = field(default_factory=Compaction)
    headers: int = 0
    taken: dict[ShardId, None] = field(default_factory=dict[ShardId, None])
    looked_count: int = 0  # jobs that were touched, when those that have gone were last left out


class JournalWriter:
    """Hands to the journal what happens, and learns what is written.

    Args:
        parts_of: which other shards are part of one by now, as far as is known.
        wait_ms: how long anything waits for the journal; 0: for as long as it takes.
        is_on: whether there is a journal.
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
        self.failed = False  # nothing is written any more
        self._shelves: dict[int, _Shelf] = {}  # id of the shard or copy -> its shelf
        self._next = 1
        self._ticket = 0
        self._under_way: deque[tuple[int, int, list[tuple[ShardLog | Replica, int]]]] = deque()  # ticket, since, what
        self._wait_ms = wait_ms
        self._look_at_ms: int | None = None  # whether something waits for long
        self._is_late = self._lacks_room = False
        self._put_off: list[Step] = []  # what has happened to shelves meanwhile
        self._has_all_with: int | None = None  # the ticket with which it has caught up
        self._noted: tuple[int, ShardId | None, bool, list[Pause]] | None = None
        self.before: Noted | None = None  # it counts as well until this process knows who is still there
        if is_on:
            shards.keep_entries()
            replicas.keeps_entries = True

    @property
    def keeps(self) -> bool:
        """Whether there is a journal, and all that is decided gets there."""
        return self.is_on and not self.failed and not self._is_late

    @property
    def takes_work(self) -> bool:
        """Whether a node that is about to end leaves to it what it could still run, as another will be started."""
        return self.keeps and not self._wait_ms

    def place(self, log: ShardLog | Replica, found: Shelf) -> None:
        """That shard is on a shelf already: it was recovered from there."""
        taken = dict.fromkeys(found.taken)
        folding = Compaction(found.portion, found.portions_bytes)
        shelf = _Shelf(found.shelf, log, found.shard_id, folding, len(found.chunk.headers), taken)
        self._shelves[id(log)] = shelf
        self._next = max(self._next, found.shelf + 1)
        for entry in found.entries:
            _touch(shelf, entry, log.shard)

    # --- writing --------------------------------------------------------------------------------------------------

    def flush(self, delayed: ShardId | None, now_ms: int) -> None:
        """All that has happened since the last time goes to the journal. `delayed`: the delayed queue, as known."""
        self._outbox.agenda.journal = False
        if not self.is_on or self.failed:
            return
        shards_may_differ = self._outbox.agenda.cluster or self._is_late
        steps: list[Step] = []
        written: list[tuple[ShardLog | Replica, int]] = []
        here = self._all() if shards_may_differ else self._with_entries()
        for log, name in here:
            shelf = self._shelves.get(id(log)) or self._take(log, name, steps)
            if shelf.name != name:
                shelf.name = name
                steps.append(Renamed(shelf.number, name))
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
            self._outbox.want(Persist(self._ticket, steps))
            if self._wait_ms and self._look_at_ms is None:
                self._look_at_ms = now_ms + self._wait_ms

    def _all(self) -> list[tuple[ShardLog | Replica, ShardId]]:
        return [*[(log, log.id) for log in self._shards], *[(replica, name) for name, replica in self._replicas]]

    def _with_entries(self) -> list[tuple[ShardLog | Replica, ShardId]]:
        """While the cluster is steady each has its shelf, and nothing but entries happens to it."""
        return [(shelf.log, shelf.name) for shelf in self._shelves.values() if shelf.log.kept_entries]

    def _clear(self, steps: list[Step]) -> None:
        """Shards that are not here any more. A shelf holds its shard, so no other has the same `id`."""
        here = {id(log) for log, _ in self._all()}
        for key in [key for key in self._shelves if key not in here]:
            steps.append(Cleared(self._shelves.pop(key).number))

    def _take(self, log: ShardLog | Replica, name: ShardId, steps: list[Step]) -> _Shelf:
        shelf = self._shelves[id(log)] = _Shelf(self._next, log, name)
        self._next += 1
        is_copy = isinstance(log, Replica)
        steps.append(Shelved(shelf.number, name, is_copy, log.behind_ms if isinstance(log, Replica) else 0))
        return shelf

    def _note(self, delayed: ShardId | None, steps: list[Step]) -> None:
        pauses = self._roster.pauses.known
        known = (self._roster.view, delayed, self.before is None, pauses)
        if not self._roster.mine.joined or self._noted == known:
            return
        self._noted = known
        nodes = {row.life.node: None for row in self._roster.others if row.joined}
        if self.before is not None:
            nodes.update(dict.fromkeys(self.before.nodes))
            delayed = delayed or self.before.delayed
        steps.append(Noted([*nodes], delayed, pauses))

    def _add(self, shelf: _Shelf, log: ShardLog | Replica, steps: list[Step], now_ms: int) -> int | None:
        """What is new of one shard. Returns: how far the journal will have it; None: as far as it had."""
        if isinstance(log, Replica) and log.pieces:
            return self._bring_up(shelf, log, steps, now_ms)  # entries that came with them have been applied
        entries = log.kept_entries
        if not entries:
            return None
        log.kept_entries = []
        if isinstance(log, ShardLog):
            log.seal()
        steps.append(Added(shelf.number, entries))
        for entry in entries:
            _touch(shelf, entry, log.shard)
        if self._is_full(shelf, log.shard):
            steps.append(self._fold(shelf, log, now_ms))
        return log.shard.last

    def _bring_up(self, shelf: _Shelf, log: ShardLog | Replica, steps: list[Step], now_ms: int) -> int | None:
        """The same: all that has changed is written as it is now."""
        _take_note(shelf, log)
        steps.append(self._fold(shelf, log, now_ms))
        batch = log.shard.batch
        if batch:
            steps.append(Added(shelf.number, [*batch]))
            for entry in batch:
                _touch(shelf, entry, log.shard)
        if isinstance(log, Replica):
            return log.number if log.is_whole else None
        return log.shard.last

    def _remember(self, shelf: _Shelf, log: ShardLog | Replica) -> None:
        """What has changed is written later."""
        _take_note(shelf, log)
        if shelf.folding.count > 2 * max(FOLD_COUNT, shelf.looked_count) and not log.shard.batch:
            shelf.folding.forget_gone(log.shard)
            shelf.looked_count = shelf.folding.count

    def _is_full(self, shelf: _Shelf, shard: Shard) -> bool:
        folding = shelf.folding
        full = folding.count >= FOLD_COUNT or folding.bytes >= max(FOLD_BYTES, shard.bytes // 4)
        return full and not shard.batch

    def _fold(self, shelf: _Shelf, of: ShardLog | Replica, now_ms: int) -> Checkpoint:
        shard = of.shard
        first_portion = shelf.folding.number
        portions, ended = shelf.folding.fold(shard)
        first, headers = shelf.headers, shard.headers.from_number(shelf.headers)
        shelf.headers += len(headers)
        shelf.taken.update(dict.fromkeys(self._parts_of(shelf.name)))  # a snapshot does not say what it is made of
        is_whole = not isinstance(of, Replica) or of.is_whole
        forget_at_ms = max(
            [it.at_ms + it.ttl_ms for it in ended.ended] + [at_ms for _, at_ms in (*ended.ids, *ended.tombs)],
            default=0,
        )
        return Checkpoint(
            shelf.number,
            shard.home,
            shard.epoch,
            shard.last - len(shard.batch) if is_whole else -1,
            sorted(shard.copies_asked),
            list(shelf.taken)[-TAKEN_MAX_COUNT:],
            first,
            headers,
            first_portion,
            portions,
            shelf.folding.needed,
            export_plans(shard),
            list(shard.dead),
            ended if forget_at_ms else None,
            forget_at_ms,
            now_ms,
        )

    # --- written --------------------------------------------------------------------------------------------------

    def on_persisted(self, ticket: int) -> None:
        """The journal has all up to that ticket."""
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
        """The journal can't write: it is no good any more, or it is full."""
        if fault is DiskFault.FAILED:
            if self._wait_ms:
                self._do_without(why)
            else:
                self.failed = True
                self._outbox.tell(DiskFailed(why))
        elif self._wait_ms:
            self._lacks_room = True
            self._be_late(is_late=True)
        elif not self._replicas.disk_is_full:
            self._replicas.disk_is_full = True
            self._outbox.tell(DiskFull(is_over=False))

    def on_room(self) -> None:
        """It can write again."""
        self._lacks_room = False
        self._catch_up()
        if self._replicas.disk_is_full:
            self._replicas.disk_is_full = False
            self._outbox.tell(DiskFull(is_over=True))

    # --- late -----------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """When to see whether something has waited for too long."""
        return self._look_at_ms

    def tick(self, now_ms: int) -> None:
        """See whether something has waited for too long: then nothing waits any more."""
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
            self._outbox.agenda.cluster = True
            self._outbox.tell(JournalLate(is_over=not is_late))

    def _catch_up(self) -> None:
        """Write again, if the journal has all that it was given."""
        if self._is_late and self._has_all_with is None and not (self._under_way or self._lacks_room):
            self._has_all_with = NEXT
            self._outbox.agenda.journal = True

    def _do_without(self, why: str) -> None:
        self.is_on = self._is_late = False
        self._look_at_ms = None
        self._under_way.clear()
        self._shards.keep_no_more()
        self._replicas.keep_no_more()
        self._outbox.tell(JournalLost(why))

    def taken(self) -> Iterator[tuple[ShardId, ShardId]]:
        """Shards that are part of one that is on a shelf, each with that one."""
        for shelf in self._shelves.values():
            for source in shelf.taken:
                yield source, shelf.name

    def check(self) -> None:
        """Raises:
        Bug: something is to be written, and would not be.
        """
        if not self.keeps or not self._shelves:
            return
        if any(log.kept_entries for log, _ in self._all()):
            raise Bug("entries are left unwritten")
        if {id(log): name for log, name in self._all()} != {key: it.name for key, it in self._shelves.items()}:
            raise Bug("shards have come or gone, and the journal does not know")


def _take_note(shelf: _Shelf, log: ShardLog | Replica) -> None:
    """What is new of a shard is written with its next fold."""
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
