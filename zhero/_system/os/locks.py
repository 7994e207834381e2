"""Locks between processes. A lock belongs to a descriptor, and ends when that is closed or its process is killed.

Never lock the descriptor that has created a file; see `open_lock_file`.
"""

import contextlib
import errno
import os
import sys
from pathlib import Path

from .files import private_opener

if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes import wintypes

    _FAIL_IMMEDIATELY, _EXCLUSIVE = 1, 2
    _ERROR_LOCK_VIOLATION = 33
    _LOCKED_OFFSET = 2**30
    """The position of the locked byte. No other process can read it, so it lies far beyond the end of the file."""

    class _Overlapped(ctypes.Structure):
        _fields_ = (
            ("internal", ctypes.c_size_t * 2),
            ("offset", wintypes.DWORD),
            ("offset_high", wintypes.DWORD),
            ("event", wintypes.HANDLE),
        )

    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)

    def _call_on_byte(function: str, descriptor: int, *flags: int) -> bool:
        handle, position = wintypes.HANDLE(msvcrt.get_osfhandle(descriptor)), _Overlapped(offset=_LOCKED_OFFSET)
        return bool(getattr(_kernel, function)(handle, *flags, 0, 1, 0, ctypes.byref(position)))

else:
    import fcntl


def open_lock_file(file: Path) -> int:
    """Open a file for locking, reading and writing. Create it with mode 0600 if it is missing."""
    with contextlib.suppress(FileNotFoundError):
        return private_opener(file, os.O_RDWR)
    # On a bind mount of Docker Desktop, a lock on the descriptor that has created the file excludes nobody.
    os.close(private_opener(file, os.O_RDWR | os.O_CREAT))
    return private_opener(file, os.O_RDWR)


def open_directory_lock(folder: Path) -> int:
    """Return a descriptor whose lock stands for an existing directory."""
    if sys.platform == "win32":  # Windows cannot lock a directory.
        return open_lock_file(folder / ".lock")
    return os.open(folder, os.O_RDONLY)


def try_lock(descriptor: int, *, is_shared: bool = False) -> bool:
    """Lock a descriptor, and return False if another one holds the lock. Several can hold a shared lock.

    Raises:
        OSError: Locking failed for another reason.
    """
    if sys.platform == "win32":
        if _call_on_byte("LockFileEx", descriptor, _FAIL_IMMEDIATELY | (0 if is_shared else _EXCLUSIVE)):
            return True
        if (code := ctypes.get_last_error()) != _ERROR_LOCK_VIOLATION:
            raise ctypes.WinError(code)
    else:
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
            return True
        except OSError as error:
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise
    return False


def unlock_and_close(descriptor: int) -> None:
    """Close a descriptor and release its lock, even if a forked child process has inherited it."""
    with contextlib.suppress(OSError):
        if sys.platform == "win32":
            _call_on_byte("UnlockFileEx", descriptor)
        else:
            fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)
