"""Check a SQLite write-ahead log (WAL) for damage that SQLite would ignore.

SQLite stops reading the log at the first frame with a bad checksum, and reports no error. That is correct if a crash
interrupted the last transaction. But if more transactions follow the bad frame, committed data would be lost silently.
This module detects that case.

The format is described at sqlite.org/fileformat2.html#walformat.
"""

import struct
from pathlib import Path

from zhero._system.os.identity import boot_id

UNKNOWN_BOOT = b"unknown"
"""The value of the key "unsynced" on a system without a boot id.

That key names the boot during which the journal was written without syncs. It is empty if every write is synced.
"""


def has_rebooted_unsynced(meta: dict[str, bytes]) -> bool:
    """Return whether a power failure may have lost any part of the last writes. That does not count as damage."""
    return meta.get("unsynced", b"") not in (b"", boot_id())


def find_wal_damage(file: Path, *, may_be_torn: bool = False) -> list[str]:
    """Return descriptions of the damage in a write-ahead log file. An incomplete last transaction is not damage.

    Args:
        may_be_torn: True if a power failure may have left several transactions incomplete. Frames with a bad checksum
            are then not reported as damage.
    """
    try:
        data = file.read_bytes()
    except FileNotFoundError:
        return []
    if len(data) < 32:
        return []
    magic, _, page_size = struct.unpack(">III", data[:12])
    if magic not in (0x377F0682, 0x377F0683) or not 512 <= page_size <= 65536:
        return [f"{file.name}: not a WAL file"] if any(data) else []
    order = ">" if magic & 1 else "<"
    salts, frame_size = data[16:24], page_size + 24
    sums = struct.unpack(">II", data[24:32])
    if _wal_sum(data[:24], (0, 0), order) != sums:
        return [f"{file.name}: the header is damaged"]
    # The operating system writes pages in any order, so later frames of a torn transaction may exist, even its commit:
    #     commit | frame, frame, commit | bad, frame, commit      not damage: power failed during the last sync
    #     commit | bad, frame, commit | frame                     damage: the next transaction began after the sync
    first_bad_frame, is_committed = None, False  # the first bad frame, and whether its transaction has committed
    for offset in range(32, len(data) - frame_size + 1, frame_size):
        frame = data[offset : offset + frame_size]
        is_current = frame[8:16] == salts  # otherwise it is from an earlier use of the file, or damaged
        if first_bad_frame is None:
            sums = _wal_sum(frame[24:], _wal_sum(frame[:8], sums, order), order)
            if not is_current or sums != struct.unpack(">II", frame[16:24]):
                first_bad_frame = (offset - 32) // frame_size
                # If commits are not synced, a power failure can tear many transactions, and a bad frame proves nothing.
                if may_be_torn:
                    return []
        elif is_current and is_committed:
            return [f"{file.name}: frame {first_bad_frame} is damaged, and later transactions follow it"]
        if first_bad_frame is not None and is_current and any(frame[4:8]):  # only commit frames store the database size
            is_committed = True
    return []


def _wal_sum(data: bytes, sums: tuple[int, ...], order: str) -> tuple[int, ...]:
    sum1, sum2 = sums
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for index in range(0, len(words), 2):
        sum1 = (sum1 + words[index] + sum2) & 0xFFFFFFFF
        sum2 = (sum2 + words[index + 1] + sum1) & 0xFFFFFFFF
    return sum1, sum2
