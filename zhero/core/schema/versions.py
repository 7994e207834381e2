"""The version of a change to replicated state."""

from __future__ import annotations

from typing import NamedTuple


class Version(NamedTuple):
    """The position of a change in a shard's log.

    Versions are Lamport timestamps: a change has a higher version than all changes that were applied before it.
    """

    # When one shard is merged into another, the epoch is raised above the epochs of both shards. A new change therefore
    # has a higher version than every earlier change in either shard.
    epoch: int
    log_index: int


NO_VERSION = Version(0, 0)
"""The placeholder version for state that has never changed, or that was written by zhero 0.2.0 or earlier."""

GENERATION = 1 << 16
"""The number of epochs in one generation. A handoff adds 1 to the epoch, and a failover starts the next generation."""


def next_generation(epoch: int, log_id: int) -> int:
    """Return a higher epoch that depends on the log, so that two logs which continue one shard get different epochs."""
    return (epoch // GENERATION + 1) * GENERATION + log_id % GENERATION
