"""Arithmetic on timestamps and durations in milliseconds, and the versions that are derived from them."""

from typing import NamedTuple


def deadline_after(now_ms: int, duration_ms: int) -> int:
    """Return the earliest timestamp at which at least `duration_ms` will certainly have passed since `now_ms`."""
    # `now_ms` is rounded down, so the real time can be almost 1 ms later. Add 1 ms so that the deadline is never early.
    return now_ms + duration_ms + 1


def earliest(*timestamps: int | None) -> int | None:
    """Return the earliest timestamp, ignoring None. Return None if there is no timestamp."""
    least: int | None = None
    for at_ms in timestamps:
        if at_ms is not None and (least is None or at_ms < least):
            least = at_ms
    return least


def time_until(now_ms: int, at_ms: int) -> int:
    """Return the milliseconds left until the deadline `at_ms`, or 0 if the deadline has passed."""
    # Subtract the extra millisecond that `deadline_after` adds for rounding.
    return max(0, at_ms - now_ms - 1)


# --- versions ---------------------------------------------------------------------------------------------------------
# The version of a change to replicated state.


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
"""The number of epochs in one generation. A merge adds 1 to the epoch, and a failover starts the next generation."""
_RESTART_EPOCHS = 512
_FIRST_EPOCHS = GENERATION // 2 - 4_096  # The rest of each half is left for handoffs and merges.


def epoch_after_stop(epoch: int, log_id: int) -> int:
    """Return the epoch with which a primary resumes a shard that no other node can have continued.

    Recycled workers restart often, so the step is small. It varies, in case a copy of the journal is resumed too.
    """
    return epoch + log_id % _RESTART_EPOCHS


def next_generation(epoch: int, log_id: int, *, is_takeover: bool) -> int:
    """Return a higher epoch, such that two logs which continue one shard get different epochs.

    A restarted primary uses the lower half of the generation, and a backup the upper half, so these two always differ.
    Within a half, the epoch depends on the log. More bits would not fit into the 32-bit columns that store tokens.
    """
    return (epoch // GENERATION + 1) * GENERATION + is_takeover * (GENERATION // 2) + log_id % _FIRST_EPOCHS
