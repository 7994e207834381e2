"""Check and raise the process's limit on open file descriptors before a node starts.

A node needs about 35 descriptors, plus 6 for each cluster member. If no descriptor is free, libzmq cannot accept
connections and may even abort the process.
"""

from __future__ import annotations

import contextlib
import os
import sys

from ...errors import ConfigError

REQUIRED_FREE_COUNT = 128
"""Number of descriptors that must be free at startup: enough for a node with a dozen members."""
TARGET_LIMIT_COUNT = 4_096
"""The value to which the soft limit on open file descriptors is raised, if the hard limit allows it."""


def descriptor_limit() -> int:
    """Return the soft limit on open file descriptors, or `TARGET_LIMIT_COUNT` if the system sets no limit."""
    if sys.platform == "win32":
        return TARGET_LIMIT_COUNT
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return TARGET_LIMIT_COUNT if soft == resource.RLIM_INFINITY else soft


def ensure_descriptors() -> None:
    """Raise the soft limit on open descriptors if possible, and check that enough of them are free.

    Raises:
        ConfigError: Too few descriptors are free.
    """
    if sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    if soft < TARGET_LIMIT_COUNT:
        target = TARGET_LIMIT_COUNT if hard == resource.RLIM_INFINITY else min(hard, TARGET_LIMIT_COUNT)
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    effective_limit = descriptor_limit()
    try:
        used = len(os.listdir("/dev/fd"))
    except OSError:
        used = 0
    if effective_limit - used < REQUIRED_FREE_COUNT:
        raise ConfigError(
            f"too few file descriptors: the limit is {effective_limit}, {used} are in use, and a node needs "
            f"{REQUIRED_FREE_COUNT} more. "
            f"Raise the limit with `ulimit -n {TARGET_LIMIT_COUNT}`, or with LimitNOFILE= in a systemd service"
        )
