"""The election of the owner. Its delayed shard holds the delayed jobs and the schedules of periodic tasks.

The *owner* is the elected leader: the primary of the delayed shard. Each new owner takes a term that is higher than any
that it has seen, so that members can reject the log entries and assignments of an earlier owner. The owner changes in
these cases:

- The owner dies. The backup with the best replica takes over (see `takeover.py`).
- The owner leaves, or a member has a better disk for the shard (see `durable_owner.py`). The owner hands the shard off.
- No replica exists. The oldest member creates an empty delayed shard.
- There are two owners after a partition heals or clusters merge. The higher term wins, then the member that joined
  earlier, then the lower incarnation. The loser hands its shard off to the winner.
- The owner's event loop is blocked for `SUPERSEDE_AFTER_MS`. The first responsive backup takes over. The old owner
  remains a member and keeps its running jobs. Before it changes the shard again, it asks the other members whether it
  is still the owner.
"""

from collections.abc import Callable

from zhero._model.schema.events import OwnerChanged
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import OwnerAnnouncement
from zhero._model.schema.timestamps import GENERATION

from ..membership.member_list import Member
from ..membership.shutdown import SERVING_STAGES
from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.shard import Shard
from .context import FailoverContext

CLAIM_DELAY_MS = 2_000
"""How long the cluster must be without an owner before the oldest member makes itself the owner.

That member starts with an empty delayed shard. A backup that has a replica of the shard does not wait this long.
Detecting a silent owner takes about 7 seconds, and both times together must fit into the default `accept_timeout`.
"""
TAKEOVER_WAIT_MS = 30_000
"""The same delay while another member is taking over a shard, which may be the delayed shard."""
SUPERSEDE_AFTER_MS = 5_000
"""How long the owner's event loop must be blocked before a backup takes over the delayed shard."""
VERIFY_AFTER_PAUSE_MS = 4_000
"""How long the owner must have stalled before it checks whether a backup has taken over the delayed shard.

The value is lower than `SUPERSEDE_AFTER_MS` to allow for differences in clocks and heartbeat timing.
"""


