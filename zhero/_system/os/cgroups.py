"""The control groups with which Linux limits a container or a service. Other systems have none."""

import contextlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

OWN_GROUPS = Path("/proc/self/cgroup")
ROOT = Path("/sys/fs/cgroup")


def directories(controller: str) -> Iterator[Path]:
    """Yield the possible directories of this process's group and of the groups above it, for cgroup v1 and v2."""
    try:
        lines = OWN_GROUPS.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            group = PurePosixPath(path.lstrip("/"))
            # A container may see its own group at the root, although the path is that of the host.
            yield from (ROOT / controllers / folder for folder in (group, *group.parents))


def memory_limit_bytes() -> int | None:
    """Return the lowest memory limit that applies to this process, or None if none is known."""
    limits: list[int] = []
    for folder in directories("memory"):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with contextlib.suppress(OSError, ValueError):  # The file contains "max" if the group has no limit.
                limits.append(int((folder / name).read_bytes()))
    return min(limits, default=None)
