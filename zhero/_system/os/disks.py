"""The size and the type of the file system that holds a directory."""

import contextlib
import os
import sys
from pathlib import Path
from typing import NamedTuple

import psutil

WINDOWS_SHARE = "unc"
"""The type of every directory that Windows reaches by a network path, even through a drive letter."""


class Space(NamedTuple):
    """The size of a file system, and how much of it this user can still fill."""

    total_bytes: int
    free_bytes: int


def disk_space(folder: Path) -> Space | None:
    """Return the space of a directory's file system, or None if that reports no size.

    Raises:
        OSError: The directory cannot be examined.
    """
    disk = psutil.disk_usage(str(folder))
    return Space(disk.total, disk.free) if disk.total else None


def file_system_type(folder: Path) -> str | None:
    """Return the system's name for the type of a directory's file system, such as "nfs4"."""
    if sys.platform == "win32":
        drive = Path(os.path.realpath(folder)).drive
        return WINDOWS_SHARE if drive.startswith("\\\\") and not drive.endswith(":") else None
    with contextlib.suppress(OSError):
        # Of several mounts at one path, the last one is visible.
        types = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
        folder = folder.resolve(strict=True)
        for path in (folder, *folder.parents):
            if path in types and path.is_mount():  # The table also lists mounts that a later one has covered.
                return types[path].removeprefix("fuse.")
    return None
