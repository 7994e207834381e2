"""The files in which a journal stores large payloads. A database row contains only references to them.

Each payload is written once, however many log entries, snapshots and replicas contain it (see `payload_format.py`). Its
file is synced before a row refers to it, and is removed only after the deletion of its last row has been synced. A
crash can therefore leave an unused file, but no dangling reference. `shared_files.py` has the rules for shared
payloads, which are smaller and are synced later.
"""

import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import filterfalse
from pathlib import Path
from typing import Any

from msgpack import unpackb

from zhero._model.codec.encodings import Encoding, WireInvalid
from zhero._model.codec.large_values import SHARED_BYTES, has_value_above, is_shared_id, reference_hook, with_references
from zhero._model.codec.records import pack_row
from zhero._model.schema.limits import LARGE_BYTES
from zhero._system.os.files import sync_directory

from ...discovery.files import make_private_directory
from ...payload_registry import PayloadRegistry
from .data_dir import PAYLOADS_DIR
from .payload_format import PayloadMissing, read_payload, replace_payload
from .shared_files import SharedFiles
from .spool import GARBAGE_MAX_BYTES, Spool

PRELOADED_S = 120.0
"""How long the file of a preloaded payload is kept if no row refers to it."""

RowKey = tuple[int, str, int]
"""Identifies rows that are deleted together: the segment, the table, and the number that the deletion compares."""


