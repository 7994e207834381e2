"""Where a node keeps its journal: a directory of its own, locked as long as the node lives.

A directory is one node's: it holds its identity. `slot` takes the lowest of 0, 1, 2, ... below a common one that nobody
holds, so that nodes which are started again, in whatever order, find what they left.

A directory says where it lies (`place`: host, inode and device). One that was copied or restored from elsewhere is not
taken up by itself, as its node may be alive: whoever knows better removes the file `place`. A host with another name
that has the same directory is a container that was made anew around its volume: that is taken up, with a warning.

What is in it is jobs, so code that will run, and params: whatever the umask, its files are their user's alone (0600;
those of SQLite take their mode from the database), and a directory in which everybody may write is refused.

Bound: `SLOTS_MAX_COUNT` slots.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from ...cluster.private_files import replace, try_lock
from ...errors import DataDirInvalid, DataDirLocked
from ...logger import LOG

SLOTS_MAX_COUNT = 1_000
LOCK, PLACE, DATABASE = "lock", "place", "journal.sqlite"
AWAY = f"{DATABASE}.away"
"""What the database is called while it is closed without a change (`leftovers.py`)."""


class DataDir:
    """A directory that is this process's until `close`.

    Raises:
        DataDirLocked: another process has it.
        DataDirInvalid: it can't be used.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        try:
            _make(folder)
            self._lock = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise DataDirInvalid(
                f"can't use {folder} for the journal: {error.strerror or error}; name another directory (data_dir), or "
                'do without a journal (`zhero run --no-data`, data_dir = "none")'
            ) from error
        try:
            _lock(self._lock, folder)
            self._refuse_open_to_all()
            self._check_place()
            with contextlib.suppress(OSError):  # the disk may be full; the id is only a hint
                os.ftruncate(self._lock, 0)
                os.pwrite(self._lock, str(os.getpid()).encode(), 0)
        except OSError as error:
            os.close(self._lock)
            raise DataDirInvalid(f"can't use {folder} for the journal: {error.strerror or error}") from error
        except BaseException:
            os.close(self._lock)
            raise

    def _refuse_open_to_all(self) -> None:
        mode = self.folder.stat().st_mode
        if os.name == "posix" and mode & stat.S_IWOTH:
            raise DataDirInvalid(
                f"{self.folder} can be written by everybody (mode {stat.S_IMODE(mode):o}), and whoever puts a journal "
                f"there makes this node run its jobs: chmod 700 {self.folder}"
            )

    def _check_place(self) -> None:
        """It is the one that it was if its inode is, and either the host's name or the disk."""
        it, file = self.folder.stat(), self.folder / PLACE
        host, inode, device = here = [socket.gethostname(), str(it.st_ino), str(it.st_dev)]
        there = file.read_text(encoding="utf-8").split() if file.exists() else []
        if there == here:
            return
        if not there:  # an empty one is what a power cut leaves of a new one
            replace(file, " ".join(here))
            return
        if there[1:2] != [inode] or (there[0] != host and there[2:] != [device]):
            raise DataDirInvalid(
                f"{self.folder} was copied or restored: its node may live elsewhere, and two of one identity would "
                f"harm one another. If that one is gone for good, remove {file} and start again"
            )
        if there[0] != host:
            LOG.warning(
                "! %s was used by host %s and is by %s now: taken for the same one, as it is the same directory. If it "
                "is a copy of a whole disk, stop this node and remove the journal",
                self.folder,
                there[0],
                host,
            )
        with contextlib.suppress(OSError):  # it may be full
            replace(file, " ".join(here))

    def close(self) -> None:
        """Others may have it now."""
        os.close(self._lock)


def private(path: str, flags: int) -> int:
    """Opens files that are their user's alone."""
    return os.open(path, flags | getattr(os, "O_CLOEXEC", 0), 0o600)


def _make(folder: Path) -> None:
    """Make the folder and those above it, so that a power cut leaves none out in which something was written."""
    missing = [folder] if not folder.exists() else []
    missing += [above for above in folder.parents if missing and not above.exists()]
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    for made in missing:
        sync_directory(made.parent)


