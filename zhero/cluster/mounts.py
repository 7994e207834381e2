"""Recognize file systems that are not safe for a journal."""

from __future__ import annotations

from pathlib import Path

from ..system.disks import WINDOWS_SHARE, file_system_type

NETWORK_TYPES = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "ceph-fuse", "glusterfs", "lustre", "beegfs", "gpfs"}
    | {"sshfs", "s3fs", "gcsfuse", "blobfuse", "blobfuse2", "rclone", "juicefs"}
    | {"afpfs", "webdav", WINDOWS_SHARE}
)
CONTAINER_TYPES = frozenset({"overlay", "overlayfs", "fuse-overlayfs", "aufs"})
LOCAL_DISK_HINT = "set `data_dir` to a directory on a local disk"


def network_warning(folder: Path) -> str:
    """Return a warning if the directory is on a network file system, whose locks are not reliable, and otherwise ""."""
    kind = file_system_type(folder)
    return (
        f"{folder} is on a network file system ({kind}), which can corrupt a journal" if kind in NETWORK_TYPES else ""
    )


def is_in_container_layer(folder: Path) -> bool:
    """Return whether the directory is in the writable layer of a container, which is deleted with the container."""
    return file_system_type(folder) in CONTAINER_TYPES
