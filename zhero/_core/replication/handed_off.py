"""What a node remembers of the shards that it has handed off.

A restarted primary holds its jobs until its former peers have answered that they have nothing newer. A peer that has
continued the shard and then handed it off has no copy any more, but it must not give that answer. It therefore keeps
the ids of the logs that the shard had absorbed, also in its journal.
"""

from collections.abc import Collection

from ..shard import forgotten
from ..shard.lineage import LOGS_MAX_COUNT

HANDED_OFF_MAX_COUNT = 2 * LOGS_MAX_COUNT
"""How many logs a node remembers of its handoffs: as many as its two shards can. The oldest is forgotten first."""


class HandedOffLogs:
    """The logs that this node has continued, and whose newer state is now on other nodes.

    Attributes:
        pairs: For each of these logs, its id and the id of the log into which it has moved, oldest first.
        forgotten: The summary of the logs that `pairs`, or the shards before their handoffs, have evicted.
    """

    def __init__(self) -> None:
        self.pairs: list[tuple[int, int]] = []
        self.forgotten = forgotten.NOTHING

    def restore(self, pairs: list[tuple[int, int]], evicted: bytes | None) -> None:
        self.pairs = pairs
        self.forgotten = forgotten.union(self.forgotten, evicted, is_full=self.is_full)

    def record(self, absorbed: Collection[int], destination: int, evicted: bytes = forgotten.NOTHING) -> None:
        """Record that a shard which had absorbed these logs has moved into the log `destination` of another node."""
        destinations, included = dict(self.pairs), set(absorbed)
        for log_id in absorbed:
            earlier = destinations.pop(log_id, destination)
            # A shard that has never absorbed the earlier destination has only an older copy of the log.
            destinations[log_id] = destination if earlier in included else earlier
        self.pairs = [*destinations.items()][-HANDED_OFF_MAX_COUNT:]
        self.forgotten = forgotten.union(self.forgotten, evicted)
        if oldest := [*destinations][:-HANDED_OFF_MAX_COUNT]:
            self.forgotten = forgotten.with_logs(self.forgotten, oldest)

    @property
    def is_full(self) -> bool:
        """Whether this node may have forgotten some of its handoffs."""
        return len(self.pairs) >= HANDED_OFF_MAX_COUNT

    def has_newer_than(self, logs: Collection[int]) -> bool:
        """Return whether this node has handed off newer state than a copy with the logs `logs` can have."""
        known = set(logs)
        return any(absorbed in known and destination not in known for absorbed, destination in self.pairs)
