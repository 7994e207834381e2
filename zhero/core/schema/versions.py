"""The version of a change to replicated state."""

from __future__ import annotations

from typing import NamedTuple


class Version(NamedTuple):
    """The position of a change in a shard's log.

    Versions are Lamport timestamps. An import raises a shard's epoch above the epochs of both sides, so a change always
    has a higher version than every change that its primary knew of.
    """

    epoch: int
    log_index: int


NO_VERSION = Version(0, 0)
"""The version of state that has never changed, or that comes from zhero 0.2.0 or earlier."""
