"""The format of a payload file: its name is the payload's id, and it contains the payload and a CRC-32 checksum."""

import errno
import os
import threading
from pathlib import Path
from zlib import crc32

from zhero._system.os.files import open_untrusted, private_opener, replace, write_parts

from .data_dir import PAYLOADS_DIR

_CHECKSUM_BYTES = 4


class PayloadMissing(Exception):
    """An error for a payload file that does not exist or has a wrong checksum."""

    def __init__(self, message: str, payload_id: bytes) -> None:
        super().__init__(message)
        self.payload_id = payload_id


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