class PayloadFiles:
    """The payload files of the journal in `folder`, and the rows that refer to them.

    Only `preload` may be called while another thread uses the object.

    Attributes:
        spool: The files for large log entries. They are in the same directory, and are written and removed together
            with the payload files.
        shared: Likewise, the files of the shared payloads.
    """

    def __init__(self, folder: Path, registry: PayloadRegistry | None = None) -> None:
        self._folder = folder / PAYLOADS_DIR
        self.spool = Spool(self._folder)
        self._registry = PayloadRegistry() if registry is None else registry
        self.shared = SharedFiles(folder, self._registry)
        self._references: dict[RowKey, set[bytes]] = {}
        self._counts = Counter[bytes]()  # payload id -> number of keys in `_references`
        self._unwritten: dict[bytes, bytes] = {}
        self._released: set[bytes] = set()  # the payloads that have lost their last reference
        self._preloaded: dict[bytes, float] = {}  # payload id -> when its file may be removed

    # --- rows ---------------------------------------------------------------------------------------------------------

    def pack(self, encoding: Encoding, value: Any, key: RowKey) -> bytes:
        """Encode the body of a row. Call `write_pending` before the row is committed."""
        assert encoding.pack is not None
        row = encoding.pack(value)
        # The search costs more than the encoding. It is rarely needed, as a large payload is normally preloaded.
        if not self._registry and len(body := pack_row(row)) <= LARGE_BYTES:
            return body
        if not has_value_above(row, SHARED_BYTES):
            return pack_row(row)

        def id_of(payload: bytes) -> bytes | None:
            payload_id: bytes | None
            if len(payload) > LARGE_BYTES:
                payload_id = self._registry.id_of(payload)
                self._unwritten[payload_id] = payload
            elif self.shared.is_enabled and (payload_id := self._registry.shared_id_of(payload)) is not None:
                self.shared.add(payload_id, payload)
                if key[1] != "log":
                    self.shared.require_sync([payload_id])
            else:
                return None
            self._add_reference(key, payload_id)
            return payload_id

        return pack_row(with_references(row, SHARED_BYTES, id_of))

    def unpack(self, encoding: Encoding, body: bytes, key: RowKey, *, reads_files: bool = True) -> Any:
        """Decode the body of a row. Unless `reads_files` is true, its payloads are empty.

        Raises:
            PayloadMissing: A payload file is missing or damaged.
            WireInvalid: The body has an unknown format.
            OSError: A payload file cannot be read.
        """

        values: dict[bytes, bytes] = {}

        def value_of(payload_id: bytes) -> bytes:
            values[payload_id] = self._read(payload_id) if reads_files else b""
            return values[payload_id]

        row = _unpack_row(body, key, value_of)
        # Only now, because the files of a row that a power failure has torn must be removed.
        for payload_id, value in values.items():
            self._add_reference(key, payload_id)
            if is_shared_id(payload_id):
                self.shared.found(payload_id, len(value), key[1])
        return encoding.unpack(row)

    def outline(self, encoding: Encoding, body: bytes, key: RowKey) -> Any:
        """Decode the body of a row with empty payloads, and record no references."""
        return encoding.unpack(_unpack_row(body, key, lambda payload_id: b""))

    def read_for_intake(self, payload_id: bytes) -> bytes:
        """Return a payload to which a record of the intake refers, and pin its file. `unpack` lists the errors."""
        value = self._read(payload_id)
        self.shared.found(payload_id, len(value), None)
        return value

    def require_sync(self, segment: int) -> None:
        """Make `write_pending` sync everything that the log of a segment needs."""
        self.spool.require_sync(segment)
        self.shared.require_sync(self._references.get((segment, "log", 0), ()))

    def has_references(self, key: RowKey) -> bool:
        return key in self._references

    def size_of(self, key: RowKey) -> int:
        """Return the total size of the payloads of rows that have just been read."""
        return sum([len(self._registry.get(payload_id, 0.0) or b"") for payload_id in self._references.get(key, ())])

    def _add_reference(self, key: RowKey, payload_id: bytes) -> None:
        ids = self._references.setdefault(key, set())
        if payload_id not in ids:
            ids.add(payload_id)
            self._counts[payload_id] += 1
            self._released.discard(payload_id)

    def regroup(self, segment: int, table: str, name: str) -> None:
        """Give the existing rows of a table another name, by which `release` can tell them from later rows."""
        for key in [key for key in self._references if key[:2] == (segment, table)]:
            for payload_id in self._references.pop(key):
                self._add_reference((segment, name, 0), payload_id)
                self._counts[payload_id] -= 1

    def release(self, segment: int, table: str | None = None, below: int | None = None) -> None:
        """Record that rows of a segment are deleted: all of them, or those of `table` whose number is `below`."""
        if table in (None, "log"):
            self.spool.release(segment)
        for key in [key for key in self._references if key[0] == segment and table in (None, key[1])]:
            if below is None or key[2] < below:
                for payload_id in self._references.pop(key):
                    self._counts[payload_id] -= 1
                    if not self._counts[payload_id]:
                        del self._counts[payload_id]
                        if is_shared_id(payload_id):
                            self.shared.release(payload_id)
                        else:
                            self._released.add(payload_id)

    # --- files --------------------------------------------------------------------------------------------------------

    def _read(self, payload_id: bytes) -> bytes:
        if (value := self._registry.get(payload_id, 0.0)) is not None:
            return value
        return self._registry.add(payload_id, read_payload(self._folder, payload_id), has_file=is_shared_id(payload_id))

    def allow_unsynced(self, *, is_allowed: bool) -> None:
        """Set whether new log rows may refer to files that are not synced."""
        self.spool.is_enabled = self.shared.is_enabled = is_allowed

    @property
    def has_unsynced(self) -> bool:
        """Whether a row may refer to a file that is not synced."""
        return bool(self.spool.paths or self.shared.ids)

    def sync(self) -> None:
        """Sync all files to which rows refer."""
        self.spool.sync()
        self.shared.sync()

    @property
    def has_work(self) -> bool:
        """Whether there may be files to sync or to remove."""
        needs_sync = self.spool.needs_sync or self.shared.needs_sync
        return needs_sync or bool(self._unwritten or self._preloaded or self._released)

    @property
    def unwritten_bytes(self) -> int:
        """The size of the data that `write_pending` writes at most."""
        return self.spool.unwritten_bytes + self.shared.unwritten_bytes + sum(map(len, self._unwritten.values()))

    @property
    def added_bytes(self) -> int:
        """The size of the files that the packed rows add, including those that callers have written."""
        return self.spool.unwritten_bytes + self.shared.added_bytes + sum(map(len, self._unwritten.values()))

    @property
    def garbage_bytes(self) -> int:
        """The size of the unused files whose removal can wait."""
        return self.spool.garbage_bytes + self.shared.garbage_bytes

    def size_bytes(self) -> int:
        """Return the total size of the files. A backlog can have too many shared payloads to list the directory."""
        size_bytes = self.spool.size_bytes + self.shared.size_bytes
        for payload_id in filterfalse(is_shared_id, {*self._counts, *self._released, *self._preloaded.copy()}):
            with contextlib.suppress(OSError):  # It may not be written yet.
                size_bytes += (self._folder / payload_id.hex()).stat().st_size
        return size_bytes

    def write_pending(self) -> None:
        """Write the files that the packed rows need. After an `OSError`, the call can be repeated."""
        self.spool.write_pending()
        self.shared.write_pending()
        for payload_id in [*self._unwritten]:
            if payload_id in self._counts:
                self._write(payload_id, self._unwritten[payload_id])
            del self._unwritten[payload_id]
            self._preloaded.pop(payload_id, None)

    def preload(self, value: bytes) -> None:
        """Write the file of a payload that a row will soon refer to, so that the commit of that row is quick."""
        payload_id = self._registry.id_of(value)
        with contextlib.suppress(OSError):  # `write_pending` tries again, and its caller reports the error
            self._write(payload_id, value)
            self._preloaded[payload_id] = time.monotonic() + PRELOADED_S

    def _write(self, payload_id: bytes, value: bytes) -> None:
        file = self._folder / payload_id.hex()
        if not file.exists():
            if not self._folder.exists():
                make_private_directory(self._folder)
                sync_directory(self._folder.parent)
            replace_payload(self._folder, payload_id, value, syncs=True)
        sync_directory(self._folder)  # also if the file exists, because another thread may just have renamed it

    def has_garbage(self) -> bool:
        for payload_id, until_s in self._preloaded.copy().items() if self._preloaded else ():
            if time.monotonic() >= until_s:
                del self._preloaded[payload_id]
                if payload_id not in self._counts:
                    self._released.add(payload_id)
        self.shared.collect_unpinned()
        return bool(self._released) or self.garbage_bytes >= GARBAGE_MAX_BYTES

    def remove_garbage(self) -> None:
        """Remove the files that are no longer needed. The deletion of their rows must have been synced."""
        self.spool.remove_garbage()
        self.shared.remove_garbage()
        released, self._released = self._released, set()
        _remove(self._folder / payload_id.hex() for payload_id in released)

    def remove_unreferenced(self) -> list[Path]:
        """Remove the files that nothing refers to, and return them. All rows must have been read and synced."""
        files = [*self._folder.iterdir()] if self._folder.is_dir() else []  # first, because callers may add files
        names = {payload_id.hex() for payload_id in (*self._counts, *self.shared.ids)}
        names |= {path.name for path in self.spool.paths}
        _remove(unused := [file for file in files if file.name not in names])
        return unused


def payload_bytes(folder: Path) -> int:
    """Return the total size of the payload files of the journal in `folder`."""
    size_bytes = 0
    with contextlib.suppress(OSError), os.scandir(folder / PAYLOADS_DIR) as files:
        for file in files:
            with contextlib.suppress(FileNotFoundError):  # `preload` has just renamed it
                size_bytes += file.stat().st_size
    return size_bytes


def _remove(files: Iterable[Path]) -> None:
    for file in files:
        with contextlib.suppress(OSError):  # the next start of the node tries again
            file.unlink()


def _unpack_row(body: bytes, key: RowKey, value_of: Callable[[bytes], bytes]) -> Any:
    try:
        return unpackb(body, ext_hook=reference_hook(value_of))
    except PayloadMissing, OSError, MemoryError:
        raise
    except Exception as error:  # Arbitrary bytes can raise many kinds of error.
        raise WireInvalid(f"{key[1]}: invalid msgpack: {error or type(error).__name__}") from error
