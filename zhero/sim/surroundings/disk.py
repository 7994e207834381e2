"""Disks of simulated machines: what a journal has written, in the order in which it did, and what becomes of it.

What is *written* survives the end of the process, what is *synced* also the loss of power. The order is kept: a disk
loses the end of what was not synced, never something in the middle. A `Drive` is the thread of one process that writes:
all that waits when it looks is one transaction, which is there as a whole or not at all, also when the process ends in
the middle of it (a torn end). It may be slow, find the disk full, or fail for good.

A disk may also be damaged: some rows and entries can't be read any more, which is noticed at the next start. Then the
node gets a new identity, and the rest counts as an old copy, as with the real journal.

State: what is synced, shelf by shelf, and what was written after that. What is on a disk is frozen when it is written:
what the engine does to its objects later does not show.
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
    Added,
    Checkpoint,
    Cleared,
    DiskFault,
    Found,
    Noted,
    Portion,
    Renamed,
    Shelf,
    Shelved,
    Step,
    consistent,
    latest,
)
from ...core.schema.values import JobId, NodeId

Level = Literal["process", "power"]
_pack_portion, _ = packer(Portion, "portion")

RESERVE_COUNT = 200
"""So many transactions have room in what is kept for a full disk."""
_AGAIN_US = 250_000
"""Between two tries to write to a disk that is full."""
_WRITE_US = (100, 3_000)
_SYNC_US = (500, 12_000)
_SLOW_US = (50_000, 1_500_000)
_PACES = (1, 1, 1, 8)
"""Disks differ: so many times as long a write takes, one as likely as another."""
_SYNCED_EVERY = 40
"""Of what nobody has to wait for, about every so many transactions are synced: SQLite folds its log into its file."""


@dataclass(slots=True)
class _Kept:
    """A shelf. `portions`: number -> what it says, ascending."""

    head: Shelf
    portions: dict[int, Portion] = field(default_factory=dict[int, Portion])
    dead: list[JobId] = field(default_factory=list[JobId])


@dataclass(slots=True)
class _Written:
    """One transaction that is written, and when, in true microseconds."""

    at_us: int
    steps: bytes


class Disk:
    """What a node has on its disk.

    Attributes:
        node: whose it is.
        boot: of the last process that used it.
        is_damaged: the next start will find that.
        is_full, is_slow, fails: how it is at the moment. `reserve`: transactions that it still has room for when full.
    """

    def __init__(self, node: NodeId, level: Level = "process") -> None:
        self.node = node
        self.level: Level = level
        self.boot = 0
        self.is_damaged = self.is_full = self.is_slow = self.fails = False
        self.reserve = RESERVE_COUNT
        self.pace = _PACES[node[0] % len(_PACES)]
        self._shelves: dict[int, _Kept] = {}
        self._noted = Noted([], None)
        self._unsynced: list[_Written] = []
        self._salvaged: list[Shelf] = []
        self._placement: set[int] = set()  # shelves of what its node is home of

    def write(self, persists: Sequence[Persist], at_us: int = 0) -> None:
        """They survive the process from now on, as one transaction."""
        steps = [step for persist in persists for step in persist.steps]
        for step in steps:
            if isinstance(step, Shelved) and not step.is_copy:
                self._placement.add(step.shelf)
        self._unsynced.append(_Written(at_us, pickle.dumps(steps)))

    def sync(self) -> None:
        """All that was written survives the loss of power from now on."""
        for written in self._unsynced:
            for step in pickle.loads(written.steps):
                self._take(step)
        self._unsynced.clear()

    def lose(self, count: int) -> int | None:
        """Power is lost: of what was written and not synced only the first `count` are there.

        Returns:
            When the first that is not was written; None: all are.
        """
        lost = self._unsynced[count:]
        del self._unsynced[count:]
        return lost[0].at_us if lost else None

    @property
    def unsynced_count(self) -> int:
        return len(self._unsynced)

    def is_home(self, shelf: int) -> bool:
        """Whether its node is home of what is on that shelf."""
        return shelf in self._placement

    def found(self) -> Found:
        """What a journal finds there. Of a damaged one as much as makes sense, for a node that nobody knows."""
        self.sync()
        whole = [_found(kept) for kept in self._shelves.values() if kept.head.number >= 0]
        return Found(whole, self._noted)

    def spoil(self, rng: Random, node: NodeId) -> None:
        """Some of it can't be read any more, and whoever starts from it is `node`."""
        share = rng.choice((0.02, 0.3, 0.9))
        self.sync()
        for kept in self._shelves.values():  # what later portions said does not count any more
            kept.portions = {number: it for number, it in kept.portions.items() if rng.random() >= share}
        found = self.found()
        salvaged: list[Shelf] = []
        for shelf in found.shelves:
            _drop_some(shelf, rng, share)
            shelf.is_copy, shelf.is_damaged, shelf.number = True, True, 0
            if shelf.chunk.jobs or shelf.chunk.plans or shelf.entries:
                salvaged.append(shelf)
        self.node, self.is_damaged = node, True
        self._shelves, self._placement, self._salvaged = {}, set(), salvaged

    def take_found(self) -> Found:
        """The same for a process that begins: what is salvaged of a damaged journal is not there a second time."""
        found = self.found()
        if self.is_damaged:
            self.is_damaged = False
            found.shelves, self._salvaged = self._salvaged, []
        return found

    def _take(self, step: Step) -> None:
        if isinstance(step, Noted):
            self._noted = step
        elif isinstance(step, Shelved):
            number = -1 if step.is_copy else 0
            head = Shelf(step.shelf, step.shard_id, step.is_copy, step.behind_ms, step.shard_id.home, 1, number)
            if step.shard_id.name == "delayed":
                head.epoch = step.shard_id.term
            self._shelves[step.shelf] = _Kept(head)
        elif isinstance(step, Cleared):
            del self._shelves[step.shelf]
        elif isinstance(step, Renamed):
            self._shelves[step.shelf].head.shard_id = step.shard_id
        elif isinstance(step, Added):
            self._shelves[step.shelf].head.entries.extend(step.entries)
        else:
            self._fold(self._shelves[step.shelf], step)

    def _fold(self, kept: _Kept, step: Checkpoint) -> None:
        head = kept.head
        head.home, head.epoch, head.number = step.home, step.epoch, step.number
        head.copies, head.taken, head.entries = step.copies, step.taken, []
        chunk = head.chunk
        chunk.headers[step.first_header :] = step.headers
        kept.portions.update(enumerate(step.portions, step.first_portion))
        kept.portions = {number: it for number, it in kept.portions.items() if number >= step.needed}
        kept.dead = step.dead
        head.portion = step.first_portion + len(step.portions)
        chunk.take_plans(step.plans)
        if step.ended is not None:
            chunk.ended.extend(step.ended.ended)
            chunk.ids.extend(step.ended.ids)
            chunk.tombs.extend(step.ended.tombs)


