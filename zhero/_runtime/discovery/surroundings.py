"""Recognize surroundings that do not suit a cluster: unsafe file systems, and platforms that isolate instances."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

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


# --- platforms --------------------------------------------------------------------------------------------------------
# Recognize hosting platforms on which the instances of an application cannot connect to each other.
#
# The detection uses only environment variables, and makes no network request.


class Platform(NamedTuple):
    """A hosting platform, and what its users can do to get a single cluster."""

    name: str
    advice: str


def isolating_platform(environment: Mapping[str, str]) -> Platform | None:
    """Return the platform that this process runs on if the platform isolates its instances, or else None."""

    def has(name: str) -> bool:
        return bool(environment.get(name))

    # Knative sets the same variables as Cloud Run, but its pods can reach each other.
    if has("KUBERNETES_SERVICE_HOST"):
        return None
    # Only the dynos of a Private Space have a private address and a DNS name.
    if has("DYNO") and not (has("HEROKU_PRIVATE_IP") or has("HEROKU_DNS_FORMATION_NAME")):
        return Platform("Heroku's common runtime", "a Private Space")
    is_cloud_run = has("K_SERVICE") or has("CLOUD_RUN_JOB")
    if is_cloud_run and not has("CLOUD_RUN_WORKER_POOL"):
        return Platform("Cloud Run services and jobs", "a worker pool")
    if environment.get("RENDER_SERVICE_TYPE") in ("worker", "cron"):
        return Platform("Render workers and cron jobs", "a private service")
    return None
