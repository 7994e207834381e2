"""Opening, writing, syncing, replacing and removing files, and who may access them."""

import contextlib
import errno
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from .libraries import load_keeping_gil

CAN_RENAME_OPEN_FILE = sys.platform != "win32"
IN_USE_WAIT_S = 1.0
"""How long an operation waits on Windows while another process, such as a virus scanner, has the file open."""
_IN_USE_POLL_S = 0.005


if sys.platform == "win32":
    _BINARY = os.O_BINARY  # Otherwise the C library translates line endings.
    _UNTRUSTED = 0
    _SYNCABLE = os.O_RDWR
    _position_lock = threading.RLock()

    def _when_unused[T](operation: Callable[[], T]) -> T:
        deadline = time.monotonic() + IN_USE_WAIT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(PermissionError):
                return operation()
            time.sleep(_IN_USE_POLL_S)
        return operation()

else:
    import fcntl

    _BINARY = 0
    _UNTRUSTED = os.O_NOFOLLOW | os.O_NONBLOCK
    _SYNCABLE = os.O_RDONLY | os.O_NONBLOCK

    def _when_unused[T](operation: Callable[[], T]) -> T:
        return operation()


class Descriptor:
    """A file descriptor that stays open for as long as any thread refers to it."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        with contextlib.suppress(OSError):  # A forked child may have closed it.
            close(self.number)


def private_opener(path: str | Path, flags: int) -> int:
    """Open a file in binary mode, creating it with mode 0600 if needed. This function can be the `opener` of `open`."""
    return os.open(path, flags | _BINARY, 0o600)


def open_untrusted(path: str | Path) -> int:
    """Open a file for reading, without following a symbolic link or waiting for a pipe that is in its place."""
    return _when_unused(lambda: private_opener(path, os.O_RDONLY | _UNTRUSTED))


def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    """Write at an offset, and return the number of bytes written. Several threads may share the descriptor."""
    if sys.platform == "win32":
        with _position_lock:
            os.lseek(descriptor, offset, os.SEEK_SET)
            return os.write(descriptor, data)
    return os.pwrite(descriptor, data, offset)


def write_parts(descriptor: int, parts: Sequence[bytes]) -> int:
    """Write the parts with one system call, and return the number of bytes written."""
    if sys.platform == "win32":
        return os.write(descriptor, b"".join(parts))
    return os.writev(descriptor, parts)


def replace(source: str | Path, target: str | Path) -> None:
    """Rename a file atomically, even if the target exists and another process is reading it."""
    _when_unused(lambda: os.replace(source, target))


def remove(file: Path) -> None:
    """Remove a file if it exists, even if another process is reading it."""
    _when_unused(lambda: file.unlink(missing_ok=True))


def sync_file(descriptor: int) -> None:
    """Sync an open file or directory so that it survives a power failure, or raise `OSError`."""
    os.fsync(descriptor)
    # On macOS, `fsync` leaves the data in the drive's cache.
    if sys.platform != "win32" and (flush := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, flush)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY):  # The file system has no such flush.
                raise


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but leave out the file's times. If the file has not grown, that saves a second write."""
    if sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def sync_together(paths: Sequence[str | Path]) -> None:
    """Send the contents of closed files to the drive. Call `sync_directory` next, which also flushes its cache."""
    descriptors: list[int] = []
    try:
        for path in paths:
            descriptors.append(os.open(path, _SYNCABLE))
            # Starting all writes first lets the file system commit them together.
            if sys.platform == "linux" and len(paths) > 1:
                with contextlib.suppress(OSError):
                    os.posix_fadvise(descriptors[-1], 0, 0, os.POSIX_FADV_DONTNEED)
        for descriptor in descriptors:
            os.fsync(descriptor)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def sync_directory(folder: Path) -> None:
    """Sync a directory's entries to disk, if the system supports that.

    Raises:
        OSError: The disk reported an error.
    """
    try:
        descriptor = os.open(folder, os.O_RDONLY)
    except OSError as error:  # Windows cannot open directories
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise
        return
    try:
        sync_open_directory(descriptor)
    finally:
        os.close(descriptor)


def sync_open_directory(descriptor: int) -> None:
    """Like `sync_directory`, for a directory that is open."""
    try:
        sync_file(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise


def choose_path_check() -> Callable[[bytes], bool]:
    """Return a function that checks whether an open file still has its path, if possible without releasing the GIL."""
    # The kernel answers from memory, because it keeps the directory entries of an open file.
    if (library := load_keeping_gil(None)) is not None:
        access = library.access
        return lambda path: not access(path, os.F_OK)
    return lambda path: os.access(path, os.F_OK)


# --- permissions ------------------------------------------------------------------------------------------------------
# Who owns a file, and who else can access it.
#
# On Windows, that depends on access control lists, which zhero does not read. No file is then known to be foreign or
# open to others. A user's profile, which contains the temporary directory, is private by default.

OTHERS_ACCESS, OTHERS_WRITE, ALL_USERS_READ, ALL_USERS_WRITE = 0o077, 0o022, 0o004, 0o002
"""The kinds of access for `is_open_to`. "Others" include the members of the file's group."""


def user_id() -> int | None:
    """Return the id of the user whose permissions this process has, or None if files have no known owner."""
    if sys.platform == "win32":
        return None
    return os.geteuid()


def has_other_owner(status: os.stat_result) -> bool:
    """Return whether a file is known to belong to another user."""
    return user_id() not in (None, status.st_uid)


def is_open_to(status: os.stat_result, access: int) -> bool:
    """Return whether a file is known to allow this kind of access."""
    return sys.platform != "win32" and bool(status.st_mode & access)


def is_on_read_only_mount(descriptor: int) -> bool:
    """Return whether an open file is known to be on a read-only mount, where its mode cannot be changed."""
    return sys.platform != "win32" and bool(os.fstatvfs(descriptor).f_flag & os.ST_RDONLY)


def close_to_others(descriptor: int) -> None:
    """Give an open file the mode 0600 if others can access it."""
    if sys.platform != "win32" and is_open_to(os.fstat(descriptor), OTHERS_ACCESS):
        os.fchmod(descriptor, 0o600)
