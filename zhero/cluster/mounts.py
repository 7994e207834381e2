"""Recognize file systems that are not safe for a journal. This works only on Linux."""

from __future__ import annotations

import os
from pathlib import Path

MOUNT_TABLE = Path("/proc/self/mountinfo")
NETWORK_TYPES = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "ceph-fuse", "glusterfs", "lustre", "beegfs", "gpfs"}
    | {"sshfs", "s3fs", "gcsfuse", "blobfuse", "blobfuse2", "rclone", "juicefs"}
)
CONTAINER_TYPES = frozenset({"overlay", "overlayfs", "fuse-overlayfs", "aufs"})
LOCAL_DISK_HINT = "set `data_dir` to a directory on a local disk"


def network_warning(folder: Path) -> str:
    """Return a warning if the directory is on a network file system, whose locks are not reliable, and otherwise ""."""
    kind = _file_system_type(folder)
    return (
        f"{folder} is on a network file system ({kind}), which can corrupt a journal" if kind in NETWORK_TYPES else ""
    )


def is_in_container_layer(folder: Path) -> bool:
    """Return whether the directory is in the writable layer of a container, which is deleted with the container."""
    return _file_system_type(folder) in CONTAINER_TYPES


def _file_system_type(folder: Path) -> str:
    try:
        device = folder.stat().st_dev
        lines = MOUNT_TABLE.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    for line in lines:
        # The format is "ID PARENT MAJOR:MINOR ... - TYPE SOURCE OPTIONS"; see proc_pid_mountinfo(5).
        mount, _, file_system = line.partition(" - ")
        if mount.split()[2:3] == [f"{os.major(device)}:{os.minor(device)}"]:
            return file_system.partition(" ")[0].removeprefix("fuse.")
    return ""
