"""Append-only files for the log entries that are too large to store cheaply in the database.

SQLite writes a large row page by page, first to its write-ahead log and then to the database, although most jobs finish
before anyone reads the row. A large row of the `log` table is therefore written once, to the end of its segment's
*spool file*, and the database stores only its position and checksum.

Spool files are not synced for each write, so a power failure can leave a row without its data. The segment's log then
ends before that row, as if the failure had come earlier. Three rules make sure that only recent writes are lost:

- A segment's files are synced before it imports jobs, because the source of those jobs is about to be deleted.
- A file is removed only after the deletion of its rows has been synced.
- All files are synced together with the database, and when the journal is opened and closed.
"""

from __future__ import annotations

import contextlib
import os
import struct
from pathlib import Path
from zlib import crc32

from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.files import private_opener, sync_directory, sync_together, write_at

from ...discovery.files import make_private_directory

SPOOLED_BYTES = 16 * 1024
"""The size from which a row goes to a spool file."""
GARBAGE_MAX_BYTES = 64 * 1024 * 1024
"""The total size of unused spool files at which the journal syncs its database in order to remove them."""
SUFFIX = ".log"
_MARKER = b"\xc1"  # No msgpack value starts with this byte.
_REFERENCE = struct.Struct(">c8sQII")  # marker, file id, offset, size, checksum


@dataclass(slots=True)
class _File:
    path: Path
    size: int = 0


def is_reference(body: bytes) -> bool:
    """Return whether the body of a row refers to a spool file."""
    return len(body) == _REFERENCE.size and body.startswith(_MARKER)


class Spool:
    """The spool files in `folder`, by segment.

    Attributes:
        is_enabled: Whether new rows may be spooled. That is pointless if each write is synced, and unsafe if a reboot
            cannot be detected.
        garbage_bytes: The total size of the files whose rows have been deleted.
    """

    def __init__(self, folder: Path) -> None:
        self.is_enabled = False
        self.garbage_bytes = 0
        self._folder = folder
        self._files: dict[int, dict[bytes, _File]] = {}  # segment -> file id -> file
        self._current: dict[int, bytes] = {}  # segment -> the file to append to; never one of an earlier process
        self._unwritten: list[tuple[_File, int, bytes]] = []  # file, offset, data
        self._to_sync: set[int] = set()
        self._unsynced: dict[Path, bool] = {}  # whether the file's name is unsynced too
        self._garbage: list[_File] = []

    @property
    def paths(self) -> list[Path]:
        """The files to which rows refer."""
        return [file.path for files in self._files.values() for file in files.values()]

    @property
    def size_bytes(self) -> int:
        """The total size of the files, including unused ones."""
        used_bytes = sum([file.size for files in self._files.values() for file in files.values()])
        return used_bytes - self.unwritten_bytes + self.garbage_bytes

    @property
    def needs_sync(self) -> bool:
        """Whether `write_pending` will sync a file."""
        return bool(self._to_sync)

    @property
    def unwritten_bytes(self) -> int:
        """The size of the data that `write_pending` will write."""
        return sum([len(data) for _, _, data in self._unwritten]) if self._unwritten else 0

    def add(self, segment: int, body: bytes) -> bytes:
        """Return what the database must store for a row. Call `write_pending` before the row is committed."""
        if len(body) < SPOOLED_BYTES or not self.is_enabled:
            return body
        file_id = self._current.get(segment) or self._current.setdefault(segment, os.urandom(8))
        file = self._file(segment, file_id)
        offset, file.size = file.size, file.size + len(body)
        self._unwritten.append((file, offset, body))
        return _REFERENCE.pack(_MARKER, file_id, offset, len(body), crc32(body))

    def read(self, segment: int, reference: bytes) -> bytes | None:
        """Return the row that `reference` stands for, or None if its data is missing or has a wrong checksum."""
        _, file_id, offset, size, checksum = _REFERENCE.unpack(reference)
        try:
            with self._path(file_id).open("rb") as stream:
                stream.seek(offset)
                body = stream.read(size)
        except FileNotFoundError:
            return None
        if len(body) != size or crc32(body) != checksum:
            return None
        self._file(segment, file_id).size = offset + size
        self._unsynced[self._path(file_id)] = True
        return body

    def _path(self, file_id: bytes) -> Path:
        return self._folder / f"{file_id.hex()}{SUFFIX}"

    def _file(self, segment: int, file_id: bytes) -> _File:
        files = self._files.setdefault(segment, {})
        return files.get(file_id) or files.setdefault(file_id, _File(self._path(file_id)))

    def require_sync(self, segment: int) -> None:
        """Make `write_pending` sync the files of a segment."""
        if segment in self._files:
            self._to_sync.add(segment)

    def release(self, segment: int) -> None:
        """Record that the log rows of a segment are deleted."""
        self._current.pop(segment, None)
        self._to_sync.discard(segment)
        for file in self._files.pop(segment, {}).values():
            self._garbage.append(file)
            self._unsynced.pop(file.path, None)
            self.garbage_bytes += file.size
            self._unwritten = [item for item in self._unwritten if item[0] is not file]

    def write_pending(self) -> None:
        """Write the data of the added rows. After an `OSError`, the call can be repeated."""
        for file, offset, data in self._unwritten:
            if not offset and not self._folder.exists():
                make_private_directory(self._folder)
            descriptor = private_opener(file.path, os.O_WRONLY | os.O_CREAT)
            try:
                written = 0
                while written < len(data):
                    written += write_at(descriptor, memoryview(data)[written:], offset + written)
            finally:
                os.close(descriptor)
            self._unsynced[file.path] = self._unsynced.get(file.path) or not offset
        self._unwritten.clear()
        if self._to_sync:
            self.sync()
            self._to_sync.clear()

    def sync(self) -> None:
        """Sync all files to which rows refer."""
        if self._unsynced:
            sync_together([*self._unsynced])
            if any(self._unsynced.values()):
                sync_directory(self._folder)
                sync_directory(self._folder.parent)
            self._unsynced.clear()

    def remove_garbage(self) -> None:
        """Remove the files that are no longer needed. The deletion of their rows must have been synced."""
        garbage, self._garbage, self.garbage_bytes = self._garbage, [], 0
        for file in garbage:
            with contextlib.suppress(OSError):  # the next start of the node tries again
                file.path.unlink()
