"""The place of a running node's journal, which changes if its directory is deleted or replaced.

Writes to a deleted file still succeed, so the node compares its open files with those in the directory
(`watch.py`). If they differ, the engine writes its whole state again, and the journal's thread stores that write in
a new database (`JournalLocation.renew`). The node keeps its id, and does not pause.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from zhero._system.errors import DataDirLocked
from zhero._system.os.directories import OpenDirectory
from zhero._system.os.files import CAN_RENAME_OPEN_FILE, Descriptor, sync_data

from ...discovery.files import make_private_directory
from .data_dir import (
    DATABASE_FILE,
    INTAKE_DIR,
    LOCATION_FILE,
    LOCK_FILE,
    PAYLOADS_DIR,
    SHM_FILE,
    WAL_FILE,
    DataDir,
    has_journal,
    is_copy,
    lock_free_slot,
    shared_directory_id,
)

REPLACED_PREFIX = "replaced-"
"""The start of the name of a directory that keeps an outdated journal, which no node reads."""
_JOURNAL_FILES = (DATABASE_FILE, WAL_FILE, SHM_FILE, PAYLOADS_DIR, INTAKE_DIR)


class JournalFiles:
    """The identity of an open journal's files."""

    def __init__(self, folder: Path) -> None:
        self._folder = str(folder)
        # The first one follows the directory if it is moved. The others keep an inode from being used again.
        self._directories = [_open_directory(folder / name) for name in ("", PAYLOADS_DIR, INTAKE_DIR)]
        self._identities: dict[str, object] = {}
        self._identities = self._current_identities()
        self._log: Descriptor | None = None
        # The event loop stamps while the journal's thread compares. A half-done stamp looks like a replaced journal.
        self._stamp_lock = threading.Lock()

    def sync_log(self) -> None:
        """Sync the write-ahead log. SQLite can do that only for every commit, or as part of a checkpoint."""
        if self._log is None:  # SQLite holds no lock on this file, which closing another descriptor would release.
            directory = self._directories[0] or OpenDirectory(Path(self._folder))
            self._log = Descriptor(directory.open(WAL_FILE, os.O_RDWR))
        sync_data(self._log.number)

    def are_in_place(self) -> bool:
        """Return whether another process would find the journal."""
        with self._stamp_lock:
            return self._identities.items() <= self._current_identities().items()

    def stamp(self) -> None:
        """Give the lock file a new time if the journal has changed, so that an earlier copy has another time."""
        lock = os.path.join(self._folder, LOCK_FILE)
        with self._stamp_lock, contextlib.suppress(OSError):
            if os.stat(os.path.join(self._folder, WAL_FILE)).st_mtime_ns >= os.stat(lock).st_mtime_ns:
                os.utime(lock)
                status = os.stat(lock)
                self._identities[LOCK_FILE] = status.st_ino, status.st_mtime_ns

    def retire(self) -> None:
        """Set aside what remains of the journal, even in a moved directory. A node that read it would be a clone."""
        # A database that cannot be renamed is still in its place, where `JournalLocation.renew` sets it aside.
        if CAN_RENAME_OPEN_FILE and (directory := self._directories[0]) is not None:
            for name in (DATABASE_FILE, WAL_FILE):
                with contextlib.suppress(FileNotFoundError):
                    if directory.stat(name).st_ino == self._identities.get(name):
                        _set_aside(directory)

    def close(self) -> None:
        self._directories, self._log = [None], None

    def _current_identities(self) -> dict[str, object]:
        identities: dict[str, object] = {}
        for name in (DATABASE_FILE, WAL_FILE, PAYLOADS_DIR, INTAKE_DIR, LOCK_FILE):
            try:
                status = os.stat(os.path.join(self._folder, name))
            except FileNotFoundError, NotADirectoryError:
                continue
            except OSError:  # After a wrong `chown`, for example, the open files are still the best place to write to.
                if name in self._identities:
                    identities[name] = self._identities[name]
            else:
                # Copying over the directory keeps every inode, but changes the time of the lock file (see `stamp`).
                identities[name] = (status.st_ino, status.st_mtime_ns) if name == LOCK_FILE else status.st_ino
        return identities


def _open_directory(folder: Path) -> OpenDirectory | None:
    try:
        return OpenDirectory(folder)
    except OSError:  # A full disk may have kept it from being created.
        return None


def _set_aside(directory: OpenDirectory) -> None:
    """Move the journal in a directory to a new subdirectory."""
    kept = f"{REPLACED_PREFIX}{time.time_ns()}"
    directory.make_directory(kept)
    for name in _JOURNAL_FILES:
        with contextlib.suppress(FileNotFoundError):
            directory.rename(name, f"{kept}/{name}")


class JournalLocation:
    """The locked directory of a node's journal.

    Args:
        project: The directory whose absence shows that the project has moved, together with the journal.
        on_renewed: Called in the journal's thread, to restore the other files of a deleted directory.

    Attributes:
        is_shared: Whether the node can always recover the other journals of its data directory.
    """

    def __init__(
        self, data_dir: DataDir, project: Path, zone: str, on_renewed: Callable[[], None] = lambda: None
    ) -> None:
        self._on_renewed = on_renewed
        self._data_dir = data_dir
        self._project = project
        self._zone = zone
        self.is_shared = False
        self._make_payloads_dir()

    def _make_payloads_dir(self) -> None:
        # `JournalFiles` notices the deletion only of what has existed from the start.
        with contextlib.suppress(OSError):  # The disk may be full.
            make_private_directory(self.folder / PAYLOADS_DIR)

    @property
    def folder(self) -> Path:
        return self._data_dir.folder

    def directory_id(self) -> int:
        """Return the number with which members prove that they share a directory, or 0."""
        return shared_directory_id(self.folder.parent, self._zone) if self.is_shared else 0

    def has_moved_with_project(self) -> bool:
        """Return whether the journal still exists, but the directory that contained it has a new path."""
        return self._data_dir.lock_stat().st_nlink > 0 and not self._project.exists()

    def renew(self) -> Path:
        """Lock and return a directory without a journal. This method blocks.

        Raises:
            DataDirInvalid: The directory cannot be used.
        """
        if not self._has_lock():
            former, self._data_dir = self._data_dir, self._lock_again()
            former.close()
        if has_journal(self.folder) or (self.folder / WAL_FILE).exists():
            _set_aside(OpenDirectory(self.folder))
        self._make_payloads_dir()
        self._on_renewed()
        return self.folder

    def _lock_again(self) -> DataDir:
        # A copy in this node's place is an outdated journal of this node, which `renew` sets aside.
        was_copied = is_copy(self.folder)
        if was_copied:
            (self.folder / LOCATION_FILE).unlink(missing_ok=True)
        with contextlib.suppress(DataDirLocked):
            data_dir = DataDir(self.folder)
            if was_copied or not has_journal(self.folder):
                return data_dir
            data_dir.close()  # Another node has used the slot meanwhile.
        return lock_free_slot(self.folder.parent, [], only_empty=True, is_default=False)

    def _has_lock(self) -> bool:
        try:
            return os.path.samestat((self.folder / LOCK_FILE).stat(), self._data_dir.lock_stat())
        except OSError:
            return False

    def close(self) -> None:
        self._data_dir.close()
