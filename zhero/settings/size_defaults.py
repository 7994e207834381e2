"""The defaults that depend on the memory limit of a container or a service, and on the size of the volume."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from ..core.limits import MIB, Limits

OWN_CGROUPS = Path("/proc/self/cgroup")
CGROUP_ROOT = Path("/sys/fs/cgroup")
LOWEST_DEFAULT_BYTES = 32 * MIB
"""The lowest default of `max_bytes`. It leaves room for a job of the default `max_payload`."""
HISTORY_BYTES = 256 * MIB
"""The default of `history_bytes` on a volume of 1 GiB or more."""


def default_history_bytes(data_dir: Path) -> int:
    """Return the default of `history_bytes`, which leaves three quarters of a small volume to the journal."""
    for folder in (data_dir, *data_dir.parents):
        with contextlib.suppress(OSError):  # The directory may not exist yet.
            volume = os.statvfs(folder)
            return max(MIB, min(HISTORY_BYTES, volume.f_blocks * volume.f_frsize // 4 or HISTORY_BYTES))
    return HISTORY_BYTES


def default_max_bytes(backups: int) -> int:
    """Return the default of `max_bytes`. With it, the jobs and replicas of two nodes fill half of the memory limit."""
    shares = [limit // (4 * (1 + backups)) for limit in _memory_limits()]
    return max(LOWEST_DEFAULT_BYTES, min([Limits().jobs_max_bytes, *shares]))


def _memory_limits() -> Iterator[int]:
    """Yield the limits of this process's control group and of the groups above it, for cgroup v1 and v2."""
    try:
        lines = OWN_CGROUPS.read_text(errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers and "memory" not in controllers.split(","):
            continue
        root, name = CGROUP_ROOT / controllers, "memory.limit_in_bytes" if controllers else "memory.max"
        group = PurePosixPath(path.lstrip("/"))
        # A container may see its own group at the root, although the path is that of the host.
        for folder in (group, *group.parents):
            with contextlib.suppress(OSError, ValueError):  # The file contains "max" if the group has no limit.
                yield int((root / folder / name).read_bytes())
