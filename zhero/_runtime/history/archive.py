"""Move the entries of a buffer to a store, and handle the store's failures. This code runs in the history's thread."""

import contextlib
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

from zhero._model.rules.erasures import Erasures
from zhero._model.schema.limits import MIB
from zhero._system.diagnostics.logger import LOG
from zhero._system.os.disks import disk_space
from zhero._system.os.locks import open_lock_file, try_lock, unlock_and_close

from ..clock import Clock
from . import counts
from .buffer import Attempt, Buffer, Ending
from .erasure_table import is_erased, is_row_erased, newer_than
from .records import Batch, Period, Row, StoreInfo
from .rows import row_of
from .store import Store

WRITE_COUNT = 500
"""The number of rows that are written in one transaction."""
FREE_MIN_BYTES = 32 * MIB
"""The free disk space below which the history stops writing, to leave the space to the journal."""
PERIODS_MAX_COUNT = 100_000
"""The number of unwritten counts, for a task and a minute each, that are kept while the store cannot be written."""
PRUNE_INTERVAL_S = 60.0
WARN_INTERVAL_S = 300.0
_BUSY_CODE = 5  # SQLITE_BUSY
_DAMAGE_CODES = (11, 26)  # SQLITE_CORRUPT and SQLITE_NOTADB

MinuteCells = dict[tuple[int, str], counts.Cells]
"""Counts by the start of their minute and their task."""


class ArchiveUnavailable(Exception):
    """An error for a store that cannot be used at the moment. `is_busy` means that another process is writing."""

    def __init__(self, reason: str, *, is_busy: bool = False) -> None:
        super().__init__(reason)
        self.is_busy = is_busy


