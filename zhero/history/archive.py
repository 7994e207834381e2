"""Move the entries of a buffer to a store, and handle the store's failures. This code runs in the history's thread."""

import contextlib
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path

from ..core.limits import MIB
from ..diagnostics.logger import LOG
from ..system.disks import disk_space
from . import counts
from .buffer import Attempt, Buffer, Ending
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
        now_s: Returns the time of day, in seconds since the epoch.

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
        now_s: Callable[[], float],
    ) -> None:
        self.buffer = buffer
        self.file = file
        self.id = ""
        self._node = node
        self._bounds = retention_s, max_bytes
        self._now_s = now_s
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

    def _convert(self, entry: Attempt | Ending) -> Row | None:
        try:
            row = row_of(entry, self._node)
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

    def describe(self) -> StoreInfo:
        """Delete the rows that are past their retention period, and return the identity of the store."""
        self._prune()
        return self.use(lambda store: StoreInfo(store.id, self.file is not None, store.is_empty))

    def use[T](self, operation: Callable[[Store], T], *, writes: bool = False) -> T:
        """Open the store if necessary, and return the result of `operation`. `writes` requires free disk space.

        Raises:
            ArchiveUnavailable: The store has failed.
        """
        try:
            if writes and self.file is not None and _is_almost_full(self.file.parent):
                raise OSError("the disk is almost full")
            if self._store is not None and self._store.is_replaced:
                self.close()
            if self._store is None:
                self._store = Store(self.file, *self._bounds)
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


def _is_almost_full(folder: Path) -> bool:
    return (disk := disk_space(folder)) is not None and disk.free_bytes < FREE_MIN_BYTES
