"""Check a SQLite write-ahead log (WAL) for damage that SQLite would ignore.

SQLite treats the first frame with a bad checksum as the end of the log, since a crash may have cut the log there. But
if another transaction follows, committed data has been damaged, and everything after it would be lost silently.

    commit | frame, frame, commit | bad, frame, commit      not damage: power failed during the last sync
    commit | bad, frame, commit | frame                     damage: the next transaction began after the sync

The operating system writes pages in any order, so later frames of a torn transaction may exist, even its commit. If
commits are not synced, a power failure can tear many transactions, and a bad frame proves nothing.

The format is described at sqlite.org/fileformat2.html#walformat.
"""

from __future__ import annotations

import struct
from pathlib import Path


def wal_damage(file: Path, *, is_torn: bool = False) -> list[str]:
    """Return descriptions of the damage in a WAL file. A missing or torn end is not damage.

    Args:
        may_be_torn: Whether power may have failed while several transactions were not yet synced.
    """
    try:
        data = file.read_bytes()
    except FileNotFoundError:
        return []
    if len(data) < 32:
        return []
    magic, _, page = struct.unpack(">III", data[:12])
    if magic not in (0x377F0682, 0x377F0683) or not 512 <= page <= 65536:
        return [f"{file.name}: not a WAL file"] if any(data) else []
    order = ">" if magic & 1 else "<"
    salts, size = data[16:24], page + 24
    sums = struct.unpack(">II", data[24:32])
    if _wal_sum(data[:24], (0, 0), order) != sums:
        return [f"{file.name}: the header is damaged"]
    broken, is_over = None, False  # the first bad frame, and whether its transaction has committed
    for first in range(32, len(data) - size + 1, size):
        frame = data[first : first + size]
        is_ours = frame[8:16] == salts  # otherwise it is from an earlier use of the file, or damaged
        if broken is None:
            sums = _wal_sum(frame[24:], _wal_sum(frame[:8], sums, order), order)
            if not is_ours or sums != struct.unpack(">II", frame[16:24]):
                broken = (first - 32) // size
                if is_torn:
                    return []
        elif is_ours and is_over:
            return [f"{file.name}: frame {broken} is damaged, and later transactions follow it"]
        if broken is not None and is_ours and any(frame[4:8]):  # only commit frames store the database size
            is_over = True
    return []


def _wal_sum(data: bytes, sums: tuple[int, ...], order: str) -> tuple[int, ...]:
    one, two = sums
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for at in range(0, len(words), 2):
        one = (one + words[at] + two) & 0xFFFFFFFF
        two = (two + words[at + 1] + one) & 0xFFFFFFFF
    return one, two
