"""Room on the disk of a journal: some is kept, so that what runs can still be recorded once there is no more.

A disk is *full* for whoever may write nothing more to it. SQLite says so only where the whole disk is. A quota that is
used up looks to it like a disk that is broken, so then something is written beside the journal, to hear it from the
system.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from .data_dir import private

RESERVE_BYTES = 4 * 1024 * 1024
PROBE_BYTES = 1024 * 1024
"""More than what a write may have lacked: file systems hand out room in lumps."""
_RANDOM_BYTES = 1024 * 1024 + 1
"""What is written repeats after so many, as random bytes take ten times as long to make as to write. It is more than
file systems compress in one piece, and odd, so that no two blocks are alike for those that deduplicate."""
_NO_ROOM = {errno.ENOSPC, errno.EDQUOT}


class Reserve:
    """A file that is only there to be removed when there is no room."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / "reserve"
        self._probe = folder / "probe"

    def keep(self) -> bool:
        """Have it, if there is room for it. Returns: whether there is."""
        try:
            if not self._is_kept():
                self._write(self._file, RESERVE_BYTES)
        except OSError:
            self.free()
            return False
        return True

    def free(self) -> bool:
        """Make room of it. Returns: whether there was one."""
        try:
            self._file.unlink()
        except OSError:
            return False
        return True

    def is_needed(self, error: Exception) -> bool:
        """Whether that has failed because there is no room."""
        if isinstance(error, OSError):
            return error.errno in _NO_ROOM
        name = getattr(error, "sqlite_errorname", "")
        if name != "SQLITE_IOERR_WRITE":
            return name == "SQLITE_FULL"
        try:
            self._write(self._probe, PROBE_BYTES)
        except OSError as told:
            return told.errno in _NO_ROOM
        finally:
            self._probe.unlink(missing_ok=True)
        return False

    def _is_kept(self) -> bool:
        if not self._file.exists() or self._file.stat().st_size != RESERVE_BYTES:
            return False
        with self._file.open("rb") as stream:
            return any(stream.read(16))

    def _write(self, file: Path, size: int) -> None:
        """Random bytes, as others take no room where the file system compresses."""
        noise = os.urandom(min(size, _RANDOM_BYTES))
        with open(file, "wb", opener=private) as stream:
            for start in range(0, size, len(noise)):
                stream.write(noise[: size - start])
