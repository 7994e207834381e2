"""The place of a running node's journal, which changes if its directory is deleted or replaced.

Writes to a deleted file still succeed, so the node compares its open files with those in the directory
(`watch.py`). If they differ, the engine writes its whole state again, and the journal's thread stores that write in
a new database (`JournalLocation.renew`). The node keeps its id, and does not pause.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path

from ...cluster.files import make_private_directory
from ...errors import DataDirInvalid
from .data_dir import (
    DATABASE_FILE,
    LOCATION_FILE,
    LOCK_FILE,
    PAYLOADS_DIR,
    SHM_FILE,
    WAL_FILE,
    DataDir,
    has_journal,
    lock_free_slot,
    shared_directory_id,
)

MTIME_RESOLUTION_S = 2.0
"""The coarsest resolution with which a file system records when a directory was changed."""
REPLACED_PREFIX = "replaced-"
"""The start of the name of a directory that keeps a journal which was put in the place of a running node's journal."""


class JournalFiles:
    """The identity of an open journal's files."""

    def __init__(self, folder: Path) -> None:
        self._folder = str(folder)
        self._inodes = self._current_inodes()
        self._checked_version: tuple[int, int] | None = None

    def are_in_place(self) -> bool:
        """Return whether another process would find the journal. This usually takes one system call."""
        try:
            folder_stat = os.stat(self._folder)
        except OSError:
            return False
        version = folder_stat.st_ino, folder_stat.st_mtime_ns
        if version != self._checked_version:
            if self._current_inodes() != self._inodes:
                return False
            if time.time() - folder_stat.st_mtime > MTIME_RESOLUTION_S:  # Otherwise a change may not alter the time.
                self._checked_version = version
        return True

    def remove_remains(self) -> None:
        """Remove the database files that are still in the directory, so that no node reads a part of the journal."""
        for name, inode in self._current_inodes().items():
            if name != LOCK_FILE and inode == self._inodes.get(name):
                os.unlink(os.path.join(self._folder, name))

    def _current_inodes(self) -> dict[str, int]:
        inodes: dict[str, int] = {}
        for name in (DATABASE_FILE, WAL_FILE, LOCK_FILE):
            with contextlib.suppress(OSError):
                inodes[name] = os.stat(os.path.join(self._folder, name)).st_ino
        return inodes


class JournalLocation:
    """The locked directory of a node's journal.

    Args:
        slots_root: The directory under which the node may use any free slot, or None if it must use this directory.
        on_renewed: Called in the journal's thread, to restore the other files of a deleted directory.

    Attributes:
        is_shared: Whether the node recovers the other journals under `slots_root`.
    """

    def __init__(
        self, data_dir: DataDir, slots_root: Path | None, zone: str, on_renewed: Callable[[], None] = lambda: None
    ) -> None:
        self._on_renewed = on_renewed
        self._data_dir = data_dir
        self._slots_root = slots_root
        self._zone = zone
        self.is_shared = False

    @property
    def folder(self) -> Path:
        return self._data_dir.folder

    def directory_id(self) -> int:
        """Return the number with which members prove that they share a directory, or 0."""
        return shared_directory_id(self.folder.parent, self._zone) if self.is_shared else 0

    def has_moved_with_project(self) -> bool:
        """Return whether the journal still exists, but the directory that contained it has a new path."""
        # The default root is `.zhero/CLUSTER`, and deleting or replacing `.zhero` does not move the project.
        project = self.folder.parent if self._slots_root is None else self._slots_root.parent.parent
        return self._data_dir.lock_stat().st_nlink > 0 and not project.exists()

    def renew(self) -> Path:
        """Lock and return a directory without a journal. This method blocks.

        Raises:
            DataDirLocked: Another node has started in the configured directory.
            DataDirInvalid: The directory cannot be used.
        """
        if not self._has_lock():
            root, former = self._slots_root, self._data_dir
            self._data_dir = _lock_replaced(self.folder) if root is None else lock_free_slot(root, [], only_empty=True)
            former.close()
        if has_journal(self.folder) or (self.folder / WAL_FILE).exists():
            kept = self.folder / f"{REPLACED_PREFIX}{time.time_ns() // 1_000_000}"
            make_private_directory(kept)
            for name in (DATABASE_FILE, WAL_FILE, SHM_FILE, PAYLOADS_DIR):
                with contextlib.suppress(FileNotFoundError):
                    (self.folder / name).rename(kept / name)
        self._on_renewed()
        return self.folder

    def _has_lock(self) -> bool:
        try:
            return os.path.samestat((self.folder / LOCK_FILE).stat(), self._data_dir.lock_stat())
        except OSError:
            return False

    def close(self) -> None:
        self._data_dir.close()


def _lock_replaced(folder: Path) -> DataDir:
    """Lock a directory even if it is a copy. The caller must not use the journal that it may contain."""
    try:
        return DataDir(folder)
    except DataDirInvalid:
        (folder / LOCATION_FILE).unlink(missing_ok=True)
        return DataDir(folder)
