"""This node's record of the shards that have been merged into other shards.

A failover or a handoff moves the jobs of one shard into another, which may later move in its turn. Messages and
journals can still name the old shard, so every node remembers the moves and follows them to the current shard.
"""

from __future__ import annotations

from ..schema.members import ShardId

MOVES_MAX_COUNT = 10_000
"""Maximum number of moves that a node remembers. The oldest one is forgotten first."""


class ShardMoves:
    """A map from each moved shard to the shard that received its jobs.

    Attributes:
        moved: The destination of each moved shard, oldest move first.
        moving: The moved shards whose destination has their assignments, but not yet all their other jobs.
    """

    __slots__ = ("destinations", "partial")

    def __init__(self) -> None:
        self.destinations: dict[ShardId, ShardId] = {}
        self.partial: dict[ShardId, None] = {}

    def record(self, source: ShardId, destination: ShardId, *, is_partial: bool) -> ShardId:
        """Remember that `source` has moved into `destination`, and return the shard that has its jobs now."""
        self.destinations[source] = destination
        # Another member may already have reported that the destination has moved as well.
        current = self.resolve(source)
        if is_partial:
            self.partial[source] = None
        else:
            self.partial.pop(source, None)
        if len(self.destinations) > MOVES_MAX_COUNT:
            oldest = next(iter(self.destinations))
            del self.destinations[oldest]
            self.partial.pop(oldest, None)
        return current

    def resolve(self, shard_id: ShardId) -> ShardId:
        """Follow the known moves of a shard and return the last destination, or `shard_id` if it has not moved."""
        seen = {shard_id}
        while (destination := self.destinations.get(shard_id)) is not None and destination not in seen:
            seen.add(destination)
            shard_id = destination
        return shard_id

    def sources_of(self, shard_id: ShardId) -> list[ShardId]:
        """Return the shards that are known to have moved completely into `shard_id`."""
        return [
            source
            for source in self.destinations
            if source != shard_id and source not in self.partial and self.resolve(source) == shard_id
        ]