class Archive:
    """A buffer and the store that it is written to. The store is opened when it is first needed.

    Args:
        file: The history file, or None to keep the history in memory.

    Attributes:
        buffer: The only part that the event loop may change.
        id: The id of the store, or "" if it has not been opened.
    """

    def __init__(
        self,
        node: str,
        buffer: Buffer,
        file: Path | None,
        retention_s: float,
        max_bytes: int,
        clock: Clock,
    ) -> None:
        self.buffer = buffer
        self.file = file
        self.id = ""
        self._node = node
        self._bounds = retention_s, max_bytes
        self._clock = clock
        self._now_s = clock.time_of_day_s
        self._wall_offset_ms = 0
        self._erasures = Erasures()
        self._store: Store | None = None
        self._rows: list[Row] = []  # taken from the buffer, but not written yet
        self._cells: MinuteCells = defaultdict(Counter)
        self._starts: list[tuple[int, str]] = []
        self._counted_drops = 0
        self._pruned_at_s = -math.inf
        self._warned_at_s: dict[str, float] = {}

    @property
    def is_prune_due(self) -> bool:
        return bool(self.id) and abs(self._now_s() - self._pruned_at_s) >= PRUNE_INTERVAL_S

    def add_counts(self, cells: MinuteCells, starts: list[tuple[int, str]]) -> None:
        """Keep counts and node starts for the next write."""
        self._starts += starts
        for key, added in cells.items():
            if len(self._cells) < PERIODS_MAX_COUNT:
                self._cells[key].update(added)

    @property
    def has_unwritten(self) -> bool:
        """Whether entries or counts are waiting, for example after a failed write."""
        return bool(self.buffer or self._rows or self._cells or self._starts)

    def write(self, max_count: float, max_s: float, *, with_routine: bool = True) -> None:
        """Write the counts, and buffered entries until `max_count` or `max_s` is reached.

        After a failure, everything keeps waiting for the next call. The buffer drops entries when it is full.
        """
        until_s, written_count = time.monotonic() + max_s, 0
        self._read_wall_offset()
        while True:
            entries = self.buffer.take(WRITE_COUNT - len(self._rows), with_routine=with_routine)
            self._rows += [row for entry in entries if (row := self._convert(entry)) is not None]
            row_count = len(self._rows)
            try:
                self._write_batch()
            except ArchiveUnavailable as error:
                if error.is_busy and time.monotonic() < until_s:
                    continue
                return
            written_count += row_count
            is_done = not (self.buffer if with_routine else self.buffer.notable_share)
            if is_done or written_count >= max_count or time.monotonic() >= until_s:
                break
        if self.is_prune_due:
            self._prune()

    def _read_wall_offset(self) -> None:
        if (offset_ms := self._clock.wall_offset_ms()) is not None:
            self._wall_offset_ms = offset_ms

    def _convert(self, entry: Attempt | Ending) -> Row | None:
        try:
            row = row_of(entry, self._node, self._wall_offset_ms)
        except Exception as error:  # Arguments and results can contain anything.
            self._warn(f"a job cannot be stored: {type(error).__name__}")
            self._count_dropped(1)
            return None
        if self.file is not None:
            row.expires_at_ms = 0
        return row

    def _write_batch(self) -> None:
        dropped_count = self.buffer.dropped_count - self._counted_drops
        if dropped_count:
            self._counted_drops += dropped_count
            self._count_dropped(dropped_count)
            if self.file is not None:
                self._warn("jobs finish faster than they can be written, so some are only counted")
        periods = [
            Period(step_s, at_s - at_s % step_s, task, counts.pack_cells(cells))
            for (at_s, task), cells in self._cells.items()
            for step_s in (counts.MINUTE_S, counts.HOUR_S)
        ]
        if batch := Batch(self._rows, periods, self._starts):
            self.use(lambda store: store.add(batch), writes=True)
            self._rows, self._starts = [], []
            self._cells.clear()
            self.use(lambda store: store.prune_by_size())

    def _count_dropped(self, count: int) -> None:
        self.add_counts(
            {(int(self._now_s()) // counts.MINUTE_S * counts.MINUTE_S, ""): Counter({counts.DROPPED: count})}, []
        )

    def _prune(self) -> None:
        self._pruned_at_s = now_s = self._now_s()
        with contextlib.suppress(ArchiveUnavailable):
            self.use(lambda store: store.prune_by_age(now_s))
            self.use(lambda store: store.prune_by_size())

    def erase(self, erasures: Erasures) -> bool:
        """Remove the entries of erased jobs from the buffer and the store, and drop those that arrive later.

        Return False if another process that uses the file delays this. The caller should then try again soon.

        Raises:
            ArchiveUnavailable: The store has failed.
        """
        if added := newer_than(self._erasures, erasures):
            self._erasures = self._erasures.adding(added)
            self._read_wall_offset()
            self.buffer.discard(partial(self._is_erased, Erasures().adding(added)))
            self._rows = [row for row in self._rows if not is_row_erased(erasures, row)]
        if not self._erasures or (self.file is None and self._store is None):
            return True
        try:
            return self.use(self._erase_in)
        except ArchiveUnavailable as error:
            if error.is_busy:
                return False
            raise

    def _is_erased(self, erasures: Erasures, entry: Attempt | Ending) -> bool:
        source = entry[0]
        at_ms = entry.at_us // 1000 if isinstance(entry, Ending) else int((entry[3] - entry[4]) * 1000)
        enqueued_at_ms = source.enqueued_at_ms + self._wall_offset_ms
        return is_erased(erasures, source.job, source.header.carried, enqueued_at_ms, at_ms)

    def _erase_in(self, store: Store) -> bool:
        store.add_erasures(self._erasures)
        if self.file is None:
            return store.complete_erasures(self._check_space)
        # All nodes that share the file get an erasure at once, and only one of them needs to rewrite it.
        lock = open_lock_file(self.file.with_suffix(".lock"))
        try:
            return try_lock(lock) and store.complete_erasures(self._check_space)
        finally:
            unlock_and_close(lock)

    def _check_space(self, needed_bytes: int = 0) -> None:
        disk = None if self.file is None else disk_space(self.file.parent)
        if disk is not None and disk.free_bytes < FREE_MIN_BYTES + needed_bytes:
            raise OSError("the disk has no space for an erasure" if needed_bytes else "the disk is almost full")

    def describe(self) -> StoreInfo:
        """Delete the rows that are past their retention period, and return the identity of the store."""
        self._prune()
        return self.use(lambda store: StoreInfo(store.id, self.file is not None, store.is_empty, knows_tags=True))

    def use[T](self, operation: Callable[[Store], T], *, writes: bool = False) -> T:
        """Open the store if necessary, and return the result of `operation`. `writes` requires free disk space.

        Raises:
            ArchiveUnavailable: The store has failed.
        """
        try:
            if writes:
                self._check_space()
            if self._store is not None and self._store.is_replaced:
                self.close()
            if self._store is None:
                self._store = self._open()
                self.id = self._store.id
            return operation(self._store)
        except Exception as error:  # No failure of the history may reach a job.
            reason, code = str(error), getattr(error, "sqlite_errorcode", 0) & 0xFF
            if code == _BUSY_CODE:
                raise ArchiveUnavailable(reason, is_busy=True) from None
            if code in _DAMAGE_CODES:
                self._delete_damaged_file()
                reason = "the file is damaged, so a new one replaces it"
            self._warn(reason)
            raise ArchiveUnavailable(reason) from None

    def _open(self) -> Store:
        store = Store(self.file, *self._bounds)
        try:
            if self._erasures:  # The store may be new, or may replace a damaged one.
                store.add_erasures(self._erasures)
        except BaseException:
            store.close()
            raise
        return store

    def _delete_damaged_file(self) -> None:
        is_replaced = self._store is not None and self._store.is_replaced
        self.close()
        for suffix in () if is_replaced or self.file is None else ("-wal", "-shm", ""):
            with contextlib.suppress(OSError):
                os.unlink(f"{self.file}{suffix}")

    def _warn(self, reason: str) -> None:
        now_s = time.monotonic()
        self._warned_at_s = {text: at_s for text, at_s in self._warned_at_s.items() if now_s < at_s + WARN_INTERVAL_S}
        if reason not in self._warned_at_s:
            self._warned_at_s[reason] = now_s
            LOG.warning("! history is incomplete node=%s path=%s: %s", self._node, self.file or "memory", reason)

    def close(self) -> None:
        store, self._store = self._store, None
        if store is not None:
            store.close()
