"""The files in which a journal stores large payloads. A database row contains only references to them.

Each payload is written once, however many log entries, snapshots and replicas contain it. Its file is named after the
payload's id, and ends with a CRC-32 checksum. The file is synced before a row refers to it, and is removed only after
the deletion of its last row has been synced. A crash can therefore leave an unused file, but no dangling reference.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from zlib import crc32

from msgpack import unpackb

from ...cluster.files import make_private_directory, private_opener
from ...codec.encodings import Encoding, WireInvalid
from ...codec.large_values import has_value_above, reference_hook, with_references
from ...codec.records import pack_row
from ...core.limits import LARGE_BYTES
from ..payload_registry import PayloadRegistry
from .data_dir import PAYLOADS_DIR, sync_directory
from .spool import GARBAGE_MAX_BYTES, Spool

PRELOADED_S = 120.0
"""How long the file of a preloaded payload is kept if no row refers to it."""
_CHECKSUM_BYTES = 4

RowKey = tuple[int, str, int]
"""Identifies rows that are deleted together: the segment, the table, and the number that the deletion compares."""


class PayloadMissing(Exception):
    """An error for a payload file that does not exist or has a wrong checksum."""


class PayloadFiles:
    """The payload files of the journal in `folder`, and the rows that refer to them.

    Only `preload` may be called while another thread uses the object.

    Attributes:
        spool: The files for large log entries. They are in the same directory, and are written and removed together
            with the payload files.
    """

    def __init__(self, folder: Path, registry: PayloadRegistry | None = None) -> None:
        self._folder = folder / PAYLOADS_DIR
        self.spool = Spool(self._folder)
        self._registry = PayloadRegistry() if registry is None else registry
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
        if not has_value_above(row, LARGE_BYTES):
            return pack_row(row)

        def id_of(payload: bytes) -> bytes:
            payload_id = self._registry.id_of(payload)
            self._unwritten[payload_id] = payload
            self._add_reference(key, payload_id)
            return payload_id

        return pack_row(with_references(row, LARGE_BYTES, id_of))

    def unpack(self, encoding: Encoding, body: bytes, key: RowKey, *, reads_files: bool = True) -> Any:
        """Decode the body of a row. Unless `reads_files` is true, its payloads are empty.

        Raises:
            PayloadMissing: A payload file is missing or damaged.
            WireInvalid: The body has an unknown format.
            OSError: A payload file cannot be read.
        """

        def value_of(payload_id: bytes) -> bytes:
            self._add_reference(key, payload_id)
            return self._read(payload_id) if reads_files else b""

        try:
            row = unpackb(body, ext_hook=reference_hook(value_of))
        except (PayloadMissing, OSError, MemoryError):
            raise
        except Exception as error:  # Arbitrary bytes can raise many kinds of error.
            raise WireInvalid(f"{key[1]}: invalid msgpack: {error or type(error).__name__}") from error
        return encoding.unpack(row)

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
                        self._released.add(payload_id)

    # --- files --------------------------------------------------------------------------------------------------------

    def _read(self, payload_id: bytes) -> bytes:
        if (value := self._registry.get(payload_id, 0.0)) is not None:
            return value
        file = self._folder / payload_id.hex()
        try:
            with file.open("rb") as stream:
                value = stream.read(max(0, os.fstat(stream.fileno()).st_size - _CHECKSUM_BYTES))
                checksum = stream.read()
        except FileNotFoundError:
            raise PayloadMissing(f"{PAYLOADS_DIR}/{file.name} is missing") from None
        if checksum != _checksum(payload_id, value):
            raise PayloadMissing(f"checksum mismatch in {PAYLOADS_DIR}/{file.name}")
        return self._registry.add(payload_id, value)

    @property
    def has_work(self) -> bool:
        """Whether there may be files to sync or to remove."""
        return bool(self._unwritten or self._preloaded or self._released) or self.spool.needs_sync

    @property
    def unwritten_bytes(self) -> int:
        """The size of the files that the packed rows add."""
        return self.spool.unwritten_bytes + sum(map(len, self._unwritten.values()))

    def write_pending(self) -> None:
        """Write the files that the packed rows need. After an `OSError`, the call can be repeated."""
        self.spool.write_pending()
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
            unfinished = file.with_suffix(f".{threading.get_ident()}")
            try:
                with open(unfinished, "wb", opener=private_opener) as stream:
                    stream.write(value)
                    stream.write(_checksum(payload_id, value))
                    stream.flush()
                    os.fsync(stream.fileno())
                unfinished.replace(file)
            finally:
                unfinished.unlink(missing_ok=True)
        sync_directory(self._folder)  # also if the file exists, because another thread may just have renamed it

    def has_garbage(self) -> bool:
        for payload_id, until_s in self._preloaded.copy().items() if self._preloaded else ():
            if time.monotonic() >= until_s:
                del self._preloaded[payload_id]
                if payload_id not in self._counts:
                    self._released.add(payload_id)
        return bool(self._released) or self.spool.garbage_bytes >= GARBAGE_MAX_BYTES

    def remove_garbage(self) -> None:
        """Remove the files that are no longer needed. The deletion of their rows must have been synced."""
        self.spool.remove_garbage()
        released, self._released = self._released, set()
        _remove(self._folder / payload_id.hex() for payload_id in released)

    def remove_unreferenced(self) -> None:
        """Remove the files that a crash has left behind. All rows must have been read and synced."""
        if self._folder.is_dir():
            names = {payload_id.hex() for payload_id in self._counts} | {path.name for path in self.spool.paths}
            _remove([file for file in self._folder.iterdir() if file.name not in names])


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


def _checksum(payload_id: bytes, value: bytes) -> bytes:
    return crc32(value, crc32(payload_id)).to_bytes(_CHECKSUM_BYTES)