def _found(kept: _Kept) -> Shelf:
    told = kept.head
    chunk = latest(reversed(kept.portions.values()), kept.dead)
    chunk.headers = list(told.chunk.headers)
    chunk.take_plans(told.chunk)
    chunk.ended, chunk.ids, chunk.tombs = list(told.chunk.ended), list(told.chunk.ids), list(told.chunk.tombs)
    return Shelf(
        told.shelf,
        told.shard_id,
        told.is_copy,
        told.behind_ms,
        told.home,
        told.epoch,
        told.number,
        told.copies,
        told.taken,
        portion=told.portion,
        portions_bytes=sum(len(_pack_portion(it)) for it in kept.portions.values()),
        chunk=chunk,
        entries=list(told.entries),
    )


def _drop_some(shelf: Shelf, rng: Random, share: float) -> None:
    """Of what is on a shelf so much is damaged, and what hangs on it makes no sense."""
    chunk = shelf.chunk

    for rows in (chunk.ready, chunk.delayed, chunk.records, chunk.dead, chunk.parts, chunk.ended, chunk.tombs):
        _thin_out(rows, rng, share)
    _thin_out(shelf.entries, rng, share)
    shelf.chunk = consistent(chunk)


def _thin_out(rows: list[Any], rng: Random, share: float) -> None:
    rows[:] = [row for row in rows if rng.random() >= share]


class Drive:
    """What of one process writes to its disk.

    Args:
        written: the journal has these.
        failed: it can't write: for now, or for good.
        has_room: the disk is not full any more.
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
        self._batch: list[Persist] = []  # under way
        self._busy = self._over = self._full = False
        self.is_broken = False  # nothing is written any more

    def append(self, persist: Persist) -> None:
        """Write this too, soon."""
        self._queue.append(persist)
        self._go_on()

    def end(self, *, killed: bool) -> bool:
        """The process is over. What was under way is there as a whole, or not; else all that waits is written.

        Returns:
            Whether the end of it is torn.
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
        """Whether there is room again; then some of it is kept for the next time."""
        if self._over or self.is_broken:
            return
        if self._disk.is_full:
            self._later(_AGAIN_US, self._look)
            return
        self._full, self._disk.reserve = False, RESERVE_COUNT
        self._has_room()
