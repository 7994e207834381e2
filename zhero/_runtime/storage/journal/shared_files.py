"""The payload files of *shared* payloads: large arguments that are written once for all journals of a data directory.

A caller writes such a file before it appends its job to the intake. The payload's id contains the number of the
journal's slot, so a member finds the file, and keeps it with a hard link in its own journal. Each journal is therefore
complete by itself, and removes only its own links.

Like the spool (see `spool.py`), these files are not synced for each write. A power failure can leave a log row or an
intake record without its payload, and the log or the intake then ends there. Only recent jobs are lost, because:

- A file is synced before a snapshot refers to it, and before a segment whose log refers to it imports jobs.
- A file is removed only after the deletion of its rows has been synced.
- The files to which rows refer are synced together with the database, and when the journal is opened and closed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from random import Random

from zhero._model.codec.large_values import new_shared_id, slot_of
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.files import sync_directory, sync_together

from ...discovery.files import make_private_directory
from ...payload_registry import PayloadRegistry
from .data_dir import PAYLOADS_DIR, SLOTS_MAX_COUNT
from .payload_format import read_foreign_payload, replace_payload, write_new_payload

REMOVAL_TURN_S = 0.01
"""How long the journal's thread removes files before it looks for waiting writes."""
_SYNCED_TOGETHER_COUNT = 32
"""How many files are open at once during a sync."""


@dataclass(slots=True)
class _File:
    """A complete file. It is *pinned* while the intake may refer to it."""

    size_bytes: int
    is_pinned: bool = False
    has_rows: bool = False


