"""The process's limit on open file descriptors."""

import contextlib
import os
import sys


def descriptor_limit() -> int | None:
    """Return the soft limit on open files and sockets, or None if the system sets none."""
    if sys.platform == "win32":
        return None
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def raise_descriptor_limit(count: int) -> None:
    """Raise the soft limit to `count`, or as far as the hard limit allows. A higher limit stays unchanged."""
    if sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < count:
        with contextlib.suppress(OSError, ValueError):
            target = count if hard == resource.RLIM_INFINITY else min(hard, count)
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))


def open_descriptor_count() -> int | None:
    """Return the number of open descriptors, or None if they cannot be listed."""
    try:
        return len(os.listdir("/dev/fd"))
    except OSError:
        return None
