"""Leader election for the delayed shard, which holds the delayed jobs and the schedules of periodic tasks.

The *owner* is the elected leader: the primary of the delayed shard. Each new owner takes a term that is higher than any
that it has seen, and the pair of term and owner fences entries and assignments. The next-oldest members are the owner's
backups. The owner changes in four cases:

- The owner dies. The backup with the best replica takes over (see `takeover.py`).
- No replica exists. The oldest member creates an empty delayed shard.
- Two owners meet, because a partition heals or two clusters merge. The higher term wins, then the lower join number,
  then the lower incarnation. The loser hands its shard off to the winner.
- The owner's event loop is blocked for `SUPERSEDE_AFTER_MS`. Its first responsive backup supersedes it. The old owner
  remains a member and keeps its running jobs, and verifies its ownership before it changes the shard again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ..jobs.shard import Shard
from ..limits import Limits
from ..membership.majority import Majority
from ..membership.roster import Roster, Row
from ..replication.backup import Replicas
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.facts import OwnerChanged
from ..schema.messages import OwnerAnnouncement
from ..schema.values import Incarnation, ShardId
from .takeover import Takeover
from .transfer import Transfer

CLAIM_MS = 3_000
"""Time without an owner after which the oldest member creates a delayed shard. A backup would take over sooner."""
SUPERSEDED_MS = 5_000
"""Time for which the owner's event loop must be blocked before a backup supersedes it."""
DOUBTS_MS = 4_000
"""Length of a local pause after which the owner checks whether it was superseded.

It is shorter than `SUPERSEDE_AFTER_MS` to allow for differences in clocks and heartbeat timing.
"""


