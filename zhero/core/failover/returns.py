"""Returning a replica to a restarted primary whose journal has lost its last entries.

After a power failure, a backup can have more entries than the primary's journal. The backup does not take the shard
over in that case: two restarted primaries could then wait for each other's takeover for ever (seeds 900022 and
7000283). Instead it sends its replica to the primary, which continues from it (see `rejoin.py`). The backup keeps the
replica until then (see `takeover.py`).

At most one replica per backup is buffered for each local shard that is being verified.
"""

from __future__ import annotations

from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_schedules
from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.member_list import MemberList
from ..schema.effects import Outbox
from ..schema.members import Incarnation, ShardId
from ..schema.messages import HandoffChunk
from ..schema.records import Chunk
from ..schema.validation import are_valid_numbers, is_valid_chunk

CHUNK_ESTIMATE_BYTES = 128 * 1024


def send_shard(
    outbox: Outbox, to: Incarnation, shard_id: ShardId, shard: Shard, now_ms: int, last_index: int = 0
) -> None:
    """Send a whole shard in chunks, to a successor or back to its primary. See `HandoffChunk` for `last_index`."""
    for chunk in export_all(shard):
        outbox.send_reliable(to, HandoffChunk(shard_id, chunk, False, now_ms, last_index), CHUNK_ESTIMATE_BYTES)
    outbox.send_reliable(to, HandoffChunk(shard_id, export_schedules(shard), True, now_ms, last_index))


@dataclass(slots=True)
class ReturnedShard:
    """A complete replica that a backup has sent back, with the index of its last entry."""

    last_index: int
    chunks: list[Chunk]


class ReturnedShards:
    """Collects the replicas that backups send back to this node, and keeps the longest one of each shard."""

    def __init__(self, member_list: MemberList, limits: Limits) -> None:
        self._member_list = member_list
        self._limits = limits
        self._chunks: dict[tuple[Incarnation, ShardId], list[Chunk]] = {}
        self._complete: dict[ShardId, ReturnedShard] = {}

    def handle_chunk(self, sender: Incarnation, message: HandoffChunk) -> None:
        """Store one chunk of a returned replica.

        Raises:
            ValueError: The chunks do not form a valid shard. They are discarded.
        """
        shard_id = message.shard_id
        if shard_id.primary.node != self._member_list.local.incarnation.node:
            return
        chunks = self._chunks.setdefault((sender, shard_id), [])
        chunks.append(message.chunk)
        if not message.last:
            return
        del self._chunks[sender, shard_id]
        if not (are_valid_numbers(message.last_index) and all(map(is_valid_chunk, chunks))):
            raise ValueError("the returned chunks do not form a valid shard")
        trial_shard = Shard(shard_id.name, shard_id.primary, 0, self._limits, can_dispatch=False)
        for chunk in chunks:
            trial_shard.import_chunk(chunk)  # fail now, before the primary depends on this replica
        best = self._complete.get(shard_id)
        if best is None or best.last_index < message.last_index:
            self._complete[shard_id] = ReturnedShard(message.last_index, chunks)

    def pop(self, shard_id: ShardId | None) -> ReturnedShard | None:
        """Remove and return the returned replica of a shard, or None if no complete one has arrived."""
        return None if shard_id is None else self._complete.pop(shard_id, None)

    def clear(self) -> None:
        """Discard all returned replicas, including incomplete ones."""
        self._chunks.clear()
        self._complete.clear()
