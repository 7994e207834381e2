"""Fencing: the one place that checks whether the sender of a message is still the primary of its shard.

A shard's id includes its primary and its term, and changes with either of them. A message under an id that has been
superseded is rejected. The reply names the new shard, and the sender steps down (see `Placement`).
"""

from collections.abc import Callable
from typing import Any

from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import (
    AppendEntries,
    AssignJobs,
    DropReplica,
    PrimaryMessage,
    ShardMoved,
    SnapshotChunk,
    StartReplica,
)

from ..membership.shutdown import Stage
from ..replication.roles import BackupRole
from .context import FailoverContext


class Fencing:
    """The filter through which all messages from a shard's primary pass."""

    def __init__(self, context: FailoverContext) -> None:
        self._context = context
        self._moves = context.moves
        self._unstarted: set[ShardId] = set()

    def deliver(
        self,
        handler: Callable[[Incarnation, Any, int], None],
        sender: Incarnation,
        message: PrimaryMessage,
        now_ms: int,
    ) -> None:
        """Pass `message` to `handler` if `sender` is the current primary of the message's shard."""
        shard_id, moves = message.shard_id, self._moves
        if shard_id.primary != sender:
            return
        if type(message) is StartReplica and self._context.members.shutdown.stage is Stage.LEFT:
            self._unstarted.add(shard_id)  # The journal would get a replica that is not marked as outdated.
        # The rest of that stream would be applied to the earlier replica, which it does not continue.
        if (
            self._unstarted
            and shard_id in self._unstarted
            and isinstance(message, StartReplica | SnapshotChunk | AppendEntries)
        ):
            return
        if shard_id not in moves.destinations or (into := moves.resolve(shard_id)) == shard_id:
            handler(sender, message, now_ms)
            return
        if isinstance(message, DropReplica):  # A former primary releases the replicas that it has kept for a handoff.
            replica = self._context.replicas.get(shard_id)
            if replica is not None and replica.role is BackupRole.FOLLOWING:
                handler(sender, message, now_ms)
                return
        if isinstance(message, AssignJobs):
            self._context.primary_changes.reject_jobs(sender, message)
        self._context.effects.send_reliable(sender, ShardMoved(shard_id, into, shard_id in moves.partial))
