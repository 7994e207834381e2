"""Handoff: a live primary (the source) moves its shard to another member (the successor).

A handoff happens when a node leaves, and when two nodes turn out to have copies of the same jobs.

1. The source stops serving the shard, and names its workers. It sends the shard in chunks, unless the successor already
   has a complete replica.
2. The successor merges the shard into its own, and announces the move to all members (see `offers.py`).
3. The successor confirms that the merged jobs are replicated. Only then does the source drop the shard and its
   replicas. If either node dies before that, the other node still has all jobs.

The source exports one chunk per loop iteration. That is safe because a shard does not change while it is handed off.

This module is the source's side.
"""

from collections.abc import Callable, Iterator

from zhero._model.schema.members import Incarnation, ShardId, ShardName
from zhero._model.schema.messages import HandoffAccepted, HandoffChunk, HandoffRefused, ShardMoved
from zhero._model.schema.records import Chunk

from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.lineage import log_id_of
from ..shard.snapshot import export_all, export_schedules
from .context import FailoverContext
from .copies import Copy
from .replica_import import ReplicaImports

HANDOFF_CHUNK_FACTOR = 2
"""The size of a chunk that is sent to a successor, as a multiple of `Limits.chunk_bytes`."""


class Handoffs:
    """The component that hands off this node's shards.

    Args:
        on_handed_off: Called with each shard that a successor has accepted.

    Attributes:
        refused_by: The members that have refused a shard of this node.
    """

    def __init__(
        self, context: FailoverContext, imports: ReplicaImports, on_handed_off: Callable[[ShardLog, int], None]
    ) -> None:
        self._context = context
        self._imports = imports
        self._on_handed_off = on_handed_off
        self._successors: dict[ShardName, Incarnation] = {}  # Valid while the role is HANDING_OFF.
        self._unsent: dict[ShardLog, Iterator[HandoffChunk]] = {}  # The chunks that the successor still needs.
        self._next_at_ms = 0
        self._chunk_bytes = HANDOFF_CHUNK_FACTOR * context.limits.chunk_bytes
        self.refused_by: set[Incarnation] = set()

    def hand_off(self, log: ShardLog, successor: Incarnation, now_ms: int) -> None:
        """Stop serving a local shard, and send the shard to `successor`.

        If the handoff fails, the role becomes VERIFYING, and `rejoin.py` decides what happens next.
        """
        self._imports.finish(now_ms)
        self._context.sender.return_unsent(log, now_ms)
        log.is_gated |= log.role is not Role.SERVING
        log.become(Role.HANDING_OFF)
        self._offer(log, successor, now_ms)

    def _offer(self, log: ShardLog, successor: Incarnation | None, now_ms: int) -> None:
        context = self._context
        self._unsent.pop(log, None)
        # Only another member would reply. A faulty peer can name this node as its own successor.
        if successor is None or successor not in context.members or successor == context.members.local.incarnation:
            log.become(Role.VERIFYING)
            return
        self._successors[log.name] = successor
        context.replication.introduce_workers(log, successor)
        if context.replication.has_full_replica(log, successor):
            context.replication.flush(log, now_ms)
            offer = HandoffChunk(
                log.id, Chunk(), True, now_ms, replica_index=log.last_index, has_passed_gate=not log.is_gated
            )
            context.effects.send_reliable(successor, offer)
        else:
            self._start_sending(log, now_ms)

    def _start_sending(self, log: ShardLog, now_ms: int) -> None:
        # All chunks carry the time of the first, from which the successor computes the age of the offer.
        self._unsent[log] = self._messages(log, now_ms)
        self._next_at_ms = now_ms + 1
        if log.shard.kept_count + log.shard.results.item_count <= self._context.limits.at_once_count:
            self.flush(log.id)

    def _messages(self, log: ShardLog, at_ms: int) -> Iterator[HandoffChunk]:
        for chunk in export_all(log.shard, self._chunk_bytes):
            yield HandoffChunk(log.id, chunk, False, at_ms)
        last = export_schedules(log.shard)
        last.known_logs = list(Copy.of_shard(log).position.items())
        last.complete_logs = log.shard.lineage.complete_logs(log_id_of(log.id))
        yield HandoffChunk(log.id, last, True, at_ms, has_passed_gate=not log.is_gated)

    def process_pending(self, now_ms: int) -> None:
        """Send the next chunk of each shard that is being handed off."""
        if now_ms >= self._next_at_ms:
            self._next_at_ms = now_ms + 1
            for log in list(self._unsent):
                self._send_next(log)

    def flush(self, shard_id: ShardId | None = None) -> None:
        """Send all remaining chunks of a shard, or else of all shards, ahead of the messages that follow."""
        for log in list(self._unsent):
            while log in self._unsent and shard_id in (None, log.id):
                self._send_next(log)

    def _send_next(self, log: ShardLog) -> None:
        successor = self.successor_of(log)  # None after a rejoin, which also resets the link.
        message = None if successor is None else next(self._unsent[log])
        if successor is not None and message is not None:
            size = 100 if message.last else self._chunk_bytes + message.chunk.checkpoint_bytes
            self._context.effects.send_reliable(successor, message, size)
        if message is None or message.last:
            del self._unsent[log]

    def deadline_ms(self) -> int | None:
        """Return when the next chunk must be sent, or None."""
        return self._next_at_ms if self._unsent else None

    def successor_of(self, log: ShardLog) -> Incarnation | None:
        """Return the member to which a local shard is being handed off, or None."""
        return self._successors[log.name] if log.role is Role.HANDING_OFF else None

    def forget_offer(self, log: ShardLog) -> bool:
        """Return whether a shard that this node resumes had been offered to a member, which may have merged it."""
        return self._successors.pop(log.name, None) is not None

    def handle_accepted(self, sender: Incarnation, message: HandoffAccepted, now_ms: int) -> None:
        log = self._context.shards.get(message.shard_id)
        if log is not None and self.successor_of(log) == sender:
            log.become(Role.RETIRED)
            del self._successors[log.name]
            self._context.replication.retire(log)
            moved = ShardMoved(message.shard_id, message.into)
            if log.name == "delayed" and message.into.term <= log.term:
                # A member that the successor does not know yet could otherwise keep ranking this node above it.
                self._context.broadcast(moved)
            self._context.primary_changes.handle_shard_moved(moved)
            self._on_handed_off(log, now_ms)

    def handle_refused(self, sender: Incarnation, message: HandoffRefused, now_ms: int) -> None:
        log = self._context.shards.get(message.shard_id)
        if log is None or self.successor_of(log) != sender:
            return
        self.flush(log.id)  # Otherwise the successor would add the chunks of the next offer to those of this one.
        if message.lacks_replica:
            self._start_sending(log, now_ms)
            return
        if not message.is_outdated:
            self.refused_by.add(sender)
        log.become(Role.VERIFYING)

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        """Fail the handoffs to a member that has died or left. Repeat them if the member's process has rejoined."""
        self.refused_by.discard(incarnation)
        for log in self._context.shards:
            if self.successor_of(log) == incarnation:
                self._offer(log, self._context.members.current_incarnation(incarnation), now_ms)
