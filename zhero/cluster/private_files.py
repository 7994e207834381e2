"""Create, atomically replace and lock small files that only the current user can access."""

from __future__ import annotations

import errno
import os
from pathlib import Path

try:
    import fcntl
except ImportError:  # not available on Windows
    fcntl = None  # type: ignore[assignment]


def write_new(file: Path, text: str) -> None:
    """Create a file with mode 0600 and write the text to it.

    Raises:
        OSError: The file exists or cannot be written.
    """
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "w", encoding="utf-8") as stream:
        stream.write(text)


def write_atomically(file: Path, text: str) -> None:
    """Create or replace a private file, so that readers see either the old or the new contents.

    Raises:
        OSError: The file cannot be written, for example because the disk is full. It is then unchanged.
    """
    temporary = file.with_name(f"{file.name}.new")
    # A crashed process may have left a file with any mode or type here, so always create a new one.
    temporary.unlink(missing_ok=True)
    try:
        write_new(temporary, text)
        os.replace(temporary, file)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def try_lock(descriptor: int, *, is_shared: bool = False) -> bool:
    """Lock an open file until it is closed. Return False if another process holds the lock.

    Several processes can hold a shared lock. On systems without `flock`, always return True.

    Raises:
        OSError: Locking failed for another reason.
    """
    if fcntl is None:
        return True
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            raise
        return False
    return True
