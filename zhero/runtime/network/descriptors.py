"""Checking and raising the process's limit on open file descriptors.

A node needs about 35 descriptors for itself and 6 per member. At the limit libzmq cannot accept connections, and it may
abort the process if it cannot wake its own thread. So the limit is checked before the node starts.
"""

from __future__ import annotations

import os
import sys

from ...errors import ConfigError

NEEDED_COUNT = 128
"""Number of descriptors that must be free at startup: enough for a node with a dozen members."""
WANTED_COUNT = 4_096
"""The value to which the soft limit is raised, if the hard limit allows it."""


def limit() -> int:
    """Return the soft limit on open descriptors, or `TARGET_LIMIT_COUNT` if the system has none."""
    if sys.platform == "win32":
        return WANTED_COUNT
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return WANTED_COUNT if soft == resource.RLIM_INFINITY else soft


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
    limit = soft
    if soft < WANTED_COUNT:
        wanted = WANTED_COUNT if hard == resource.RLIM_INFINITY else min(hard, WANTED_COUNT)
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))
            limit = max(soft, wanted)
        except (OSError, ValueError):
            pass
    try:
        used = len(os.listdir("/dev/fd"))
    except OSError:
        used = 0
    if limit - used < NEEDED_COUNT:
        raise ConfigError(
            f"too few file descriptors: the limit is {limit}, {used} are in use, and a node needs {NEEDED_COUNT} more. "
            f"Raise the limit with `ulimit -n {WANTED_COUNT}`, or with LimitNOFILE= in a systemd service"
        )
