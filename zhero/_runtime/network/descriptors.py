"""Check and raise the process's limit on open file descriptors before a node starts.

A node needs about 35 descriptors, plus 6 for each cluster member. If no descriptor is free, libzmq cannot accept
connections and may even abort the process.
"""

from zhero._system.errors import ConfigError
from zhero._system.os import descriptors

REQUIRED_FREE_COUNT = 128
"""Number of descriptors that must be free at startup: enough for a node with a dozen members."""
TARGET_LIMIT_COUNT = 4_096
"""The value to which the soft limit on open file descriptors is raised, if the hard limit allows it."""


def descriptor_limit() -> int:
    """Return the soft limit on open file descriptors, or `TARGET_LIMIT_COUNT` if the system sets no limit."""
    return descriptors.descriptor_limit() or TARGET_LIMIT_COUNT


def ensure_descriptors() -> None:
    """Raise the soft limit on open descriptors if possible, and check that enough of them are free.

    Raises:
        ConfigError: Too few descriptors are free.
    """
    descriptors.raise_descriptor_limit(TARGET_LIMIT_COUNT)
    limit, used = descriptors.descriptor_limit(), descriptors.open_descriptor_count() or 0
    if limit is not None and limit - used < REQUIRED_FREE_COUNT:
        raise ConfigError(
            f"too few file descriptors: the limit is {limit}, {used} are in use, and a node needs "
            f"{REQUIRED_FREE_COUNT} more. "
            f"Raise the limit with `ulimit -n {TARGET_LIMIT_COUNT}`, or with LimitNOFILE= in a systemd service"
        )