class SharedFiles:
    """The shared payloads of the journal in `folder`. `PayloadFiles` counts the rows that refer to them.

    Any thread may call `create`, `unpin`, `offers`, `fetch` and `sync`.

    Attributes:
        is_enabled: See `Spool.is_enabled`.
        garbage_bytes: The total size of the files that are no longer needed.
        added_bytes: The total size of the files that the packed rows are the first to refer to.
    """

    def __init__(self, folder: Path, registry: PayloadRegistry) -> None:
        self.is_enabled = False
        self.garbage_bytes = self.added_bytes = 0
        self._folder, self._root = folder / PAYLOADS_DIR, folder.parent
        self._slot = int(folder.name) if folder.name.isdecimal() and int(folder.name) < SLOTS_MAX_COUNT else None
        self._registry = registry
        self._rng = Random()  # `os.urandom` would release the GIL.
        self._files: dict[bytes, _File] = {}
        self._creating: set[bytes] = set()
        self._unwritten: dict[bytes, bytes] = {}
        self._unsynced: set[bytes] = set()
        self._to_sync: set[bytes] = set()
        self._sync_error: OSError | None = None
        self._garbage: set[bytes] = set()
        self._removable: set[bytes] = set()  # former garbage, for which the deletion of the rows has been synced
        self._unpinned: deque[bytes] = deque()

    @property
    def ids(self) -> list[bytes]:
        """The payloads that have a file, or whose file a caller is writing."""
        return [*self._creating, *self._files]  # in this order, because a caller moves its id to `_files`

    @property
    def pinned_ids(self) -> list[bytes]:
        return [payload_id for payload_id, file in self._files.copy().items() if file.is_pinned]

    @property
    def size_bytes(self) -> int:
        """The total size of the files. Each journal counts a linked file, because it may have the last link."""
        return sum([file.size_bytes for file in self._files.copy().values()])

    @property
    def has_removable(self) -> bool:
        return bool(self._removable)

    @property
    def needs_sync(self) -> bool:
        """Whether `write_pending` will sync a file."""
        return bool(self._to_sync)

    @property
    def unwritten_bytes(self) -> int:
        """The size of the data that `write_pending` will write if it cannot create links."""
        return sum(map(len, self._unwritten.values())) if self._unwritten else 0

    def _path(self, payload_id: bytes) -> str:
        return f"{self._folder}/{payload_id.hex()}"

    def _original_path(self, payload_id: bytes) -> str:
        # A peer chooses the id, so only a number and hexadecimal digits may come from it.
        return f"{self._root}/{slot_of(payload_id)}/{PAYLOADS_DIR}/{payload_id.hex()}"

    # --- callers and members ------------------------------------------------------------------------------------------

    def create(self, value: bytes) -> bytes | None:
        """Write and pin the file of a new payload. Return its id, or None if the payload must be stored inline."""
        if not self.is_enabled or self._slot is None or self._registry.find(value) is not None:
            return None
        payload_id = new_shared_id(self._slot, self._rng)
        try:
            self._creating.add(payload_id)
            write_new_payload(self._path(payload_id), payload_id, value)
            self._files[payload_id] = _File(len(value), is_pinned=True)
        except BaseException as error:
            with contextlib.suppress(OSError):
                os.unlink(self._path(payload_id))
            if isinstance(error, OSError):
                return None
            raise
        finally:
            self._creating.discard(payload_id)
        self._unsynced.add(payload_id)
        self._registry.add_created(payload_id, value)
        return payload_id

    def unpin(self, payload_ids: Iterable[bytes]) -> None:
        """Record that the intake no longer refers to these payloads."""
        self._unpinned.extend(payload_ids)

    def offers(self, payload_id: bytes) -> bool:
        """Return whether a member will probably find the file of a payload in this journal."""
        file = self._files.get(payload_id)
        return file is not None and (file.is_pinned or file.has_rows) and slot_of(payload_id) == self._slot

    def fetch(self, payload_id: bytes, size_bytes: int) -> bytes | None:
        """Read a payload from the journal of the member that has created it. Return None if that fails."""
        if self._slot is None:
            return None
        value = read_foreign_payload(self._original_path(payload_id), payload_id, size_bytes)
        return None if value is None else self._registry.add(payload_id, value, has_file=True)

    # --- rows ---------------------------------------------------------------------------------------------------------

    def found(self, payload_id: bytes, size_bytes: int, table: str | None) -> None:
        """Record a file that was read for a row of `table`, or for the intake if that is None."""
        if payload_id not in self._files:
            self._unsynced.add(payload_id)
        file = self._files.setdefault(payload_id, _File(size_bytes))
        file.is_pinned |= table is None
        file.has_rows |= table is not None
        if table not in (None, "log"):
            self._unsynced.discard(payload_id)

    def add(self, payload_id: bytes, value: bytes) -> None:
        """Record that a new row refers to a payload. Call `write_pending` before the row is committed."""
        file = self._files.get(payload_id)
        if file is None:
            self.added_bytes += 0 if payload_id in self._unwritten else len(value)
            self._unwritten[payload_id] = value
        elif payload_id in self._garbage:
            self._garbage.remove(payload_id)
            self.garbage_bytes -= file.size_bytes
        elif not file.has_rows:
            self.added_bytes += file.size_bytes
        if file is not None:
            self._removable.discard(payload_id)
            file.has_rows = True

    def require_sync(self, payload_ids: Iterable[bytes]) -> None:
        """Make `write_pending` sync the files of these payloads."""
        for payload_id in payload_ids:
            if payload_id in self._unwritten or payload_id in self._unsynced:
                self._to_sync.add(payload_id)

    def release(self, payload_id: bytes) -> None:
        """Record that the last row which refers to a payload is deleted."""
        self._unwritten.pop(payload_id, None)
        self._to_sync.discard(payload_id)
        if (file := self._files.get(payload_id)) is not None:
            file.has_rows = False
            self._check_unused(payload_id, file)

    def _check_unused(self, payload_id: bytes, file: _File) -> None:
        if not (file.is_pinned or file.has_rows or payload_id in self._garbage):
            self._garbage.add(payload_id)
            self.garbage_bytes += file.size_bytes

    # --- files --------------------------------------------------------------------------------------------------------

    def write_pending(self) -> None:
        """Link, write and sync the files that the packed rows need. After an `OSError`, the call can be repeated."""
        for payload_id, value in [*self._unwritten.items()]:
            self._link_or_copy(payload_id, value)
            self._files[payload_id] = _File(len(value), has_rows=True)
            self._unsynced.add(payload_id)
            del self._unwritten[payload_id]
        self.added_bytes = 0
        if self._to_sync:
            self._sync([*self._to_sync])
            self._to_sync.clear()

    def _link_or_copy(self, payload_id: bytes, value: bytes) -> None:
        if self._slot is not None:
            with contextlib.suppress(OSError):  # The original may be gone, or the file system has no hard links.
                os.link(self._original_path(payload_id), self._path(payload_id))
                return
        if not self._folder.exists():
            make_private_directory(self._folder)
        replace_payload(self._folder, payload_id, value, syncs=False)

    def sync(self) -> None:
        """Sync all files to which rows or the intake refer."""
        if self._unsynced and (ids := [*filter(self._is_used, self._unsynced.copy())]):
            self._sync(ids)

    def _is_used(self, payload_id: bytes) -> bool:
        return (file := self._files.get(payload_id)) is not None and (file.has_rows or file.is_pinned)

    def _sync(self, payload_ids: list[bytes]) -> None:
        if self._sync_error is not None:  # The system reports lost data only once, and a caller may have got the error.
            raise self._sync_error
        try:
            for first in range(0, len(payload_ids), _SYNCED_TOGETHER_COUNT):
                sync_together([*map(self._path, payload_ids[first : first + _SYNCED_TOGETHER_COUNT])])
        except OSError as error:
            self._sync_error = error if error.errno == errno.EIO else None
            raise
        sync_directory(self._folder)
        sync_directory(self._folder.parent)
        self._unsynced.difference_update(payload_ids)

    def collect_unpinned(self) -> None:
        """Count the files that only the intake has needed as garbage."""
        while self._unpinned:
            payload_id = self._unpinned.popleft()
            if (file := self._files.get(payload_id)) is not None and file.is_pinned:
                file.is_pinned = False
                self._check_unused(payload_id, file)

    def remove_garbage(self) -> None:
        """Begin to remove the files that are no longer needed. The deletion of their rows must have been synced."""
        self._removable |= self._garbage
        self._garbage, self.garbage_bytes = set(), 0
        self.continue_removal()

    def continue_removal(self, *, finishes: bool = False) -> None:
        """Remove more of those files. Each takes a switch interval in a busy process, so only `finishes` takes all."""
        until_s = time.monotonic() + REMOVAL_TURN_S
        while self._removable:
            payload_id = self._removable.pop()
            self._unsynced.discard(payload_id)
            del self._files[payload_id]
            with contextlib.suppress(OSError):  # the next start of the node tries again
                os.unlink(self._path(payload_id))
            if not finishes and time.monotonic() >= until_s:
                return
