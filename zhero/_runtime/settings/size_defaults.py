"""The defaults that depend on the memory limit of a container or a service, and on the size of the volume."""

import contextlib
from pathlib import Path

from zhero._model.schema.limits import MIB, Limits
from zhero._system.os.cgroups import memory_limit_bytes
from zhero._system.os.disks import disk_space

LOWEST_DEFAULT_BYTES = 32 * MIB
"""The lowest default of `max_bytes`. It leaves room for a job of the default `max_payload`."""
HISTORY_BYTES = 256 * MIB
"""The default of `history_bytes` on a volume of 1 GiB or more."""


def default_history_bytes(data_dir: Path) -> int:
    """Return the default of `history_bytes`, which leaves three quarters of a small volume to the journal."""
    for folder in (data_dir, *data_dir.parents):
        with contextlib.suppress(OSError):  # The directory may not exist yet.
            volume = disk_space(folder)
            return HISTORY_BYTES if volume is None else max(MIB, min(HISTORY_BYTES, volume.total_bytes // 4))
    return HISTORY_BYTES


def default_max_bytes(backups: int) -> int:
    """Return the default of `max_bytes`. With it, the jobs and replicas of two nodes fill half of the memory limit."""
    default_bytes, limit_bytes = Limits().jobs_max_bytes, memory_limit_bytes()
    if limit_bytes is None:
        return default_bytes
    return max(LOWEST_DEFAULT_BYTES, min(default_bytes, limit_bytes // (4 * (1 + backups))))
