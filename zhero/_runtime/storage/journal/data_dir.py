"""Create, check and lock the directory that holds a node's journal.

The journal contains the node's id, and two nodes must never have the same id. Only one process may therefore use a data
directory at a time, and a copy of a data directory is refused.

Nodes use directories named 0, 1, 2 and so on under a common root. These directories are called *slots*.
Each node prefers a free slot that has a journal, so restarted nodes find the existing journals in any start order.

Anyone who can write to a journal can make the node run jobs, and anyone who can read it sees their arguments. So the
files have mode 0600, and a directory that all users can write to is refused.
"""

import contextlib
import errno
import os
import socket
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import chain
from pathlib import Path

from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import DataDirInvalid, DataDirLocked
from zhero._system.os.files import (
    ALL_USERS_WRITE,
    CAN_RENAME_OPEN_FILE,
    close_to_others,
    is_open_to,
    private_opener,
    sync_directory,
    user_id,
)
from zhero._system.os.identity import boot_id, lasting_directory_id, namespace
from zhero._system.os.locks import open_lock_file, try_lock

from ...discovery.files import make_private_directory, privacy_command, write_atomically, write_new
from ...discovery.surroundings import is_host_share

SLOTS_MAX_COUNT = 1_000
LOCK_FILE, LOCATION_FILE, DATABASE_FILE = "lock", "place", "journal.sqlite"
WAL_FILE, SHM_FILE = f"{DATABASE_FILE}-wal", f"{DATABASE_FILE}-shm"
PAYLOADS_DIR, INTAKE_DIR = "payloads", "intake"
ANCHOR_FILE, ANCHOR_VERSION = "anchor", 1
"""A file that proves that a directory is the original after its host name and device number have both changed.

It has the version, the contents of the location file, and a value that lasts. An anchor that does not match
the location file is ignored.
"""
RENAMED_DATABASE_FILE = f"{DATABASE_FILE}.away"
"""The name of the database file while release 0.5.0 closes it after an inspection, or if that process was killed."""
_FAULT_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)


