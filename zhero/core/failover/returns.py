"""Returning a replica to a restarted primary whose journal has lost its last entries.

After a power failure, a backup can have more entries than the primary's journal. The backup does not take the shard
over in that case: two restarted primaries could then wait for each other's takeover for ever (seeds 900022 and
7000283). Instead it sends its replica to the primary, which continues from it (see `rejoin.py`). The backup keeps the
replica until then (see `takeover.py`).

At most one replica per backup is buffered for each local shard that is being verified.
"""

from __future__ import annotations

from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_plans
from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.roster import Roster
from ..schema.effects import Outbox
from ..schema.messages import HandoffChunk
from ..schema.records import Chunk
from ..schema.validation import are_valid_numbers, is_valid_chunk
from ..schema.values import Incarnation, ShardId

OFFER_BYTES = 128 * 1024


def offer(outbox: Outbox, to: Incarnation, shard_id: ShardId, shard: Shard, now_ms: int, number: int = 0) -> None:
    """Send a whole shard in chunks, to a successor or back to its primary. See `HandoffChunk` for `last_index`."""
    for chunk in export_all(shard):
        outbox.send_reliable(to, HandoffChunk(shard_id, chunk, False, now_ms, number), OFFER_BYTES)
    outbox.send_reliable(to, HandoffChunk(shard_id, export_plans(shard), True, now_ms, number))


@dataclass(slots=True)
class Returned:
    """A complete replica that a backup has sent back, with the index of its last entry."""

    number: int
    chunks: list[Chunk]


class Returns:
    """Collects the replicas that backups send back to this node, and keeps the longest one of each shard."""

    def __init__(self, roster: Roster, limits: Limits) -> None:
        self._roster = roster
        self._limits = limits
        self._pieces: dict[tuple[Incarnation, ShardId], list[Chunk]] = {}
        self._whole: dict[ShardId, Returned] = {}

    def on_offer(self, sender: Incarnation, message: HandoffChunk) -> None:
        """Store one chunk of a returned replica.

        Raises:
            ValueError: The chunks do not form a valid shard. They are discarded.
        """
        shard_id = message.shard_id
        if shard_id.primary.node != self._roster.mine.life.node:
            return
        chunks = self._pieces.setdefault((sender, shard_id), [])
        chunks.append(message.chunk)
        if not message.last:
            return
        del self._pieces[sender, shard_id]
        if not (are_valid_numbers(message.last_index) and all(map(is_valid_chunk, chunks))):
            raise ValueError("the returned chunks do not form a valid shard")
        tried = Shard(shard_id.name, shard_id.primary, 0, self._limits, is_claimed=False)
        for chunk in chunks:
            tried.take_in(chunk)  # fail now, before the primary depends on this replica
        known = self._whole.get(shard_id)
        if known is None or known.number < message.last_index:
            self._whole[shard_id] = Returned(message.last_index, chunks)

    def take(self, shard_id: ShardId | None) -> Returned | None:
        """Remove and return the returned replica of a shard, or None if no complete one has arrived."""
        return None if shard_id is None else self._whole.pop(shard_id, None)

    def clear(self) -> None:
        """Discard all returned replicas, including incomplete ones."""
        self._pieces.clear()
        self._whole.clear()
