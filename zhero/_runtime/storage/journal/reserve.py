"""Reserve disk space, so that the journal can still record running jobs when the disk is full."""

import contextlib
import errno
import os
from enum import Enum, auto
from pathlib import Path

from zhero._system.os.files import private_opener, sync_together

RESERVE_FILE = "reserve"
RESERVE_BYTES = 4 * 1024 * 1024
# The test write must need more space than the journal write that failed. File systems allocate space in whole blocks,
# so the size is generous.
PROBE_BYTES = 1024 * 1024
"""Size of the test write that checks whether the disk is full."""
# The pattern is repeated because generating random bytes is ten times slower than writing them. It is too long for file
# systems to compress. Its length is odd, so each disk block starts at a different point of the pattern, and a file
# system cannot deduplicate the blocks.
_RANDOM_BYTES = 1024 * 1024 + 1
"""Length of the random pattern that is repeated to fill the file that reserves disk space."""
_NO_SPACE_ERRNOS = {errno.ENOSPC, errno.EDQUOT}


class ErrorCause(Enum):
    """The reason why a write failed."""

    NO_SPACE = auto()
    """The disk is full, or a quota is exhausted."""
    UNKNOWN = auto()
    """The disk accepts a test write. Either space was freed after the error, or the fault affects only the journal."""
    OTHER = auto()


class DiskReserve:
    """A placeholder file that is deleted to free space when the disk is full."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / RESERVE_FILE
        self._probe = folder / "probe"

    def allocate(self) -> bool:
        """Create the placeholder file if it is missing. Return False if that fails, for example for lack of space."""
        try:
            if not self._is_allocated():
                self._write(self._file, RESERVE_BYTES)
        except OSError:
            self.release()
            return False
        return True

    def release(self) -> bool:
        """Delete the placeholder file to free disk space. Return whether the file existed."""
        try:
            self._file.unlink()
        except OSError:
            return False
        return True

    def diagnose(self, error: Exception) -> ErrorCause:
        """Find out whether the error was caused by a full disk or an exhausted quota."""
        if isinstance(error, OSError):
            return ErrorCause.NO_SPACE if error.errno in _NO_SPACE_ERRNOS else ErrorCause.OTHER
        name = getattr(error, "sqlite_errorname", "")
        if name != "SQLITE_IOERR_WRITE":
            return ErrorCause.NO_SPACE if name == "SQLITE_FULL" else ErrorCause.OTHER
        # SQLite reports an exhausted quota as a generic I/O error. A test write reveals the real error code.
        try:
            self._write(self._probe, PROBE_BYTES)
        except OSError as probe_error:
            return self.diagnose(probe_error)
        finally:
            with contextlib.suppress(OSError):
                self._probe.unlink()
        return ErrorCause.UNKNOWN

    def is_disk_working(self) -> bool:
        """Return whether the disk takes a test write and syncs it."""
        try:
            try:
                self._write(self._probe, PROBE_BYTES)
                sync_together([self._probe])
            finally:
                self._probe.unlink(missing_ok=True)
        except OSError:
            return False
        return True

    def _is_allocated(self) -> bool:
        if not self._file.exists() or self._file.stat().st_size != RESERVE_BYTES:
            return False
        with self._file.open("rb") as stream:
            return any(stream.read(16))

    def _write(self, file: Path, size: int) -> None:
        """Fill a file with random bytes, which take up space even on a compressing file system."""
        noise = os.urandom(min(size, _RANDOM_BYTES))
        with open(file, "wb", opener=private_opener) as stream:
            for start in range(0, size, len(noise)):
                stream.write(noise[: size - start])
