"""Moving the delayed shard to a member with a durable disk.

The delayed shard holds the state that lives longest: delayed jobs, schedules and workflows. Whichever node has become
its owner by an election or a takeover, the shard should end up on a node whose journal outlives it.

A node with a durable disk asks an owner that has none for a handoff (see `handoff.py`). The request comes from the
successor, because only the successor knows that it has recovered its journal and can accept the shard at once.
"""

from __future__ import annotations

from ..limits import FULL_PERCENT
from ..membership.lifecycle import Stage
from ..replication.roles import BackupRole, Role
from ..schema.gossip import PLACEMENT_PROTOCOL
from ..schema.members import Incarnation, ShardId
from ..schema.messages import RequestHandoff
from .context import FailoverContext
from .handoff import Handoffs
from .owner import Ownership

REQUEST_INTERVAL_MS = 2_000
"""How long a node waits before it repeats its request. The owner ignores a request during a failover."""
REPLICA_WAIT_MS = 2_000
"""How long a node waits for a replica of the delayed shard, which makes the handoff almost instantaneous."""


class DurableOwner:
    """The component that requests the delayed shard for this node, and that answers such requests."""

    def __init__(self, context: FailoverContext, handoffs: Handoffs, ownership: Ownership) -> None:
        self._context = context
        self._members = context.members
        self._handoffs = handoffs
        self._ownership = ownership
        self._wanted: ShardId | None = None
        self._request_at_ms = 0
        self._has_requested = False

    def process_pending(self, now_ms: int, *, is_settled: bool) -> None:
        """Request the delayed shard if this node has a durable disk and the owner has none.

        Args:
            is_settled: Whether no failover or recovery is in progress on this node.
        """
        shard_id = self._shard_to_request() if is_settled else None
        if shard_id != self._wanted:
            self._wanted, self._request_at_ms, self._has_requested = shard_id, now_ms + REPLICA_WAIT_MS, False
        if shard_id is None:
            return
        replica = next((replica for key, replica in self._context.replicas if key == shard_id), None)
        is_complete = replica is not None and replica.role is BackupRole.FOLLOWING and replica.has_all_results
        if now_ms >= self._request_at_ms or (is_complete and not self._has_requested):
            self._request_at_ms = now_ms + REQUEST_INTERVAL_MS
            if replica is None or is_complete:  # Otherwise the snapshot is still arriving.
                self._has_requested = True
                self._context.outbox.send(shard_id.primary, RequestHandoff(shard_id))

    def _shard_to_request(self) -> ShardId | None:
        shard_id = self._ownership.delayed_shard_id
        if shard_id is None or not self._members.local.info.durable_disk or not self._is_running:
            return None
        owner = self._members.get(shard_id.primary)
        if owner is None or owner.info.durable_disk or (owner.protocol or 0) < PLACEMENT_PROTOCOL:
            return None
        # A full owner would refuse every new delayed job of the cluster.
        return None if self._context.replicas.full_percent() > FULL_PERCENT else shard_id

    @property
    def _is_running(self) -> bool:
        return self._members.lifecycle.stage is Stage.RUNNING and self._context.majority.has_lease

    def handle_request(self, sender: Incarnation, message: RequestHandoff, now_ms: int, *, is_settled: bool) -> None:
        """Hand the delayed shard off to a member with a durable disk, unless this is a bad moment."""
        log, member = self._context.shards.delayed, self._members.members[sender]
        if log is None or log.id != message.shard_id or log.role is not Role.SERVING or not self._is_running:
            return
        # The shard is not served during the handoff, so a successor that is slow to answer would hold up every caller.
        is_ready = not (member.is_leaving or member.is_lagging)
        if is_settled and is_ready and not self._members.local.info.durable_disk:
            self._handoffs.hand_off(log, sender, now_ms)

    @property
    def is_idle(self) -> bool:
        """Whether this node is not waiting for the delayed shard."""
        return self._wanted is None and self._shard_to_request() is None

    def deadline_ms(self) -> int | None:
        return None if self._wanted is None else self._request_at_ms