class Ownership:
    """Tracks which member is the owner, and makes this node the owner when necessary.

    Args:
        moved: Maps each shard that has been merged into another shard to that shard.
        on_owner_changed: Called when this node or another member has become the owner.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        limits: Limits,
        outbox: Outbox,
        moved: Mapping[ShardId, ShardId],
        on_changed: Callable[[int], None],
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._majority = majority
        self._limits = limits
        self._outbox = outbox
        self._moved = moved
        self._on_changed = on_changed
        self._known: ShardId | None = None
        # The last announcement of each member. A losing owner may die before it learns of the winner, so when the known
        # owner departs, the best remaining announcement decides.
        self._said: dict[Incarnation, ShardId] = {}
        self._term_max = 0
        self._ownerless_since_ms = 0
        self._claims_at_ms: int | None = None
        self._to_open = False  # this node has become the owner and has not announced it yet
        self.closed = False  # this node is leaving
        self.waits_for_owner = False  # there was an owner before the restart, and it may return

    @property
    def owner(self) -> Incarnation | None:
        """The current owner, or None if no owner is known."""
        return None if self._known is None else self._known.primary

    @property
    def known(self) -> ShardId | None:
        return self._known

    @property
    def is_mine(self) -> bool:
        return self._shards.delayed is not None and not self._shards.delayed.frozen

    @property
    def is_at_rest(self) -> bool:
        """Whether the owner is established, so that `process_pending` has nothing to do."""
        log, known = self._shards.delayed, self._known
        if known is None or self._to_open:
            return False
        return known.primary != self._roster.mine.life if log is None else known == log.id and not log.frozen

    # --- changes of owner ---------------------------------------------------------------------------------------------

    def prepare(self, term: int) -> ShardLog:
        """Create a delayed shard that this node can fill before it becomes the owner. Other nodes do not see it yet."""
        log = ShardLog(Shard("delayed", self._roster.mine.life, term, self._limits), term)
        self._shards.prepare(log)
        return log

    def begin(self, term: int, log: ShardLog | None = None) -> ShardLog:
        """Make this node the owner if it is not already, and return the delayed shard.

        Call `announce_if_new` only after importing the previous owner's data. Otherwise new schedules would be created
        before the existing ones arrive.

        Args:
            log: A shard from `prepare_shard` to use instead of an empty one.
        """
        if self._shards.delayed is not None:
            return self._shards.delayed
        log = log or self.prepare(term)
        log.term = max(term, self._term_max + 1)
        log.shard.epoch = max(log.shard.epoch, log.term)
        log.others_count = len(self._roster.peers)  # so that even the first imported job waits for replication
        self._to_open = True
        return self._shards.begin(log)

    def open(self, now_ms: int) -> None:
        """Announce this node as the owner if `become_owner` has created a shard since the last call."""
        log = self._shards.delayed
        if self._to_open and log is not None:
            self._learn(log.id, now_ms)
            self.tell_all()
        self._to_open = False

    def tell_all(self) -> None:
        """Announce to all members that this node is the owner, if it is."""
        log = self._shards.delayed
        if log is not None and log.home == self._roster.mine.life:
            for row in self._roster.others:
                self._outbox.send_reliable(row.life, OwnerAnnouncement(log.id))

    def on_arrived(self, row: Row) -> None:
        """Announce to a new member that this node is the owner, if it is."""
        log = self._shards.delayed
        if log is not None and log.home == self._roster.mine.life:
            self._outbox.send_reliable(row.life, OwnerAnnouncement(log.id))

    def on_owns(self, sender: Incarnation, message: OwnerAnnouncement, now_ms: int) -> None:
        shard_id = message.shard_id
        if shard_id.primary != sender or shard_id.name != "delayed":
            return
        if shard_id in self._moved:
            return  # sent before a handoff; messages from different members arrive in any order
        self._said[sender] = shard_id
        self._term_max = max(self._term_max, shard_id.term)
        mine = self._shards.delayed
        if mine is not None and mine.home == self._roster.mine.life and self._outranks(mine.id, shard_id):
            self._outbox.send_reliable(sender, OwnerAnnouncement(mine.id))
        elif (
            self._known is None or self._known.primary not in self._roster or not self._outranks(self._known, shard_id)
        ):
            self._learn(shard_id, now_ms)

    def on_shard_moved(self, shard_id: ShardId, into: ShardId, now_ms: int) -> None:
        """Follow the delayed shard when it is merged into the shard of another owner."""
        if shard_id == self._known and into.primary in self._roster:
            self._learn(into, now_ms)

    def _outranks(self, one: ShardId, other: ShardId) -> bool:
        return self._rank(one) < self._rank(other)

    def _rank(self, shard_id: ShardId) -> tuple[int, int, Incarnation]:
        row = self._roster.get(shard_id.primary)
        joined = row.joined if row is not None else 1 << 62
        return -shard_id.term, joined, shard_id.primary

    def _learn(self, shard_id: ShardId, now_ms: int) -> None:
        self._term_max = max(self._term_max, shard_id.term)
        if shard_id == self._known:
            return
        self._known = shard_id
        row = self._roster.get(shard_id.primary)
        if row is not None:
            self._outbox.emit(OwnerChanged(row.member, shard_id.term, row is self._roster.mine))
        self._on_changed(now_ms)

    def renew(self, now_ms: int) -> None:
        """Announce the local delayed shard again after it was frozen or has changed its id."""
        log = self._shards.delayed
        if log is not None:
            if log.id == self._known:
                self._on_changed(now_ms)  # tasks may have changed meanwhile
            self._learn(log.id, now_ms)
            self.tell_all()

    def on_gone(self, life: Incarnation, now_ms: int) -> None:
        self._said.pop(life, None)
        if self._known is not None and self._known.primary == life:
            self._known = None
            self._ownerless_since_ms = now_ms
            owned = [it for it in self._said.values() if it not in self._moved and it.primary in self._roster]
            if owned and self._shards.delayed is None:
                self._learn(min(owned, key=self._rank), now_ms)

    def lose(self, now_ms: int) -> None:
        """Record that this node is no longer the owner, after it has handed off the delayed shard."""
        if self._known is not None and self._known.primary == self._roster.mine.life:
            self._known = None
            self._ownerless_since_ms = now_ms

    # --- election -----------------------------------------------------------------------------------------------------

    def settle(self, takeover: Takeover, transfer: Transfer, replicas: Replicas, now_ms: int) -> None:
        """Claim ownership if there is no owner, yield to a better owner, or supersede a blocked one."""
        mine, log = self._roster.mine, self._shards.delayed
        self._claims_at_ms = None
        if not mine.joined:
            return
        known = self._known
        if log is not None:
            yields = known is not None and known != log.id and known.primary in self._roster
            if yields and not log.frozen and known is not None and known.primary != mine.life:
                transfer.give(log, known.primary, lambda into, at_ms: None, now_ms)
            elif known is None and not self._to_open and not log.frozen and log.home == mine.life:
                self.renew(now_ms)  # the other owner died before the handoff
        elif known is None:
            if self._may_claim(now_ms) and not takeover.is_open("delayed"):
                self.begin(self._term_max + 1)
                self.open(now_ms)
            elif now_ms < self._claim_at_ms() and not self.closed:
                self._claims_at_ms = self._claim_at_ms()
        elif known.primary != mine.life:
            owner = self._roster.get(known.primary)
            if owner is not None and owner.lagging and owner.age_ms >= SUPERSEDED_MS:
                self._supersede(known, takeover, replicas, now_ms)

    def _supersede(self, known: ShardId, takeover: Takeover, replicas: Replicas, now_ms: int) -> None:
        replica = replicas.get(known)
        if replica is None or takeover.is_open("delayed"):
            return
        able = [life for life in replica.followers if (row := self._roster.get(life)) is not None and not row.lagging]
        if able and able[0] == self._roster.mine.life:
            takeover.begin(known, now_ms)

    def _claim_at_ms(self) -> int:
        return self._ownerless_since_ms + CLAIM_MS if self._roster.peers else 0

    def _is_oldest(self) -> bool:
        mine = self._roster.mine
        return all((mine.joined, mine.life) < (row.joined, row.life) for row in self._roster.peers)

    def _may_claim(self, now_ms: int) -> bool:
        may = self._majority.holds and not self.closed and not self.waits_for_owner
        return may and self._is_oldest() and now_ms >= self._claim_at_ms()

    def deadline_ms(self) -> int | None:
        """Return the time at which this node may claim ownership, or None."""
        return self._claims_at_ms
