"""Sending a replica back to a restarted primary whose journal has lost its last entries.

After a power failure, a backup can have more log entries than the primary's journal. The backup then sends its replica
to the primary, and the primary restores its shard from the replica (see `rejoin.py`). The backup keeps the replica
until the primary serves the shard again (see `takeover.py`).

The backup does not take the shard over instead, because that could deadlock. Two restarted nodes that are each other's
backups could each wait for the other's takeover (simulation seeds 900022 and 7000283).

The primary buffers at most one replica per backup and shard. It discards these replicas when it has finished checking
whether it is still the primary.
"""

from __future__ import annotations

from collections.abc import Iterator

from ..jobs.shard import Shard
from ..jobs.snapshot import CHUNK_BYTES, export_all, export_schedules
from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.member_list import MemberList
from ..schema.effects import Outbox
from ..schema.members import Incarnation, ShardId
from ..schema.messages import HandoffChunk
from ..schema.records import Chunk
from ..schema.validation import are_valid_numbers, is_valid_chunk

CHUNK_ESTIMATE_BYTES = 128 * 1024


def shard_messages(
    shard_id: ShardId, shard: Shard, at_ms: int, last_index: int = 0, size_bytes: int = CHUNK_BYTES
) -> Iterator[HandoffChunk]:
    """Yield the messages that carry a whole shard to another member. The shard must not change meanwhile.

    There are two uses. In a handoff, the receiver is the shard's next primary. After a restart, a backup sends its
    replica to the primary, whose journal is incomplete. The backup then sets `last_index` to the index of the replica's
    last log entry.
    """
    for chunk in export_all(shard, size_bytes):
        yield HandoffChunk(shard_id, chunk, False, at_ms, last_index)
    yield HandoffChunk(shard_id, export_schedules(shard), True, at_ms, last_index)


def send_shard(
    outbox: Outbox, to: Incarnation, shard_id: ShardId, shard: Shard, now_ms: int, last_index: int = 0
) -> None:
    """Send all `shard_messages` at once."""
    for message in shard_messages(shard_id, shard, now_ms, last_index):
        outbox.send_reliable(to, message, 100 if message.last else CHUNK_ESTIMATE_BYTES)


@dataclass(slots=True)
class ReturnedShard:
    """A complete replica that a backup has sent to its restarted primary, and the index of the replica's last entry."""

    last_index: int
    chunks: list[Chunk]


class ReturnedShards:
    """Collects the replicas that backups send back to this restarted primary.

    For each shard, only the replica with the most log entries is kept.
    """

    def __init__(self, member_list: MemberList, limits: Limits) -> None:
        self._member_list = member_list
        self._limits = limits
        self._chunks: dict[tuple[Incarnation, ShardId], list[Chunk]] = {}
        self._complete: dict[ShardId, ReturnedShard] = {}

    def handle_chunk(self, sender: Incarnation, message: HandoffChunk) -> None:
        """Store one chunk of a replica that a backup is sending back to this node.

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
            raise ValueError("the backup sent back a replica with invalid contents")
        trial_shard = Shard(shard_id.name, shard_id.primary, 0, self._limits, can_dispatch=False)
        for chunk in chunks:
            trial_shard.import_chunk(chunk)  # fail now, before the primary depends on this replica
        best = self._complete.get(shard_id)
        if best is None or best.last_index < message.last_index:
            self._complete[shard_id] = ReturnedShard(message.last_index, chunks)

    def pop(self, shard_id: ShardId | None) -> ReturnedShard | None:
        """Remove and return the replica that a backup has sent back for `shard_id`.

        Return None if no complete replica has arrived.
        """
        return None if shard_id is None else self._complete.pop(shard_id, None)

    def clear(self) -> None:
        """Discard all replicas that backups have sent back, including partly received replicas."""
        self._chunks.clear()
        self._complete.clear()