def sync_directory(folder: Path) -> None:
    """Have the names in it on the disk, as far as the system knows such a thing.

    Raises:
        OSError: the disk fails.
    """
    try:
        descriptor = os.open(folder, os.O_RDONLY | getattr(os, "O_CLOEXEC", 0))
    except OSError:  # Windows opens no directories
        return
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def make_private(file: Path) -> None:
    """See to it that a file, made if there is none, is its user's alone.

    Raises:
        DataDirInvalid: it can't be made, or is another user's.
    """
    try:
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if os.name == "posix" and os.fstat(descriptor).st_mode & 0o077:
                os.fchmod(descriptor, 0o600)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise DataDirInvalid(f"can't make {file} this user's alone: {error.strerror or error}") from error


def slot(root: Path, warn: list[str], former: Sequence[Path] = ()) -> DataDir:
    """The lowest slot below `root` that can be had; what is wrong with others goes to `warn`.

    Args:
        former: where slots were before: those that nobody holds are moved to `root` first.

    Raises:
        DataDirInvalid: there is none.
    """
    for before in former:
        for folder in list(unheld(before)):
            _move(folder, root, warn)
    for number in range(SLOTS_MAX_COUNT):
        folder = root / str(number)
        try:
            found = DataDir(folder)
        except DataDirLocked:
            continue
        except DataDirInvalid as error:
            if os.path.exists(folder) and not os.access(folder, os.R_OK | os.W_OK | os.X_OK):
                continue  # another user's
            if not os.path.exists(folder / PLACE):
                raise
            warn.append(str(error))
            continue
        with contextlib.suppress(OSError), (root.parent / ".gitignore").open("x", encoding="utf-8") as file:
            file.write("*\n")
        return found
    raise DataDirInvalid(f"all of {SLOTS_MAX_COUNT} slots below {root} are taken")


def _move(folder: Path, root: Path, warn: list[str]) -> None:
    """Make it the first slot of `root` that there is not yet; it stays where it is if that can't be."""
    try:
        held = DataDir(folder)
    except (DataDirLocked, DataDirInvalid) as error:
        warn.append(str(error))
        return
    try:
        _make(root)
        for number in range(SLOTS_MAX_COUNT):
            try:
                folder.rename(root / str(number))
            except OSError as error:
                if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                    raise
            else:
                sync_directory(root)
                return
    except OSError as error:
        warn.append(f"the journal in {folder} waits for a node that is started there: can't move it to {root}: {error}")
    finally:
        held.close()


def _slots(root: Path) -> list[Path]:
    try:
        numbers = sorted(int(name) for name in os.listdir(root) if name.isdecimal())
    except OSError:
        return []
    return [root / str(number) for number in numbers[:SLOTS_MAX_COUNT]]


def last_holders(roots: Iterable[Path]) -> dict[Path, int]:
    """Map each slot that has a journal to the id of the process that locked it last. This takes no lock."""
    holders: dict[Path, int] = {}
    for folder in [folder for root in roots for folder in _slots(root)]:
        with contextlib.suppress(OSError, ValueError):  # another user's slot
            if (folder / DATABASE).exists() or (folder / AWAY).exists():
                holders[folder] = int((folder / LOCK).read_bytes() or 0)
    return holders


def unheld(root: Path) -> Iterator[Path]:
    """Slots that have a journal and that nobody holds: their jobs wait for a node."""
    for folder in _slots(root):
        try:
            lock = os.open(folder / LOCK, os.O_RDWR | os.O_CLOEXEC)
        except OSError:
            continue
        try:
            _lock(lock, folder)
            if (folder / DATABASE).exists() or (folder / AWAY).exists():
                yield folder
        except DataDirLocked:
            pass
        finally:
            os.close(lock)


def _lock(descriptor: int, folder: Path) -> None:
    if try_lock(descriptor):
        return
    holder = os.pread(descriptor, 20, 0).decode("ascii", "replace") or "?"
    raise DataDirLocked(
        f"{folder} is in use by process {holder}: each node needs a data directory of its own. Stop that one, or "
        'give this one another; data_dir="auto" takes the first that is free'
    )
