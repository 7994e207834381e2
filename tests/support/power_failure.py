"""Record what a power failure would leave of the journals in this process: only synced data and synced names."""

import os
import shutil
import sqlite3
import stat
import threading
from functools import partial
from pathlib import Path

from zhero._runtime.storage.journal import database, wal
from zhero._runtime.storage.journal.data_dir import DATABASE_FILE, INTAKE_DIR, PAYLOADS_DIR, WAL_FILE

JOURNAL_FILES = (DATABASE_FILE, WAL_FILE, INTAKE_DIR, PAYLOADS_DIR)


class SyncedDisk:
    """Watches the syncs of all files. It needs Linux, where `/proc` opens a descriptor again for reading."""

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch
        self._lock = threading.RLock()
        self._synced = {}  # inode -> the bytes of a file, or the inodes of a directory by name
        self._kept = []  # An open file keeps its inode from being used again.
        self.syncing_threads = set()
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, partial(self._sync, getattr(os, name)))
        disk = self

        class Connection(sqlite3.Connection):
            def execute(self, sql, *values):
                if "wal_checkpoint" not in sql:
                    return super().execute(sql, *values)
                with disk._lock:  # SQLite syncs both files itself.
                    cursor = super().execute(sql)
                    file = super().execute("PRAGMA database_list").fetchone()[2]
                    for path in (file, f"{file}-wal"):
                        disk._record(path)
                return cursor

        monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Connection))

    def _sync(self, sync, descriptor):
        self.syncing_threads.add(threading.current_thread())
        with self._lock:
            self._record(f"/proc/self/fd/{descriptor}")
        sync(descriptor)

    def _record(self, path):
        status = os.stat(path)
        if status.st_ino not in self._synced:
            self._kept.append(os.open(path, os.O_PATH))
        if stat.S_ISDIR(status.st_mode):
            with os.scandir(path) as entries:
                self._synced[status.st_ino] = {entry.name: (entry.inode(), entry.is_dir()) for entry in entries}
        else:
            self._synced[status.st_ino] = Path(path).read_bytes()

    def cut_power(self):
        """Return the state of the disk. The processes go on, and `reboot` later undoes what they do."""
        with self._lock:
            return self._synced.copy()

    def reboot(self, image, root):
        """Put the journals below `root` into the state of an image. Their nodes must have stopped."""
        for folder in [path for path in root.iterdir() if path.name.isdecimal()]:
            for path in map(folder.joinpath, JOURNAL_FILES):
                shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
            entries = image.get(folder.stat().st_ino, {})
            _restore(image, folder, {name: entries[name] for name in JOURNAL_FILES if name in entries})
        boot = os.urandom(8).hex().encode()
        for module in (database, wal):
            self._monkeypatch.setattr(module, "boot_id", lambda: boot)

    def close(self):
        for descriptor in self._kept:
            os.close(descriptor)


def _restore(image, folder, entries):
    for name, (inode, is_directory) in entries.items():
        if is_directory:
            (folder / name).mkdir(0o700)
            _restore(image, folder / name, image.get(inode, {}))
        else:
            (folder / name).write_bytes(image.get(inode, b""))
