"""Moving the large parts of a journal's rows into files, and back. A database row then contains only references.

Each payload is written once, however many log entries, snapshots and replicas contain it. A log row that is still large
without its payloads goes to the end of its segment's spool. SQLite would write it page by page, first to its
write-ahead log and then to the database, although most jobs finish before anyone reads the row.

This module knows which rows refer to which files. `file_store.py` writes, syncs and removes the files.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgpack import unpackb

from zhero._model.codec.encodings import Encoding, WireInvalid
from zhero._model.codec.large_values import SHARED_BYTES, has_value_above, is_shared_id, reference_hook, with_references
from zhero._model.codec.records import pack_row
from zhero._model.schema.limits import LARGE_BYTES

from ...payload_registry import PayloadRegistry
from .file_store import FileStore
from .payload_format import SPOOL_ID_BYTES, PayloadMissing, is_spooled, read_payload, read_spooled, spooled_row
from .shared_files import SharedFiles

SPOOLED_BYTES = 16 * 1024
"""The size from which a log row goes to a spool."""

RowKey = tuple[int, str, int]
"""Identifies rows that are deleted together: the segment, the table, and the number that the deletion compares."""


class PayloadFiles:
    """The references from the rows of the journal in `folder` to the files of its `store`."""

    def __init__(self, folder: Path, registry: PayloadRegistry | None = None) -> None:
        self._registry = PayloadRegistry() if registry is None else registry
        self.store = FileStore(folder)
        self.shared = SharedFiles(self.store, self._registry)
        self._references: dict[RowKey, set[bytes]] = {}
        self._spool_ids: dict[int, bytes] = {}  # segment -> the spool to append to; never one of an earlier process

    # --- writing ------------------------------------------------------------------------------------------------------

    def pack(self, encoding: Encoding, value: Any, key: RowKey) -> bytes:
        """Encode the body of a row. Call the store's `write_pending` before the row is committed."""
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
            elif not self.store.allows_late_sync or (payload_id := self._registry.shared_id_of(payload)) is None:
                return None
            self.store.add(payload_id, payload)
            self._add_reference(key, payload_id)
            if key[1] != "log":
                self.store.require_sync([payload_id])
            return payload_id

        return pack_row(with_references(row, SHARED_BYTES, id_of))

    def spool(self, segment: int, body: bytes) -> bytes:
        """Return what the database must store for a packed log row."""
        if len(body) < SPOOLED_BYTES or not self.store.allows_late_sync:
            return body
        spool_id = self._spool_ids.get(segment) or self._spool_ids.setdefault(segment, os.urandom(SPOOL_ID_BYTES))
        offset = self.store.append(spool_id, body)
        self._add_reference((segment, "log", 0), spool_id)
        return spooled_row(spool_id, offset, body)

    def require_sync(self, segment: int) -> None:
        """Make the store's `write_pending` sync everything that the log of a segment needs."""
        self.store.require_sync(self._references.get((segment, "log", 0), ()))

    # --- reading ------------------------------------------------------------------------------------------------------

    def unspool(self, segment: int, stored: bytes) -> bytes | None:
        """Return the body of a log row, or None if it is in a spool, and is missing there or has a wrong checksum."""
        if not is_spooled(stored):
            return stored
        if (found := read_spooled(self.store.folder, stored)) is None:
            return None
        spool_id, offset, body = found
        self.store.found(spool_id, offset + len(body), "log")
        self._add_reference((segment, "log", 0), spool_id)
        return body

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
            self.store.found(payload_id, len(value) if reads_files else None, key[1])
            self._add_reference(key, payload_id)
        return encoding.unpack(row)

    def outline(self, encoding: Encoding, body: bytes, key: RowKey) -> Any:
        """Decode the body of a row with empty payloads, and record no references."""
        return encoding.unpack(_unpack_row(body, key, lambda payload_id: b""))

    def read_for_intake(self, payload_id: bytes) -> bytes:
        """Return a payload to which a record of the intake refers, and pin its file. `unpack` lists the errors."""
        value = self._read(payload_id)
        self.store.found(payload_id, len(value), None)
        return value

    def _read(self, payload_id: bytes) -> bytes:
        if (value := self._registry.get(payload_id, 0.0)) is not None:
            return value
        value = read_payload(self.store.folder, payload_id)
        return self._registry.add(payload_id, value, has_file=is_shared_id(payload_id))

    # --- references ---------------------------------------------------------------------------------------------------

    def has_references(self, key: RowKey) -> bool:
        return key in self._references

    def size_of(self, key: RowKey) -> int:
        """Return the total size of the payloads of rows that have just been read."""
        return sum([len(self._registry.get(payload_id, 0.0) or b"") for payload_id in self._references.get(key, ())])

    def _add_reference(self, key: RowKey, file_id: bytes) -> None:
        ids = self._references.setdefault(key, set())
        if file_id not in ids:
            ids.add(file_id)
            self.store.retain(file_id)

    def regroup(self, segment: int, table: str, name: str) -> None:
        """Give the existing rows of a table another name, by which `release` can tell them from later rows."""
        for key in [key for key in self._references if key[:2] == (segment, table)]:
            for file_id in self._references.pop(key):
                self._add_reference((segment, name, 0), file_id)
                self.store.release(file_id)

    def release(self, segment: int, table: str | None = None, below: int | None = None) -> None:
        """Record that rows of a segment are deleted: all of them, or those of `table` whose number is `below`."""
        if table in (None, "log"):
            self._spool_ids.pop(segment, None)
        for key in [key for key in self._references if key[0] == segment and table in (None, key[1])]:
            if below is None or key[2] < below:
                for file_id in self._references.pop(key):
                    self.store.release(file_id)


def _unpack_row(body: bytes, key: RowKey, value_of: Callable[[bytes], bytes]) -> Any:
    try:
        return unpackb(body, ext_hook=reference_hook(value_of))
    except PayloadMissing, OSError, MemoryError:
        raise
    except Exception as error:  # Arbitrary bytes can raise many kinds of error.
        raise WireInvalid(f"{key[1]}: invalid msgpack: {error or type(error).__name__}") from error
