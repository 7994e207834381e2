"""Small files: the private ones that zhero creates, replaces and locks, and the text files that users write."""

from __future__ import annotations

import codecs
import contextlib
import errno
import os
from pathlib import Path

try:
    import fcntl
except ImportError:  # not available on Windows
    fcntl = None  # type: ignore[assignment]

BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
"""Each byte order mark with the name of its Python codec."""


def private_opener(path: str | Path, flags: int) -> int:
    """Open a file, creating it with mode 0600 if needed. This function can be the `opener` of `open`."""
    return os.open(path, flags, 0o600)


def make_private_directory(folder: Path, *, parents: bool = False) -> list[Path]:
    """Create a directory with mode 0700 unless it exists, and return the directories that were created.

    Args:
        parents: Whether to create missing parents, also with mode 0700. `Path.mkdir` leaves their mode to the umask.

    Raises:
        OSError: A directory cannot be created.
    """
    is_parent_missing = parents and not os.path.lexists(folder.parent)
    created = make_private_directory(folder.parent, parents=True) if is_parent_missing else []
    try:
        folder.mkdir(mode=0o700)
    except FileExistsError:
        return created
    if folder.stat().st_mode & 0o700 != 0o700:  # A umask such as 177 would lock out the owner too.
        folder.chmod(0o700)
    return [*created, folder]


def write_new(file: Path, text: str) -> None:
    """Create a file with mode 0600 and write the text to it.

    Raises:
        OSError: The file exists or cannot be written.
    """
    with open(file, "x", encoding="utf-8", opener=private_opener) as stream:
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


def privacy_command(folder: Path) -> str:
    """Return the shell command that makes a directory private."""
    import shlex  # Imported late: a node starts faster without it.

    return f"chmod 700 {shlex.quote(str(folder))}"


def sync_file(descriptor: int) -> None:
    """Sync an open file or directory so that it survives a power failure, or raise `OSError`."""
    os.fsync(descriptor)
    # On macOS, `fsync` leaves the data in the drive's cache.
    if fcntl is not None and (flush := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, flush)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY):  # The file system has no such flush.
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


def unlock_and_close(descriptor: int) -> None:
    """Close a file and release its lock, even if a forked child process has inherited the descriptor."""
    if fcntl is not None:
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def decode_text(data: bytes) -> str:
    """Decode a file that a user has written, and normalize its line endings.

    Windows editors and shells add a byte order mark, and some write UTF-16. A file without such a mark is UTF-8.

    Raises:
        ValueError: The file has another encoding, such as Windows-1252. The message does not quote the file's contents,
            which may be secret.
    """
    encoding = next((name for mark, name in BYTE_ORDER_MARKS if data.startswith(mark)), "utf-8")
    try:
        return data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file as UTF-8") from None


def can_create_files_in(folder: Path) -> bool:
    """Return whether this process may write to a folder, or create the folder if it does not exist."""
    existing = next(path for path in (folder, *folder.parents) if os.path.exists(path))
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)