class DataDir:
    """The directory for a node's journal. The constructor locks the directory, and `close` unlocks it.

    Raises:
        DataDirLocked: Another process has locked the directory.
        DataDirInvalid: The directory cannot be used.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        try:
            _make_directories(folder)
            self._lock = open_lock_file(folder / LOCK_FILE)
        except OSError as error:
            raise DataDirInvalid(
                f"can't use {folder} for the journal: {error.strerror or error}; choose another directory (data_dir), "
                'or run without a journal (`zhero run --no-data`, data_dir = "none")'
            ) from error
        try:
            _lock(self._lock, folder)
            refuse_world_writable(folder)
            self._check_location()
            with contextlib.suppress(OSError):  # the disk may be full; the id is only a hint
                os.ftruncate(self._lock, 0)
                os.write(self._lock, str(os.getpid()).encode())
        except OSError as error:
            os.close(self._lock)
            raise DataDirInvalid(f"can't use {folder} for the journal: {error.strerror or error}") from error
        except BaseException:
            os.close(self._lock)
            raise

    def _check_location(self) -> None:
        """Raise `DataDirInvalid` if the data directory was copied from another location or restored from a backup."""
        recorded, current = _locations(self.folder)
        if not recorded:  # a power failure can leave a newly created file empty
            write_atomically(self.folder / LOCATION_FILE, " ".join(current))
        elif recorded != current:
            self._follow_change(recorded, current)
        with contextlib.suppress(OSError):  # the disk may be full
            if (anchor := _anchor(self.folder, current)) is not None and not _has_anchor(self.folder, anchor):
                write_atomically(self.folder / ANCHOR_FILE, anchor)

    def _follow_change(self, recorded: list[str], current: list[str]) -> None:
        file, host = self.folder / LOCATION_FILE, current[0]
        if is_copy(self.folder):
            raise DataDirInvalid(
                f"{self.folder} was copied or restored. Its original node may still be running, and two nodes must "
                f"not share an identity. If the original is gone for good, remove {file} and start again"
            )
        # An unchanged directory under a new host name is usually a container that was recreated with its volume.
        if recorded[0] != host and not _is_proven_original(self.folder, recorded):
            LOG.warning(
                "! %s was last used by host %s and is now used by host %s. It appears to be unchanged, so this "
                "node assumes that only the host name changed, and keeps using the journal. If the disk was cloned "
                "from another host, stop this node and remove the journal",
                self.folder,
                recorded[0],
                host,
            )
        with contextlib.suppress(OSError):  # the disk may be full
            write_atomically(file, " ".join(current))

    def lock_stat(self) -> os.stat_result:
        """Return the status of the locked file, which may have been moved or deleted."""
        return os.fstat(self._lock)

    def close(self) -> None:
        os.close(self._lock)


def is_disk_fault(error: BaseException) -> bool:
    """Return whether a journal could not be opened because its disk is full or fails, which can end by itself."""
    cause = error.__cause__
    if isinstance(cause, OSError):
        return cause.errno in _FAULT_ERRNOS
    return str(getattr(cause, "sqlite_errorname", "")).startswith(("SQLITE_FULL", "SQLITE_IOERR"))


def refuse_world_writable(folder: Path) -> None:
    if is_open_to(status := folder.stat(), ALL_USERS_WRITE):
        raise DataDirInvalid(
            f"{folder} is writable by all users (mode {stat.S_IMODE(status.st_mode):o}), so any user could add jobs "
            f"that this node would run. To fix this, run: {privacy_command(folder)}"
        )


def _locations(folder: Path) -> tuple[list[str], list[str]]:
    """Return the host, inode and device that a data directory has recorded, if any, and those that it has now."""
    folder_stat, file = folder.stat(), folder / LOCATION_FILE
    recorded = file.read_text(encoding="utf-8", errors="replace").split() if file.exists() else []
    return recorded, [socket.gethostname(), str(folder_stat.st_ino), str(folder_stat.st_dev)]


def _anchor(folder: Path, location: list[str]) -> str | None:
    """Return what the anchor file of the original directory contains, or None if no lasting value is known."""
    lasting_id = lasting_directory_id(folder)
    # A container gets a new name when it is recreated, and a bind mount a new device number when Docker Desktop starts.
    # The host and its containers never accept each other's anchors, because their locks do not exclude each other.
    if lasting_id is None and is_host_share(folder):
        lasting_id = f"{folder.stat().st_ino} host-share"
    return None if lasting_id is None else " ".join([str(ANCHOR_VERSION), *location, lasting_id])


def _has_anchor(folder: Path, anchor: str | None) -> bool:
    try:
        return anchor is not None and (folder / ANCHOR_FILE).read_text(encoding="utf-8", errors="replace") == anchor
    except OSError:
        return False


def _is_proven_original(folder: Path, recorded: list[str]) -> bool:
    """Return whether the anchor matches, and consists of more than an inode."""
    return lasting_directory_id(folder) is not None and _has_anchor(folder, _anchor(folder, recorded))


def is_copy(folder: Path) -> bool:
    """Return whether a data directory was copied or restored. Removing its location file overrides the check."""
    try:
        recorded, (host, inode, device) = _locations(folder)
        # A recreated container has another host name, and device numbers can change at a reboot.
        has_changed = recorded[1:2] != [inode] or (recorded[0] != host and recorded[2:] != [device])
        return bool(recorded) and has_changed and not _has_anchor(folder, _anchor(folder, recorded))
    except OSError:
        return False


def is_copied_root(root: Path) -> bool:
    """Return whether `root` is a copy in which no node has started yet."""
    slots = _slots(root)
    return bool(slots) and all(map(is_copy, slots))


def has_original_slot(root: Path) -> bool:
    """Return whether a slot under `root` was certainly created on this host and disk, or has had its check removed."""
    # This is stricter than `is_copy`: a snapshot of a file system keeps the inodes, and a container that mounts the
    # project under another path is another deployment.
    for folder in _slots(root):
        with contextlib.suppress(OSError):  # another user's slot
            recorded, current = _locations(folder)
            if recorded == current[: len(recorded)] and (recorded or has_journal(folder)):
                return True
            if _is_proven_original(folder, recorded):
                return True
    return False


def shared_directory_id(root: Path, zone: str) -> int:
    """Return a number that two processes have in common only if they use the same `root`, or 0 if it is unknown.

    A path or a host name proves nothing, and the contents of a directory can be copied. The inode in the running
    kernel identifies the directory itself. The processes must also fail together, so they must share their container
    and their zone, and they must be able to read each other's journals.
    """
    try:
        root_stat = root.stat()
    except OSError:
        return 0
    machine, container, user = boot_id(), namespace("pid"), user_id()
    if machine is None or container is None or user is None:
        return 0
    identity = (
        machine,
        socket.gethostname(),
        container,
        user,
        root_stat.st_dev,
        root_stat.st_ino,
        zone,
        INTAKE_DIR,
    )
    return int.from_bytes(blake2b(repr(identity).encode(errors="replace"), digest_size=6).digest())


def _make_directories(folder: Path) -> None:
    """Create the directory and its parents, and sync them to disk so that they survive a power failure."""
    for created in make_private_directory(folder, parents=True):
        sync_directory(created.parent)


def make_private(file: Path) -> None:
    """Create the file if it is missing, and make it accessible only to its owner.

    Raises:
        DataDirInvalid: The file cannot be created, or belongs to another user.
    """
    try:
        descriptor = private_opener(file, os.O_RDWR | os.O_CREAT)
        try:
            close_to_others(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise DataDirInvalid(f"can't make {file} private to this user: {error.strerror or error}") from error


def lock_free_slot(
    root: Path,
    warnings: list[str],
    former_roots: Sequence[Path] = (),
    *,
    only_empty: bool = False,
    newest_first: bool = False,
    is_blank: Callable[[Path], bool] = lambda _: False,
    is_default: bool = True,
) -> DataDir:
    """Lock and return a free data directory under `root`: the first that has a journal, or else the first.

    Args:
        warnings: Receives a message for each slot that is skipped because of a problem.
        former_roots: Directories that were used as `root` earlier. Their unlocked slots are moved to `root` first.
        only_empty: Whether to skip the slots that have a journal.
        newest_first: Whether to order the journals by their last write instead of their number.
        is_blank: Returns whether the journal in a locked slot should be used only if no other journal is free.
        is_default: Whether zhero has chosen `root`. A copied slot then belongs to a copied project, and is left alone.

    Raises:
        DataDirInvalid: No slot is free, or a free one cannot be used. Skipping that one would hide its jobs.
    """
    for former_root in former_roots:
        for folder in list(unlocked_slots(former_root)):
            _move_slot(folder, root, warnings)
    preferred = [] if only_empty else sorted(last_holders([root]).keys() - {root}, key=lambda slot: int(slot.name))
    if newest_first:  # Counting the jobs would need each journal's lock, so other starting nodes would skip it.
        preferred.sort(key=lambda slot: max(last_writes(slot), default=(0, 0)), reverse=True)
    numbered = (folder for number in range(SLOTS_MAX_COUNT) if (folder := root / str(number)) not in preferred)
    blank: list[Path] = []  # The loop adds to this list, and tries these slots again after the other journals.
    for folder in chain(preferred, blank, numbered):
        try:
            data_dir = DataDir(folder)
        except DataDirLocked:
            continue
        except DataDirInvalid as error:
            if os.path.exists(folder) and not os.access(folder, os.R_OK | os.W_OK | os.X_OK):
                continue  # it belongs to another user
            if not (is_default and is_copy(folder)):
                raise
            warnings.append(str(error))
            continue
        if only_empty and has_journal(folder):
            data_dir.close()
            continue
        if folder in preferred and folder not in blank and is_blank(folder):
            blank.append(folder)
            data_dir.close()
            continue
        if is_default:
            with contextlib.suppress(OSError):
                write_new(root.parent / ".gitignore", "*\n")
        return data_dir
    raise DataDirInvalid(
        f"no data directory is free for this node: all {SLOTS_MAX_COUNT} numbered directories under {root} are in use"
    )


def _move_slot(folder: Path, root: Path, warnings: list[str]) -> None:
    """Move a slot to the lowest unused number in `root`. A failure only adds a message to `warnings`."""
    try:
        data_dir = DataDir(folder)
    except (DataDirLocked, DataDirInvalid) as error:
        warnings.append(str(error))
        return
    if not CAN_RENAME_OPEN_FILE:  # The rename then fails if another process has taken the lock meanwhile.
        data_dir.close()
    try:
        _make_directories(root)
        rename_to_slot(folder, root)
    except OSError as error:
        warnings.append(
            f"can't move the journal in {folder} to {root}: {error}. The jobs in that journal will not run until a "
            "node starts with that directory"
        )
    finally:
        if CAN_RENAME_OPEN_FILE:
            data_dir.close()


def rename_to_slot(folder: Path, root: Path) -> None:
    """Give a directory the lowest unused number in `root`."""
    for number in range(SLOTS_MAX_COUNT):
        try:
            folder.rename(root / str(number))
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST) or number == SLOTS_MAX_COUNT - 1:
                raise
        else:
            sync_directory(root)
            return


def count_slots(root: Path) -> int:
    return len(_slots(root))


def _slots(root: Path) -> list[Path]:
    try:
        return _list_slots(root)
    except OSError:
        return []


def _list_slots(root: Path) -> list[Path]:
    numbers = sorted(int(name) for name in os.listdir(root) if name.isdecimal())
    return [root / str(number) for number in numbers[:SLOTS_MAX_COUNT]]


def has_journal(folder: Path) -> bool:
    """Return whether a data directory contains a journal. The caller need not have locked the directory."""
    try:  # Two separate checks would both miss a file that is renamed between them.
        return not {DATABASE_FILE, RENAMED_DATABASE_FILE}.isdisjoint(os.listdir(folder))
    except FileNotFoundError, NotADirectoryError:
        return False


def last_writes(folder: Path) -> tuple[tuple[int, int], ...]:
    """Return the modification time and the size of each database file. The caller need not have locked `folder`."""
    stats: list[os.stat_result] = []
    for name in (DATABASE_FILE, RENAMED_DATABASE_FILE, WAL_FILE):
        with contextlib.suppress(OSError):
            stats.append((folder / name).stat())
    # An inspection leaves an empty write-ahead log behind.
    return tuple((item.st_mtime_ns, item.st_size) for item in stats if item.st_size)


def last_holders(roots: Iterable[Path]) -> dict[Path, int]:
    """Return the id of the process that last locked each slot that has a journal, or 0 if it is unknown.

    No slot is locked. A root that cannot be listed at present may have journals, so it appears itself, with 0.
    """
    holders: dict[Path, int] = {}
    folders: list[Path] = []
    for root in roots:
        try:
            folders += _list_slots(root)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            continue
        except OSError:
            holders[root] = 0
    for folder in folders:
        try:
            if has_journal(folder):
                holders[folder] = int((folder / LOCK_FILE).read_bytes())
        except PermissionError:  # another user's slot
            continue
        except OSError, ValueError:  # A deleted or damaged lock file must not hide a journal.
            holders[folder] = 0
    return holders


def is_in_use(root: Path) -> bool:
    """Return whether a process has locked a journal under `root`."""
    return not last_holders([root]).keys() <= set(unlocked_slots(root))


def unlocked_slots(root: Path) -> Iterator[Path]:
    """Yield the numbered data directories under `root` that have a journal and are not locked by any process."""
    for folder in _slots(root):
        try:  # A deleted lock file must not hide a journal.
            lock = open_lock_file(folder / LOCK_FILE)
        except OSError:
            continue
        try:
            _lock(lock, folder)
            if has_journal(folder):
                yield folder
        except DataDirLocked, OSError:
            pass
        finally:
            os.close(lock)


def _lock(descriptor: int, folder: Path) -> None:
    if try_lock(descriptor):
        return
    holder = os.read(descriptor, 20).decode("ascii", "replace") or "?"
    raise DataDirLocked(f"{folder} is in use by process {holder}: stop that process, or choose another directory")
