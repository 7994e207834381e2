"""The number of cores that this process can keep busy."""

import contextlib
import math
import os
from collections.abc import Iterator

from . import cgroups


def core_count() -> int:
    """Return the number of cores that this process may use. A CPU quota, rounded up, counts as that many cores."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min([count, *map(math.ceil, _quotas())])


def _quotas() -> Iterator[float]:
    """Yield the quotas, in cores, of this process's control group and of the groups above it."""
    for folder in cgroups.directories("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            # Without a limit, the quota is "max" in cgroup v2, and -1 in cgroup v1.
            with contextlib.suppress(OSError, ValueError):
                quota_us, period_us = (int(word) for name in names for word in (folder / name).read_bytes().split())
                if quota_us > 0 and period_us > 0:
                    yield quota_us / period_us
