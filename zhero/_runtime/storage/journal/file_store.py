"""The store for everything that is too large for a journal's database: the files in `payloads/`, and their life cycle.

    kind            size          written by                                  synced
    payload         above 1 MiB   a preload, or else the journal              before a row refers to it
    shared payload  above 64 KiB  a caller; other journals link it            late
    spool           from 16 KiB   the journal, which appends one log's rows   late

`payload_format.py` has their formats, and `payload_files.py` decides what goes into a file. The rules are the same:

- A file is written before its row is committed, and is removed only after the deletion of its last row has been synced.
  A crash can therefore leave an unused file, but no dangling reference.
- A power failure can leave a log row or an intake record without the data of a file that is synced late. The log or the
  intake then ends there, as if the failure had come earlier.
- Only recent writes are lost in that way. A file is synced before a snapshot refers to it, and before a segment whose
  log refers to it imports jobs, because the source of those jobs is about to be deleted. All files are synced together
  with the database, and when the journal is opened and closed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path

from zhero._model.codec.large_values import is_shared_id
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.files import sync_directory, sync_together

from ...discovery.files import make_private_directory
from .data_dir import PAYLOADS_DIR
from .payload_format import append_rows, file_name, is_spool_id, original_path, replace_payload, write_new_payload

GARBAGE_MAX_BYTES = 64 * 1024 * 1024
"""The total size of unused files at which the journal syncs its database in order to remove them."""
PRELOADED_S = 120.0
"""How long the file of a preloaded payload is kept if no row refers to it."""
REMOVAL_TURN_S = 0.01
"""How long the journal's thread removes files before it looks for waiting writes."""
_SYNCED_TOGETHER_COUNT = 32
"""How many files are open at once during a sync."""


def syncs_late(file_id: bytes) -> bool:
    """Return whether a log row may refer to a file before that file is synced."""
    return is_shared_id(file_id) or is_spool_id(file_id)


@dataclass(slots=True)
class _File:
    size_bytes: int = 0  # 0 until it is written
    references_count: int = 0
    is_pinned: bool = False  # whether the intake may refer to it
    is_name_synced: bool = False

    @property
    def is_used(self) -> bool:
        return self.references_count > 0 or self.is_pinned


