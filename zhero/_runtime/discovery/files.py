"""Small files: the private ones that zhero creates and replaces, and the text files that users write."""

import codecs
import os
from functools import lru_cache
from pathlib import Path

from zhero._system.diagnostics.logger import LOG
from zhero._system.os.files import private_opener, replace

BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
"""Each byte order mark with the name of its Python codec."""


def make_private_directory(folder: Path, *, parents: bool = False) -> list[Path]:
    """Create a directory with mode 0700 unless it exists, and return the directories that were created.

    Args:
        parents: Whether to create missing parents, also with mode 0700. `Path.mkdir` leaves their mode to the umask.

    Raises:
        OSError: A directory cannot be created.
    """
    # On Windows, even the root can be missing. It is its own parent.
    is_parent_missing = parents and folder.parent != folder and not os.path.lexists(folder.parent)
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
        replace(temporary, file)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def privacy_command(folder: Path) -> str:
    """Return the shell command that makes a directory private."""
    import shlex  # Imported late: a node starts faster without it.

    return f"chmod 700 {shlex.quote(str(folder))}"


def warn_about_other_spelling(folder: Path) -> None:
    """Warn if a cluster's directory is also that of a cluster whose name differs only in case."""
    if not os.path.lexists(folder.with_name(folder.name.swapcase())):
        return
    try:
        names = os.listdir(folder.parent)
    except OSError:
        return
    others = [name for name in names if name.lower() == folder.name.lower()]
    if others and folder.name not in others and os.path.lexists(folder):
        _warn_once(folder.name, others[0])


@lru_cache(maxsize=16)
def _warn_once(cluster: str, other: str) -> None:
    LOG.warning(
        "! the clusters %r and %r share a directory, because this file system ignores case: if both are in use, they "
        "can take each other's jobs, so give one a different name. Otherwise set `cluster` to %r",
        cluster,
        other,
        other,
    )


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
    existing = next((path for path in (folder, *folder.parents) if os.path.exists(path)), folder)
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)
