"""The formats of the files in `payloads/`. The name of a file is its id.

A payload file contains one payload and a CRC-32 checksum. A *spool* contains log rows, one after another, and the
database has the position and the checksum of each.
"""

import errno
import os
import struct
import threading
from pathlib import Path
from zlib import crc32

from zhero._model.codec.large_values import slot_of
from zhero._system.os.files import open_untrusted, private_opener, replace, write_at, write_parts

from .data_dir import PAYLOADS_DIR

SPOOL_ID_BYTES = 8
"""The size of a spool's id, which tells it from the longer id of a payload."""
_CHECKSUM_BYTES = 4
_SPOOLED_MARKER = b"\xc1"  # No msgpack value starts with this byte.
_SPOOLED_ROW = struct.Struct(">c8sQII")  # marker, spool id, offset, size, checksum


class PayloadMissing(Exception):
    """An error for a payload file that does not exist or has a wrong checksum."""

    def __init__(self, message: str, payload_id: bytes) -> None:
        super().__init__(message)
        self.payload_id = payload_id


def is_spool_id(file_id: bytes) -> bool:
    return len(file_id) == SPOOL_ID_BYTES


def file_name(file_id: bytes) -> str:
    return f"{file_id.hex()}.log" if is_spool_id(file_id) else file_id.hex()


def original_path(folder: Path, shared_id: bytes) -> str:
    """Return where a shared payload was created. `folder` is `payloads/` of any journal in that data directory."""
    # A peer chooses the id, so only a number and hexadecimal digits may come from it.
    return f"{folder.parent.parent}/{slot_of(shared_id)}/{PAYLOADS_DIR}/{shared_id.hex()}"


# --- payloads ---------------------------------------------------------------------------------------------------------


def read_payload(folder: Path, payload_id: bytes) -> bytes:
    """Return the payload in a file of `folder`.

    Raises:
        PayloadMissing: The file is missing or damaged.
        OSError: The file cannot be read.
    """
    name = payload_id.hex()
    try:
        with (folder / name).open("rb", buffering=0) as stream:
            value = stream.read(max(0, os.fstat(stream.fileno()).st_size - _CHECKSUM_BYTES))
            checksum = stream.read(_CHECKSUM_BYTES)
    except FileNotFoundError:
        raise PayloadMissing(f"{PAYLOADS_DIR}/{name} is missing", payload_id) from None
    if checksum != _checksum(payload_id, value):
        raise PayloadMissing(f"checksum mismatch in {PAYLOADS_DIR}/{name}", payload_id)
    return value


def read_foreign_payload(path: str, payload_id: bytes, size_bytes: int) -> bytes | None:
    """Return the payload in a file that a peer has named, or None unless it is intact and has this size."""
    try:
        descriptor = open_untrusted(path)
        try:
            value, checksum = os.read(descriptor, size_bytes), os.read(descriptor, _CHECKSUM_BYTES + 1)
        finally:
            os.close(descriptor)
    except OSError:
        return None
    return value if len(value) == size_bytes and checksum == _checksum(payload_id, value) else None


def write_new_payload(path: str, payload_id: bytes, value: bytes) -> None:
    """Create a file with as few system calls as possible, and do not sync it. An error can leave a part of the file."""
    descriptor = private_opener(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        if write_parts(descriptor, [value, _checksum(payload_id, value)]) < len(value) + _CHECKSUM_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    finally:
        os.close(descriptor)


def replace_payload(folder: Path, payload_id: bytes, value: bytes, *, syncs: bool) -> None:
    """Write a file in `folder` atomically. The caller syncs the directory."""
    file = folder / payload_id.hex()
    unfinished = file.with_suffix(f".{threading.get_ident()}")
    try:
        with open(unfinished, "wb", opener=private_opener) as stream:
            stream.write(value)
            stream.write(_checksum(payload_id, value))
            stream.flush()
            if syncs:
                os.fsync(stream.fileno())
        replace(unfinished, file)
    finally:
        unfinished.unlink(missing_ok=True)


def _checksum(payload_id: bytes, value: bytes) -> bytes:
    return crc32(value, crc32(payload_id)).to_bytes(_CHECKSUM_BYTES)


# --- spools -----------------------------------------------------------------------------------------------------------


def spooled_row(spool_id: bytes, offset: int, row: bytes) -> bytes:
    """Return what the database stores in place of a row that is in a spool."""
    return _SPOOLED_ROW.pack(_SPOOLED_MARKER, spool_id, offset, len(row), crc32(row))


def is_spooled(stored: bytes) -> bool:
    """Return whether the body of a row in the database refers to a spool."""
    return len(stored) == _SPOOLED_ROW.size and stored.startswith(_SPOOLED_MARKER)


def read_spooled(folder: Path, stored: bytes) -> tuple[bytes, int, bytes] | None:
    """Return the spool's id, the offset and the row, or None if the row is missing or has a wrong checksum."""
    _, spool_id, offset, size_bytes, checksum = _SPOOLED_ROW.unpack(stored)
    try:
        with (folder / file_name(spool_id)).open("rb") as stream:
            stream.seek(offset)
            row = stream.read(size_bytes)
    except FileNotFoundError:
        return None
    return (spool_id, offset, row) if len(row) == size_bytes and crc32(row) == checksum else None


def append_rows(path: str, offset: int, rows: list[bytes]) -> None:
    """Write rows to a spool, beginning at `offset`, and do not sync it."""
    descriptor = private_opener(path, os.O_WRONLY | os.O_CREAT)
    try:
        for row in rows:
            written = 0
            while written < len(row):
                written += write_at(descriptor, memoryview(row)[written:], offset + written)
            offset += written
    finally:
        os.close(descriptor)
