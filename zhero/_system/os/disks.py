"""The size and the type of the file system that holds a directory."""

import contextlib
import os
import sys
from pathlib import Path
from typing import NamedTuple

MOUNT_TABLE = Path("/proc/self/mountinfo")
WINDOWS_SHARE = "unc"
"""The type of every directory that Windows reaches by a network path, even through a drive letter."""
_STATFS_BYTES, _STATFS_TYPE_NAME = 2168, slice(72, 88)
"""The size of macOS's `struct statfs`, and the position of `f_fstypename` in it."""


class Space(NamedTuple):
    """The size of a file system, and how much of it this user can still fill."""

    total_bytes: int
    free_bytes: int


def disk_space(folder: Path) -> Space | None:
    """Return the space of a directory's file system, or None if that reports no size.

    Raises:
        OSError: The directory cannot be examined.
    """
    if sys.platform == "win32":
        import shutil  # Not on other systems, where a node starts faster without it.

        total_bytes, _, free_bytes = shutil.disk_usage(folder)
        return Space(total_bytes, free_bytes) if total_bytes else None
    disk = os.statvfs(folder)
    return Space(disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize) if disk.f_blocks else None


def file_system_type(folder: Path) -> str | None:
    """Return the system's name for the type of a directory's file system, such as "nfs4"."""
    if sys.platform == "win32":
        drive = Path(os.path.realpath(folder)).drive
        return WINDOWS_SHARE if drive.startswith("\\\\") and not drive.endswith(":") else None
    try:
        device = folder.stat().st_dev
        lines = MOUNT_TABLE.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return _type_from_statfs(folder) if sys.platform == "darwin" else None
    for line in lines:
        # The format is "ID PARENT MAJOR:MINOR ... - TYPE SOURCE OPTIONS"; see proc_pid_mountinfo(5).
        mount, _, file_system = line.partition(" - ")
        if mount.split()[2:3] == [f"{os.major(device)}:{os.minor(device)}"]:
            return file_system.partition(" ")[0].removeprefix("fuse.")
    return None


def _type_from_statfs(folder: Path) -> str | None:
    with contextlib.suppress(ImportError):  # Python can be built without ctypes.
        import ctypes

        library, result = ctypes.CDLL(None), ctypes.create_string_buffer(_STATFS_BYTES)
        # On Intel processors, the plain name belongs to an older structure.
        statfs = getattr(library, "statfs$INODE64", None) or library.statfs
        if statfs(bytes(folder), result) == 0:
            return result.raw[_STATFS_TYPE_NAME].partition(b"\0")[0].decode(errors="replace") or None
    return None