class Ownership:
    """The component that elects the owner, which manages the delayed shard.

    Args:
        on_owner_changed: Called when this node or another member has become the owner.
    """

    def __init__(self, context: FailoverContext, on_owner_changed: Callable[[int], None]) -> None:
        self._context = context
        self._members = context.members
        self._shards = context.shards
        self._on_owner_changed = on_owner_changed
        self.delayed_shard_id: ShardId | None = None
        # The last announcement of each member. A losing owner may die before it learns of the winner, so when the known
        # owner departs, the best remaining announcement decides.
        self._announced: dict[Incarnation, ShardId] = {}
        self._max_term = 0
        self._ownerless_since_ms = 0
        self._pending_claim_at_ms: int | None = None
        self._needs_announcement = False  # this node has become the owner and has not announced it yet
        self.awaits_previous_owner = False  # there was an owner before the restart, and it may return

    @property
    def owner(self) -> Incarnation | None:
        """The owner, or None if no owner is known."""
        return None if self.delayed_shard_id is None else self.delayed_shard_id.primary

    @property
    def rival(self) -> Incarnation | None:
        """The other member to which this node must hand off a delayed shard that it serves, or None."""
        owner = self.owner
        is_other = owner is not None and owner in self._members and owner != self._members.local.incarnation
        return owner if is_other and not self._needs_announcement else None

    @property
    def is_local(self) -> bool:
        return self._shards.delayed is not None and self._shards.delayed.role is Role.SERVING

    @property
    def is_idle(self) -> bool:
        """Whether an owner is elected and stable, so that `process_pending` has nothing to do."""
        log, current = self._shards.delayed, self.delayed_shard_id
        if current is None or self._needs_announcement:
            return False
        if log is None:
            return current.primary != self._members.local.incarnation
        return current == log.id and log.role is Role.SERVING

    # --- changes of owner ---------------------------------------------------------------------------------------------

    def prepare_shard(self, term: int) -> ShardLog:
        """Create an empty delayed shard, which this node can fill before other nodes see it."""
        shard = Shard("delayed", self._members.local.incarnation, term, self._context.limits, self._context.id_reader)
        log = ShardLog(shard, term, Role.PREPARING)
        self._shards.prepare(log)
        return log

    def next_term(self, after: int) -> int:
        """Return the term for a delayed shard with a new id. It is higher than `after` and than every known term."""
        self._max_term = max(after, self._max_term) + 1
        return self._max_term

    def become_owner(self, source: ShardId | None, log: ShardLog | None = None) -> ShardLog:
        """Make this node the owner, and return the delayed shard.

        If this node is already the owner, return the existing shard.

        The caller must merge the previous owner's data into the shard before it calls `announce_if_new`. That call
        creates a new schedule for each periodic task that has none in the shard.

        Args:
            source: The shard that the caller merges into the result. If a member is already the owner of another
                delayed shard, this node does not announce itself, and hands the result off to that member.
            log: A shard from `prepare_shard` to use instead of an empty one.
        """
        if self._shards.delayed is not None:
            return self._shards.delayed
        term = self.next_term(0 if source is None else source.term)
        log = log or self.prepare_shard(term)
        log.term = term
        log.shard.epoch = max(log.shard.epoch, log.term)
        log.peer_count = len(self._members.peers)  # so that even the first imported job waits for replication
        log.become(Role.SERVING)
        current = self.delayed_shard_id
        self._needs_announcement = current is None or current == source or current.primary not in self._members
        return self._shards.activate(log)

    def announce_if_new(self, now_ms: int) -> None:
        """If `become_owner` has just made this node the owner, announce the new owner to all members."""
        log = self._shards.delayed
        if self._needs_announcement and log is not None:
            self._set_delayed_shard(log.id, now_ms)
            self.announce()
        self._needs_announcement = False

    def announce(self, *receivers: Member) -> None:
        """If this node is the owner, announce that to these members, or else to all members."""
        log = self._shards.delayed
        if log is not None and log.primary == self._members.local.incarnation:
            for member in receivers or self._members.others:
                self._context.effects.send_reliable(member.incarnation, OwnerAnnouncement(log.id))

    def handle_announcement(self, sender: Incarnation, message: OwnerAnnouncement, now_ms: int) -> None:
        shard_id = message.shard_id
        if shard_id.name != "delayed":
            return
        self._announced[sender] = shard_id
        self._max_term = max(self._max_term, shard_id.term)
        if (local_log := self._shards.delayed) is not None:
            local_log.is_gated = True
            if local_log.primary == self._members.local.incarnation and self._outranks(local_log.id, shard_id):
                self._context.effects.send_reliable(sender, OwnerAnnouncement(local_log.id))
                return
        current = self.delayed_shard_id
        if current is None or current.primary not in self._members or not self._outranks(current, shard_id):
            self._set_delayed_shard(shard_id, now_ms)

    def handle_shard_moved(self, shard_id: ShardId, into: ShardId, now_ms: int) -> None:
        """If the delayed shard has moved to the shard `into`, record the primary of that shard as the new owner."""
        if shard_id == self.delayed_shard_id and into.primary in self._members:
            self._set_delayed_shard(into, now_ms)

    def _outranks(self, shard_id: ShardId, other: ShardId) -> bool:
        return self._rank(shard_id) < self._rank(other)

    def _rank(self, shard_id: ShardId) -> tuple[int, int, Incarnation]:
        member = self._members.get(shard_id.primary)
        join_number = member.join_number if member is not None else 1 << 62
        return -shard_id.term, join_number, shard_id.primary

    def _set_delayed_shard(self, shard_id: ShardId, now_ms: int) -> None:
        self._max_term = max(self._max_term, shard_id.term)
        if shard_id == self.delayed_shard_id:
            return
        self.delayed_shard_id = shard_id
        member = self._members.get(shard_id.primary)
        if member is not None:
            self._context.effects.emit(OwnerChanged(member.info, shard_id.term, member is self._members.local))
        self._on_owner_changed(now_ms)

    def resume(self, now_ms: int) -> None:
        """Announce again that this node is the owner, after an interruption or with a new id for the shard."""
        log = self._shards.delayed
        if log is not None:
            if log.id == self.delayed_shard_id:
                self._on_owner_changed(now_ms)  # tasks may have changed meanwhile
            self._set_delayed_shard(log.id, now_ms)
            self.announce()

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        self._announced.pop(incarnation, None)
        if self.owner == incarnation:
            self._forget_owner(now_ms)

    def _forget_owner(self, now_ms: int) -> None:
        """Fall back on the best remaining announcement, if there is one."""
        self.delayed_shard_id, self._ownerless_since_ms = None, now_ms
        moved = self._context.moves.destinations
        owned = [item for item in self._announced.values() if item not in moved and item.primary in self._members]
        if owned and not self.is_local:
            self._set_delayed_shard(min(owned, key=self._rank), now_ms)

    def relinquish(self, now_ms: int) -> None:
        """Record that this node is no longer the owner, because it has handed the delayed shard to another member."""
        if self.owner is None or self.owner.node == self._members.local.incarnation.node:
            self._forget_owner(now_ms)

    # --- election -----------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int, *, has_replica: bool) -> None:
        """If no owner is known, announce this node's delayed shard, or create an empty one when that is allowed.

        Args:
            has_replica: Whether this node has a replica of a delayed shard that has lost its primary.
        """
        log = self._shards.delayed
        self._pending_claim_at_ms = None
        if self.delayed_shard_id is not None:
            return
        if log is not None:
            if log.role is Role.SERVING and not self._needs_announcement:
                self.resume(now_ms)  # The other owner died before the handoff.
        elif self._may_claim(now_ms) and not has_replica:
            log = self.become_owner(None)
            # Another cluster may run the same jobs. A lost shard may return, and had one generation in each term.
            log.start_generation(log.term * GENERATION, is_takeover=True)
            log.shard.queue.first_epoch = log.shard.epoch if log.term == 1 else 0
            log.close_gate()
            self.announce_if_new(now_ms)
        elif now_ms < self._claim_at_ms() and self._members.shutdown.stage in SERVING_STAGES:
            self._pending_claim_at_ms = self._claim_at_ms()

    def _claim_at_ms(self) -> int:
        peers = self._members.peers
        # The backup need not be the oldest member, and with `partition="majority"` its takeover lasts several seconds.
        delay_ms = TAKEOVER_WAIT_MS if any(member.is_taking_over for member in peers) else CLAIM_DELAY_MS
        return self._ownerless_since_ms + delay_ms if peers else 0

    def _may_claim(self, now_ms: int) -> bool:
        is_allowed = (
            self._context.majority.has_lease
            and self._members.shutdown.stage in SERVING_STAGES
            and not self.awaits_previous_owner
        )
        is_oldest = all(map(self._members.local.is_older_than, self._members.peers))
        return is_allowed and is_oldest and now_ms >= self._claim_at_ms()

    def deadline_ms(self) -> int | None:
        """Return the time at which this node can make itself the owner because the cluster has none, or None."""
        return self._pending_claim_at_ms