class FileStore:
    """The files of the journal in `folder`, by id.

    Any thread may call `create`, `unpin`, `is_used` and `preload`, and may sync the shared payloads.

    Attributes:
        allows_late_sync: Whether new rows may use files that are synced late. That is pointless if each write is
            synced, and unsafe if a reboot cannot be detected.
        garbage_bytes: The total size of the files that are no longer needed.
        added_bytes: The total size of the data that the packed rows are the first to refer to.
    """

    def __init__(self, folder: Path) -> None:
        self.allows_late_sync = False
        self.garbage_bytes = self.added_bytes = 0
        self.folder = folder / PAYLOADS_DIR
        self._files: dict[bytes, _File] = {}
        self._creating: set[bytes] = set()
        self._preloaded: dict[bytes, tuple[float, int]] = {}  # when the file may be removed, and its size
        self._unpinned: deque[bytes] = deque()
        self._unwritten: dict[bytes, list[bytes]] = {}  # a payload, or the new rows of a spool
        self._unsynced: set[bytes] = set()
        self._to_sync: set[bytes] = set()
        self._sync_error: OSError | None = None
        self._is_folder_synced = False
        self._garbage: set[bytes] = set()
        self._has_large_garbage = False
        self._removable: set[bytes] = set()  # former garbage, for which the deletion of the rows has been synced

    def _path(self, file_id: bytes) -> str:
        return f"{self.folder}/{file_name(file_id)}"

    def size_bytes(self) -> int:
        """Return the total size of the files. Each journal counts a linked file, because it may have the last link."""
        preloaded = [size for file_id, (_, size) in self._preloaded.copy().items() if file_id not in self._files]
        return sum([file.size_bytes for file in self._files.copy().values()]) + sum(preloaded)

    # --- files that are written before their rows ---------------------------------------------------------------------

    def create(self, payload_id: bytes, value: bytes) -> None:
        """Write and pin the file of a new shared payload, or raise `OSError`."""
        try:
            self._creating.add(payload_id)
            write_new_payload(self._path(payload_id), payload_id, value)
            self._files[payload_id] = _File(len(value), is_pinned=True)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(self._path(payload_id))
            raise
        finally:
            self._creating.discard(payload_id)
        self._unsynced.add(payload_id)

    @property
    def pinned_ids(self) -> list[bytes]:
        return [file_id for file_id, file in self._files.copy().items() if file.is_pinned]

    def unpin(self, file_ids: Iterable[bytes]) -> None:
        """Record that the intake no longer refers to these files."""
        self._unpinned.extend(file_ids)

    def preload(self, payload_id: bytes, value: bytes) -> None:
        """Write the file of a payload that a row will soon refer to, so that the commit of that row is quick."""
        with contextlib.suppress(OSError):  # `write_pending` tries again, and its caller reports the error
            self._write_synced(payload_id, value)
            self._preloaded[payload_id] = time.monotonic() + PRELOADED_S, len(value)

    # --- references ---------------------------------------------------------------------------------------------------

    def is_used(self, file_id: bytes) -> bool:
        """Return whether a row or the intake refers to a file."""
        return (file := self._files.get(file_id)) is not None and file.is_used

    def found(self, file_id: bytes, size_bytes: int | None, table: str | None) -> None:
        """Record a file to which a stored row of `table` refers, or the intake if that is None, which pins the file.

        Args:
            size_bytes: How much of the file is in use, or None if the file has not been read.
        """
        if file_id not in self._files and syncs_late(file_id):
            self._unsynced.add(file_id)
        if table not in (None, "log"):  # It was synced for that snapshot.
            self._unsynced.discard(file_id)
        file = self._files.setdefault(file_id, _File())
        file.is_pinned |= table is None
        with contextlib.suppress(OSError):
            file.size_bytes = max(file.size_bytes, size_bytes or os.stat(self._path(file_id)).st_size)

    def add(self, payload_id: bytes, value: bytes) -> None:
        """Prepare the file of a payload for a new row. Call `retain`, and `write_pending` before the row's commit."""
        file = self._files.setdefault(payload_id, _File())
        if not (file.references_count or payload_id in self._garbage):
            self.added_bytes += len(value)
        if not syncs_late(payload_id):  # `_write_synced` checks whether the file exists.
            self._unwritten[payload_id] = [value]
            self._to_sync.add(payload_id)
        elif not file.size_bytes:
            self._unwritten[payload_id] = [value]

    def append(self, spool_id: bytes, row: bytes) -> int:
        """Like `add`, for a row at the end of a spool. Return its offset."""
        rows = self._unwritten.setdefault(spool_id, [])
        offset = self._files.setdefault(spool_id, _File()).size_bytes + sum(map(len, rows))
        rows.append(row)
        self.added_bytes += len(row)
        return offset

    def retain(self, file_id: bytes) -> None:
        """Count a reference to a file that was found or added."""
        file = self._files[file_id]
        file.references_count += 1
        self._removable.discard(file_id)
        if file_id in self._garbage:
            self._garbage.remove(file_id)
            self.garbage_bytes -= file.size_bytes

    def release(self, file_id: bytes) -> None:
        """Undo one `retain`, because its rows are deleted."""
        file = self._files[file_id]
        file.references_count -= 1
        if not file.references_count:
            self._unwritten.pop(file_id, None)
            self._to_sync.discard(file_id)
            self._check_unused(file_id, file)

    # --- writing ------------------------------------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        """Whether there may be files to sync or to remove."""
        return bool(self._to_sync or self._preloaded or self._has_large_garbage)

    @property
    def unwritten_bytes(self) -> int:
        """The size of the data that `write_pending` writes at most."""
        return sum([len(part) for parts in self._unwritten.values() for part in parts]) if self._unwritten else 0

    def write_pending(self) -> None:
        """Write and sync the files that the packed rows need. After an `OSError`, the call can be repeated."""
        for file_id, parts in [*self._unwritten.items()]:
            file = self._files[file_id]
            if not syncs_late(file_id):
                self._write_synced(file_id, parts[0])
                self._preloaded.pop(file_id, None)
                file.size_bytes = len(parts[0])
            else:
                self._write_unsynced(file_id, file.size_bytes, parts)
                self._unsynced.add(file_id)
                file.size_bytes += sum(map(len, parts))
            del self._unwritten[file_id]
        self.added_bytes = 0
        if self._to_sync:
            self._sync([*filter(self._unsynced.__contains__, self._to_sync)])
            self._to_sync.clear()

    def _write_synced(self, payload_id: bytes, value: bytes) -> None:
        if not os.path.exists(self._path(payload_id)):  # A file gets this name only once it is synced.
            self._create_folder()
            replace_payload(self.folder, payload_id, value, syncs=True)
        self._sync_names()  # also if the file exists, because another thread may just have renamed it

    def _write_unsynced(self, file_id: bytes, offset: int, parts: list[bytes]) -> None:
        if is_shared_id(file_id):
            with contextlib.suppress(OSError):  # The original may be gone, or the file system has no hard links.
                os.link(original_path(self.folder, file_id), self._path(file_id))
                return
        if not offset:
            self._create_folder()
        if is_spool_id(file_id):
            append_rows(self._path(file_id), offset, parts)
        else:
            replace_payload(self.folder, file_id, parts[0], syncs=False)

    def _create_folder(self) -> None:
        if not self.folder.exists():
            self._is_folder_synced = False
            make_private_directory(self.folder)

    # --- syncing ------------------------------------------------------------------------------------------------------

    @property
    def has_unsynced(self) -> bool:
        """Whether a row may refer to a file that is synced late."""
        return any(map(syncs_late, [*self._creating, *self._files]))

    def require_sync(self, file_ids: Iterable[bytes]) -> None:
        """Make `write_pending` sync these files."""
        self._to_sync.update(
            [file_id for file_id in file_ids if file_id in self._unwritten or file_id in self._unsynced]
        )

    def sync(self, is_wanted: Callable[[bytes], bool] = syncs_late) -> None:
        """Sync the files to which rows or the intake refer."""
        if self._unsynced:
            self._sync([file_id for file_id in self._unsynced.copy() if is_wanted(file_id) and self.is_used(file_id)])

    def _sync(self, file_ids: list[bytes]) -> None:
        if not file_ids:
            return
        if self._sync_error is not None:  # The system reports lost data only once, and a caller may have got the error.
            raise self._sync_error
        files = [*filter(None, map(self._files.get, file_ids))]
        try:
            for first in range(0, len(file_ids), _SYNCED_TOGETHER_COUNT):
                sync_together([*map(self._path, file_ids[first : first + _SYNCED_TOGETHER_COUNT])])
        except OSError as error:
            self._sync_error = error if error.errno == errno.EIO else None
            raise
        if not all(file.is_name_synced for file in files):  # A spool is synced many times under one name.
            self._sync_names()
            for file in files:
                file.is_name_synced = True
        self._unsynced.difference_update(file_ids)

    def _sync_names(self) -> None:
        sync_directory(self.folder)
        if not self._is_folder_synced:
            sync_directory(self.folder.parent)
            self._is_folder_synced = True

    # --- removing -----------------------------------------------------------------------------------------------------

    def _check_unused(self, file_id: bytes, file: _File) -> None:
        if not (file.is_used or file_id in self._garbage or file_id in self._removable):
            self._garbage.add(file_id)
            self.garbage_bytes += file.size_bytes
            self._has_large_garbage |= not syncs_late(file_id)

    def collect_unpinned(self) -> None:
        """Count the files that only the intake or a preload has needed as garbage."""
        while self._unpinned:
            file_id = self._unpinned.popleft()
            if (file := self._files.get(file_id)) is not None and file.is_pinned:
                file.is_pinned = False
                self._check_unused(file_id, file)
        for file_id, (until_s, size_bytes) in self._preloaded.copy().items() if self._preloaded else ():
            if time.monotonic() >= until_s:
                del self._preloaded[file_id]
                self._check_unused(file_id, self._files.setdefault(file_id, _File(size_bytes)))

    def has_garbage(self) -> bool:
        """Return whether there is enough garbage to justify a sync of the database."""
        self.collect_unpinned()
        return self._has_large_garbage or self.garbage_bytes >= GARBAGE_MAX_BYTES

    @property
    def has_removable(self) -> bool:
        return bool(self._removable)

    def remove_garbage(self) -> None:
        """Begin to remove the files that are no longer needed. The deletion of their rows must have been synced."""
        self._removable |= self._garbage
        self._garbage, self.garbage_bytes, self._has_large_garbage = set(), 0, False
        self.continue_removal()

    def continue_removal(self, *, finishes: bool = False) -> None:
        """Remove more of those files. Each takes a switch interval in a busy process, so only `finishes` takes all."""
        until_s = time.monotonic() + REMOVAL_TURN_S
        while self._removable:
            file_id = self._removable.pop()
            self._unsynced.discard(file_id)
            del self._files[file_id]
            with contextlib.suppress(OSError):  # the next start of the node tries again
                os.unlink(self._path(file_id))
            if not finishes and time.monotonic() >= until_s:
                return

    def remove_unreferenced(self) -> list[Path]:
        """Remove the files that nothing refers to, and return them. All rows must have been read and synced."""
        files = [*self.folder.iterdir()] if self.folder.is_dir() else []  # first, because callers may add files
        # In this order, because a caller moves its id to `_files`.
        names = {*map(file_name, [*self._creating, *self._files])}
        unused = [file for file in files if file.name not in names]
        for file in unused:
            with contextlib.suppress(OSError):  # the next start of the node tries again
                file.unlink()
        return unused


def payload_bytes(folder: Path) -> int:
    """Return the total size of the payload files of the journal in `folder`."""
    size_bytes = 0
    with contextlib.suppress(OSError), os.scandir(folder / PAYLOADS_DIR) as files:
        for file in files:
            with contextlib.suppress(FileNotFoundError):  # `preload` has just renamed it
                size_bytes += file.stat().st_size
    return size_bytes
