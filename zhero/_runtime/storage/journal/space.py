"""The journal's use of its disk: when the disk counts as full, and how the journal gives space back.

A disk counts as full long before a write fails, because finishing the stored jobs needs space too.
"""

import contextlib
import sqlite3
import sys
from pathlib import Path

from zhero._model.schema.journal import DiskUsage
from zhero._model.schema.limits import DISK_USE_FACTOR, MIB
from zhero._system.os.disks import disk_space

from .data_dir import WAL_FILE
from .reserve import RESERVE_BYTES, RESERVE_FILE

MARGIN_BYTES = RESERVE_BYTES + 4 * MIB
"""The space that even an empty journal needs, for its reserve and its write-ahead log."""
WAL_KEPT_BYTES = 8 * MIB
"""The size up to which the write-ahead log keeps its space for later writes."""
UNUSED_KEPT_BYTES = 16 * MIB
"""The unused space that the database keeps for later writes, unless the disk is full."""
VACUUM_MAX_BYTES = 64 * MIB
"""The largest contents that are copied to shrink the database. Writes wait for the copy, which is made in memory."""
_HEADROOM_FACTOR = DISK_USE_FACTOR - 1
_BUDGET_MIN_BYTES = MIB // 4
_PAGES = """
SELECT (page_count - freelist_count) * page_size, freelist_count * page_size
FROM pragma_page_count, pragma_freelist_count, pragma_page_size
"""


class DiskSpace:
    """The latest measurement of the journal in `folder` and of its disk.

    Attributes:
        write_budget_bytes: How much the journal may still write before it must measure again.
    """

    def __init__(self, folder: Path) -> None:
        self.usage = DiskUsage()
        self.write_budget_bytes = _BUDGET_MIN_BYTES
        self._folder = folder
        self._rows_bytes = self._unused_bytes = self._wal_bytes = 0

    def measure(self, db: sqlite3.Connection, payload_bytes: int = 0) -> None:
        """Update `usage` and `write_budget_bytes`. `payload_bytes` is the size of the files in `payloads/`."""
        ((self._rows_bytes, self._unused_bytes),) = db.execute(_PAGES).fetchall()
        self._wal_bytes = _size(self._folder / WAL_FILE)
        free_bytes = sys.maxsize  # If the file system reports no size, only a failed write reveals a full disk.
        with contextlib.suppress(OSError):
            if (disk := disk_space(self._folder)) is not None:
                # The journal can write to the space of these two files, so creating them must not fill the disk.
                free_bytes = disk.free_bytes + self._wal_bytes + _size(self._folder / RESERVE_FILE)
        self.usage = DiskUsage(free_bytes, self._rows_bytes + payload_bytes)
        # On either side of the threshold, measure often enough to notice when the disk crosses it.
        self.write_budget_bytes = max(abs(self._spare_bytes) // (2 * DISK_USE_FACTOR), _BUDGET_MIN_BYTES)

    @property
    def _spare_bytes(self) -> int:
        return self.usage.free_bytes - _HEADROOM_FACTOR * self.usage.used_bytes - MARGIN_BYTES

    def has_room(self, *, is_full: bool) -> bool:
        """Return whether the disk has room for new jobs. `is_full` is its current state."""
        # The threshold for leaving the full state is higher, because each change can move replicas and ownership.
        return self._spare_bytes >= (_HEADROOM_FACTOR * self.usage.used_bytes // 8 + MIB if is_full else 0)

    @property
    def has_large_wal(self) -> bool:
        """Whether the write-ahead log should be truncated."""
        return self._wal_bytes > WAL_KEPT_BYTES

    def should_vacuum(self, *, is_full: bool) -> bool:
        """Return whether the database should be copied without its unused pages."""
        # Incremental vacuuming needs no copy, but it adds page writes to the commits, and old journals lack it.
        min_unused_bytes = max(self._rows_bytes // 2, MIB) if is_full else max(self._rows_bytes, UNUSED_KEPT_BYTES)
        return self._unused_bytes >= min_unused_bytes and self._rows_bytes <= VACUUM_MAX_BYTES and self.can_vacuum

    @property
    def can_vacuum(self) -> bool:
        """Whether the disk has room for a copy of the database."""
        # The copy needs room only in the write-ahead log, because the database does not grow.
        return self._rows_bytes <= max(self.usage.free_bytes * 3 // 4, MIB)


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except OSError:
        return 0
