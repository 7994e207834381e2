"""The description of a copy of a shard, which the members exchange to apply the rules of failover."""

from __future__ import annotations

from enum import Enum

from zhero._system.lazy_dataclass import dataclass

from .members import ShardId


class CopyState(Enum):
    """What a node does with its copy of a shard."""

    SETTLED = "settled"  # The node serves it, has passed the gate, and has committed everything that it has merged.
    SERVED = "served"  # The node serves it, but it is not settled yet.
    UNSERVED = "unserved"  # The node was its primary, and is about to resume it or to hand it off.
    FOLLOWING = "following"  # It is a replica that its primary keeps up to date.
    ORPHANED = "orphaned"  # It is a replica for which a takeover is expected or in progress.
    FROZEN = "frozen"  # It is a replica of a shard that another node seems to continue.


@dataclass(slots=True)
class CopyInfo:
    """One node's copy of a shard.

    Attributes:
        last_index: The index of the last entry that the copy has of the log of `shard_id`.
        included_index: In a reply, the last entry that this copy has of the queried copy's log, or None if it does not
            know that log.
        is_damaged: Whether the copy comes from a damaged journal, so that no other copy can be shown to include it.
        has_origins: Whether the copy lists any log. The journals of zhero 0.2.0 do not.
        intake_position: For a replica, the position of the last record that it has of the intake of `shard_id`.
        included_position: In a reply, the last record that this copy has of the queried copy's intake. It is None from
            zhero 0.5.0, beside which no replica has records beyond its log.
    """

    shard_id: ShardId
    state: CopyState
    last_index: int
    included_index: int | None = None
    is_damaged: bool = False
    has_origins: bool = True
    intake_position: int = 0
    included_position: int | None = None

    @property
    def is_served(self) -> bool:
        return self.state in (CopyState.SETTLED, CopyState.SERVED)

    def includes(self, queried: CopyInfo) -> bool:
        """Return whether this copy has all entries and intake records of the queried copy.

        The gate waits for each copy that its shard does not include, and only such a copy is merged. Both rules must
        therefore use this test.
        """
        if queried.is_damaged or self.included_index is None:
            return False
        if self.included_position is not None and self.included_position < queried.intake_position:
            return False
        # The journals of zhero 0.2.0 record only that a shard was merged. A damaged copy has the last index 0.
        is_merged = not queried.has_origins and self.included_index == 0 and self.last_index > 0
        return is_merged or self.included_index >= queried.last_index
