"""This node's record of the shards that have been merged into other shards.

A failover or a handoff moves the jobs of one shard into another shard, which may itself move later. Messages and
journals can still name the old shard, so every node remembers the moves and follows them to the current shard.
"""

from zhero._model.schema.members import ShardId

MOVES_MAX_COUNT = 10_000
"""The maximum number of shard moves that a node remembers. The oldest move is forgotten first.

In a move, a failover or a handoff merges one shard's jobs into another shard.
"""


class ShardMoves:
    """A map from each moved shard to the shard that received its jobs.

    Attributes:
        destinations: The destination of each moved shard, oldest move first.
        partial: The moved shards whose destination has received the assigned jobs, but not yet all other jobs.
    """

    __slots__ = ("destinations", "partial")

    def __init__(self) -> None:
        self.destinations: dict[ShardId, ShardId] = {}
        self.partial: dict[ShardId, None] = {}

    def record(self, source: ShardId, destination: ShardId, *, is_partial: bool) -> ShardId:
        """Record that the jobs of shard `source` have moved to shard `destination`.

        Return the shard that has these jobs now. It differs from `destination` if that shard has moved too.
        """
        if self.destinations.get(source) == destination and source not in self.partial:
            is_partial = False  # Another member has already reported that the move is complete.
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
        """Return the shard that now has the jobs of `shard_id`, following all known moves.

        This may be `shard_id` itself.
        """
        seen = {shard_id}
        while (destination := self.destinations.get(shard_id)) is not None and destination not in seen:
            seen.add(destination)
            shard_id = destination
        return shard_id

    def successor_of(self, shard_id: ShardId) -> ShardId | None:
        """Return the shard that now has all jobs of `shard_id`, or None if no complete move is known."""
        current = self.resolve(shard_id)
        return None if current == shard_id or shard_id in self.partial else current

    def sources_of(self, shard_id: ShardId) -> list[ShardId]:
        """Return the former shards whose jobs have all been moved into the shard `shard_id`."""
        return [
            source
            for source in self.destinations
            if source != shard_id and source not in self.partial and self.resolve(source) == shard_id
        ]
