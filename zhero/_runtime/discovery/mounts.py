"""Recognize file systems that are not safe for a journal."""

from pathlib import Path

from zhero._system.os.disks import WINDOWS_SHARE, file_system_type

NETWORK_TYPES = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "ceph-fuse", "glusterfs", "lustre", "beegfs", "gpfs"}
    | {"sshfs", "s3fs", "gcsfuse", "blobfuse", "blobfuse2", "rclone", "juicefs"}
    | {"afpfs", "webdav", WINDOWS_SHARE}
)
HOST_SHARE_TYPES = frozenset({"virtiofs", "fakeowner", "grpcfuse", "osxfs", "vboxsf", "prl_fs", "vmhgfs-fuse"})
"""The types of a folder that a host shares with a virtual machine, such as a bind mount of Docker Desktop."""
CONTAINER_TYPES = frozenset({"overlay", "overlayfs", "fuse-overlayfs", "aufs"})
LOCAL_DISK_HINT = "set `data_dir` to a directory on a local disk, or mount a named volume there"


def network_warning(folder: Path) -> str:
    """Return a warning if another machine serves the directory, so that its locks are not reliable, or else ""."""
    kind = file_system_type(folder)
    if kind in HOST_SHARE_TYPES:
        return f"{folder} is shared with the host of this virtual machine ({kind}), which can corrupt a journal"
    if kind in NETWORK_TYPES:
        return f"{folder} is on a network file system ({kind}), which can corrupt a journal"
    return ""


def is_host_share(folder: Path) -> bool:
    """Return whether this system is a virtual machine, and its host serves the directory."""
    return file_system_type(folder) in HOST_SHARE_TYPES


def is_in_container_layer(folder: Path) -> bool:
    """Return whether the directory is in the writable layer of a container, which is deleted with the container."""
    return file_system_type(folder) in CONTAINER_TYPES
