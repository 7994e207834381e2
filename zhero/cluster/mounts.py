"""Recognize network file systems, on which file locks and SQLite are not reliable. This works only on Linux."""

from __future__ import annotations

import os
from pathlib import Path

MOUNT_TABLE = Path("/proc/self/mountinfo")
NETWORK_TYPES = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "ceph-fuse", "glusterfs", "lustre", "beegfs", "gpfs"}
    | {"sshfs", "s3fs", "gcsfuse", "blobfuse", "blobfuse2", "rclone", "juicefs"}
)
LOCAL_DISK_HINT = "set `data_dir` to a directory on a local disk"


def network_warning(folder: Path) -> str:
    """Return a warning if the directory is on a network file system, and otherwise ""."""
    try:
        device = folder.stat().st_dev
        lines = MOUNT_TABLE.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    for line in lines:
        # The format is "ID PARENT MAJOR:MINOR ... - TYPE SOURCE OPTIONS"; see proc_pid_mountinfo(5).
        mount, _, file_system = line.partition(" - ")
        kind = file_system.partition(" ")[0].removeprefix("fuse.")
        if kind in NETWORK_TYPES and mount.split()[2] == f"{os.major(device)}:{os.minor(device)}":
            return f"{folder} is on a network file system ({kind}), which can corrupt a journal"
    return ""
