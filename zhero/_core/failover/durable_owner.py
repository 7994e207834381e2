"""Moving the delayed shard to a member that can store and serve it better.

The delayed shard holds the state that lives longest: delayed jobs, schedules and workflows. Whichever node has become
its owner by an election or a takeover, the shard moves by a handoff (see `handoff.py`) in three cases:

- A node with a durable disk asks an owner that has none. The request comes from the successor, because only the
  successor knows that it has recovered its journal and can accept the shard at once.
- An owner whose disk is full gives the shard to a member with space. Otherwise it would refuse the delayed, limited and
  unique jobs of the whole cluster.
- A slow owner gives a small shard to a backup that is responsive, and whose disk is at least as durable.
"""

from zhero._model.schema.limits import FULL_PERCENT, SPARE_CAPACITY_PERCENT
from zhero._model.schema.members import Incarnation, MemberState, ShardId
from zhero._model.schema.messages import RequestHandoff

from ..membership.member_list import Member
from ..membership.shutdown import Stage
from ..replication.log import ShardLog
from ..replication.roles import BackupRole, Role
from .context import FailoverContext
from .handoff import Handoffs
from .owner import Ownership

REQUEST_INTERVAL_MS = 2_000
"""How long a node waits before it repeats a request or a failed handoff. An owner ignores requests in a failover."""
REPLICA_WAIT_MS = 2_000
"""How long a node waits for a replica of the delayed shard, so that the handoff need not send the jobs."""
SLOW_OWNER_MIN_MS = 30_000
"""How long a node keeps a shard that it has received, even if it is slow. Each handoff delays the cluster's calls."""
SLOW_OWNER_MAX_JOBS = 5_000
"""The largest shard that a slow owner gives away.

Calls may wait until the successor has copied and replicated every job, which can take longer than `accept_timeout` for
a large shard. A slow owner only answers them late.
"""
FULL_DISK_WAIT_MS = 10_000
"""How long a disk must have had space again before its node requests the shard. The handoff itself frees some space."""


class DurableOwner:
    """The component that requests the delayed shard for this node, and that gives it to a better member."""

    def __init__(self, context: FailoverContext, handoffs: Handoffs, ownership: Ownership) -> None:
        self._context = context
        self._members = context.members
        self._handoffs = handoffs
        self._ownership = ownership
        self._wanted: ShardId | None = None
        self._request_at_ms = 0
        self._has_requested = False
        self._has_space_at_ms = 0
        self._was_full = False
        self._hand_off_at_ms = 0
        self._served: ShardId | None = None
        self._kept_until_ms = 0

    def process_pending(self, now_ms: int, *, is_settled: bool) -> None:
        """Request the delayed shard or give it away, if another member would be the better owner.

        Args:
            is_settled: Whether no failover or recovery is in progress on this node.
        """
        is_full, log = self._context.replicas.has_disk_fault, self._context.shards.delayed
        if self._was_full and not is_full:
            self._has_space_at_ms = now_ms + FULL_DISK_WAIT_MS
        self._was_full = is_full
        if log is not None and log.id != self._served:
            self._served, self._kept_until_ms = log.id, now_ms + SLOW_OWNER_MIN_MS if log.term > 1 else 0
        may_hand_off = is_settled and now_ms >= self._hand_off_at_ms
        if log is not None and may_hand_off and (is_full or self._is_too_slow(log, now_ms)) and self._can_hand_off(log):
            self._give_away(log, now_ms, is_full=is_full)
        self._request(self._shard_to_request() if is_settled else None, now_ms)

    # --- the successor ------------------------------------------------------------------------------------------------

    def _request(self, shard_id: ShardId | None, now_ms: int) -> None:
        if shard_id != self._wanted:
            self._wanted, self._has_requested = shard_id, False
            self._request_at_ms = now_ms + REPLICA_WAIT_MS
        if shard_id is None:
            return
        if now_ms < self._has_space_at_ms:
            self._request_at_ms = self._has_space_at_ms
            return
        replica = next((replica for key, replica in self._context.replicas if key == shard_id), None)
        is_complete = replica is not None and replica.role is BackupRole.FOLLOWING and replica.has_all_results
        if now_ms >= self._request_at_ms or (is_complete and not self._has_requested):
            self._request_at_ms = now_ms + REQUEST_INTERVAL_MS
            is_loading = replica is not None and not is_complete
            if not is_loading and self._context.replicas.full_percent() <= FULL_PERCENT:
                self._has_requested = True
                self._context.effects.send(shard_id.primary, RequestHandoff(shard_id))

    def _shard_to_request(self) -> ShardId | None:
        shard_id = self._ownership.delayed_shard_id
        if shard_id is None or not self._members.local.info.durable_disk or not self._is_running:
            return None
        owner = self._members.get(shard_id.primary)
        return None if owner is None or owner.info.durable_disk else shard_id

    # --- the owner ----------------------------------------------------------------------------------------------------

    def handle_request(self, sender: Incarnation, message: RequestHandoff, now_ms: int, *, is_settled: bool) -> None:
        """Hand the delayed shard off to a member with a durable disk, unless this is a bad moment."""
        log = self._context.shards.delayed
        if log is None or log.id != message.shard_id or not self._can_hand_off(log):
            return
        if is_settled and _is_ready(self._members.members[sender]) and not self._members.local.info.durable_disk:
            self._handoffs.hand_off(log, sender, now_ms)

    def _give_away(self, log: ShardLog, now_ms: int, *, is_full: bool) -> None:
        """Hand the delayed shard off to a member that has space for it and is a better owner, if there is one."""
        candidates: list[tuple[bool, bool, bool, int, Incarnation]] = []
        for member in self._members.peers:
            has_replica = self._context.replication.has_full_replica(log, member.incarnation)
            has_space = member.full_percent <= (FULL_PERCENT if has_replica else SPARE_CAPACITY_PERCENT)
            # A slow node would take long to send the shard. The ranking soon gives a responsive member a replica.
            is_faster = has_replica and not member.is_slow
            is_better = is_full or (is_faster and member.info.durable_disk >= self._members.local.info.durable_disk)
            if is_better and has_space and member.heartbeat_count and not member.is_silent and _is_ready(member):
                rank = not member.info.durable_disk, not has_replica, member.is_slow, member.join_number
                candidates.append((*rank, member.incarnation))
        if candidates:
            self._hand_off_at_ms = now_ms + REQUEST_INTERVAL_MS
            self._handoffs.hand_off(log, min(candidates)[-1], now_ms)

    def _is_too_slow(self, log: ShardLog, now_ms: int) -> bool:
        """Return whether this node is slow, and a faster owner would be worth the delay of a handoff."""
        return self._members.local.is_slow and now_ms >= self._kept_until_ms and len(log.shard) <= SLOW_OWNER_MAX_JOBS

    def _can_hand_off(self, log: ShardLog) -> bool:
        return log.role is Role.SERVING and self._is_running

    # --- status -------------------------------------------------------------------------------------------------------

    @property
    def _is_running(self) -> bool:
        return self._members.shutdown.stage is Stage.RUNNING and self._context.majority.has_lease

    @property
    def is_idle(self) -> bool:
        """Whether this node is not waiting for the delayed shard."""
        return self._wanted is None and self._shard_to_request() is None

    def deadline_ms(self) -> int | None:
        return None if self._wanted is None else self._request_at_ms


def _is_ready(member: Member) -> bool:
    """Return whether a member would answer a handoff promptly. The shard is not served until it does."""
    return member.state is MemberState.ALIVE and not (member.is_leaving or member.is_lagging)
