"""Member states (alive, suspect, dead, left), and the gossip that spreads them.

The rules are those of SWIM (Das, Gupta, Motivala 2002) with the Lifeguard extensions (arXiv 1707.00788), as
hashicorp/memberlist implements them:

- Only a member itself raises its refute count. An ALIVE update needs a higher count than the known one; a SUSPECT
  update needs at least the same count. A member that learns that it is suspected broadcasts a higher count.
- A suspect that stays silent is declared dead after a timeout. Each member that confirms the suspicion shortens it.
- DEAD and LEFT are final for an incarnation. A node that learns that it was declared dead rejoins as a new one.

There are two differences from SWIM. An update goes directly to all members and is not relayed; a member that misses it
catches up through a member list exchange (see `joining.py`). And direct contact outweighs gossip: a message from a
suspect clears the suspicion, and a report that a recently seen member is dead is only forwarded to that member.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import field

from ..lazy_dataclass import dataclass
from ..limits import NUMBER_MAX, TOMBSTONE_MS, Profile
from ..schema.effects import Connect, Disconnect, Outbox
from ..schema.facts import (
    DeathCause,
    IdentityTaken,
    PeerDied,
    PeerJoined,
    PeerLeft,
    PeerMisbehaved,
    PeerSuspected,
    SuspicionCleared,
)
from ..schema.gossip import MemberUpdates
from ..schema.validation import is_valid_member_update
from ..schema.values import Incarnation, MemberState, MemberUpdate, earliest
from .link import Link
from .majority import Majority
from .roster import Gone, Roster, Row

CONFIRMATIONS = 2
"""Number of confirmations from other members at which a suspicion has its shortest timeout."""
HEALTH_MAX = 7
"""The worst health score. This node multiplies its timeouts by its score plus one."""
FORGET_EVERY_MS = 60_000
RENEW_MS = 2_000


@dataclass(slots=True)
class _Suspicion:
    """The suspicion of one member: when it began, who reported it first, and who has confirmed it."""

    since_ms: int
    first: Incarnation
    renewed_at_ms: int = 0  # used only on the minority side of a partition
    others: dict[Incarnation, None] = field(default_factory=dict[Incarnation, None])


class Swim:
    """Applies and spreads updates about the state of members, including this node.

    Args:
        on_rejoined: Called with the previous incarnation when this node has rejoined as a new one.
    """

    def __init__(
        self,
        roster: Roster,
        link: Link,
        majority: Majority,
        profile: Profile,
        outbox: Outbox,
        reborn: Callable[[Incarnation, int], None],
    ) -> None:
        self._roster = roster
        self._link = link
        self._majority = majority
        self._profile = profile
        self._outbox = outbox
        self._reborn = reborn
        self._suspicions: dict[Incarnation, _Suspicion] = {}
        self._lateness = 0  # late ticks of the local event loop, minus punctual ones
        self._passed_on_ms: dict[Incarnation, int] = {}  # when each member was last notified that others suspect it
        self._forget_at_ms: int | None = None
        self.left = False
        self.contested: list[Incarnation] = []  # reported dead but seen recently; the failure detector probes them
        self.health = 0  # Lifeguard's local health score: higher means that this node itself is slow

    @property
    def me(self) -> Incarnation:
        return self._roster.mine.life

    @property
    def patience(self) -> int:
        """The factor by which this node extends its timeouts because it is slow itself."""
        return max(self.health, self._lateness) + 1

    @property
    def suspects_for_good(self) -> list[Row]:
        """The suspects that cannot be declared dead because this node has no quorum lease."""
        if not self._suspicions or self._majority.holds:
            return []
        return [row for life in self._suspicions if (row := self._roster.get(life)) is not None]

    @property
    def beat_ms(self) -> int:
        """The interval between two heartbeats at the current cluster size."""
        return self._profile.heartbeat_ms * self._roster.beat_times

    @property
    def silence_ms(self) -> int:
        """The time without any message after which a member is checked."""
        return self._profile.silence_ms * self._roster.beat_times * self.patience

    def turned(self, *, late: bool) -> None:
        """Record whether a tick was late. A node whose ticks are often late also reads messages late."""
        self._lateness = min(HEALTH_MAX, self._lateness + 1) if late else max(0, self._lateness - 1)

    def ail(self) -> None:
        """Raise the health score after a sign that this node is slow."""
        self.health = min(HEALTH_MAX, self.health + 1)

    def recover(self) -> None:
        """Lower the health score after a reply that arrived in time."""
        self.health = max(0, self.health - 1)

    # --- gossip -------------------------------------------------------------------------------------------------------

    def spread(self, told: MemberUpdate) -> None:
        """Send an update to all other members, including the member that it describes."""
        for row in self._roster.others:
            self._outbox.send(row.life, MemberUpdates([told]))

    def on_rumours(self, sender: Incarnation, message: MemberUpdates, now_ms: int) -> None:
        self.hear(sender, message.updates, now_ms)

    def hear(self, sender: Incarnation, told: list[MemberUpdate], now_ms: int) -> None:
        """Apply the sender's updates, and reply with corrections for members that are known to have departed."""
        better: list[MemberUpdate] = []
        for rumour in told:
            if not is_valid_member_update(rumour):
                self._outbox.emit(PeerMisbehaved(sender, "sent a member update with invalid fields"))
            elif rumour.member.incarnation.node == self.me.node:
                self._hear_of_me(sender, rumour, now_ms)
            else:
                self._hear_of(sender, rumour, better, now_ms)
        if better and sender in self._roster:
            self._outbox.send(sender, MemberUpdates(better))

    def _hear_of(self, sender: Incarnation, told: MemberUpdate, better: list[MemberUpdate], now_ms: int) -> None:
        life, over = told.member.incarnation, told.state in (MemberState.DEAD, MemberState.LEFT)
        gone = self._roster.gone.get(life)
        if gone is not None:
            if not over:
                better.append(gone.rumour)
            return
        row = self._roster.of_node(life.node)
        if row is not None and life < row.life:
            return
        if row is not None and life > row.life:
            self.replace_by(row, life, now_ms)
            row = None
        if row is None:
            if over:
                self._bury(told, now_ms)
            elif told.join_number and not self._roster.is_outlived(life):
                self.admit(told, now_ms)
        elif told.state is MemberState.LEFT:
            self._leave(row, now_ms)
        elif told.state is MemberState.DEAD:
            self._hear_dead(row, told, now_ms)
        elif told.state is MemberState.SUSPECT:
            if told.refute_count >= row.count:
                row.count = told.refute_count
                if self._hears(row, now_ms):
                    self._pass_on(row, told, now_ms)
                else:
                    self.suspect(row, sender, now_ms)
        elif told.refute_count > row.count or (told.refute_count == row.count and told.join_number and not row.joined):
            self._roster.number(row, told.refute_count, told.join_number or row.joined)
            if row.member != told.member:
                row.member = told.member
                self._outbox.add_effect(Connect(told.member))
            self.relieve(row)

    def _hear_dead(self, row: Row, told: MemberUpdate, now_ms: int) -> None:
        if self._hears(row, now_ms):
            # Direct contact outweighs the report. Forward it, so that the member can rejoin.
            self._outbox.send(row.life, MemberUpdates([told]))
            self.contested.append(row.life)
        else:
            self.die(row, DeathCause.REPORTED, now_ms, sure=told.is_confirmed)

    def _hears(self, row: Row, now_ms: int) -> bool:
        """Return whether the member was seen within the silence timeout."""
        return now_ms - row.heard_at_ms < self.silence_ms

    def _pass_on(self, row: Row, told: MemberUpdate, now_ms: int) -> None:
        """Forward a suspicion to the suspect, so that it can refute it even if the reporter cannot reach it.

        This node does not adopt the suspicion. Otherwise each member list exchange would spread it again, without end
        when many slow nodes start together.
        """
        if now_ms - self._passed_on_ms.get(row.life, -self._profile.heartbeat_ms) >= self._profile.heartbeat_ms:
            self._passed_on_ms[row.life] = now_ms
            self._outbox.send(row.life, MemberUpdates([self._roster.mine.rumour, told]))

    def _hear_of_me(self, sender: Incarnation, told: MemberUpdate, now_ms: int) -> None:
        mine, life = self._roster.mine, told.member.incarnation
        if life.boot > mine.life.boot:
            self._outbox.emit(IdentityTaken(told.member))
        if life != mine.life or self.left:
            return
        if told.state is MemberState.SUSPECT:
            if told.refute_count >= mine.count:
                mine.count = min(told.refute_count + 1, NUMBER_MAX)
                self.ail()
                self.spread(mine.rumour)
            elif sender in self._roster:  # the sender has missed the earlier refutation
                self._outbox.send(sender, MemberUpdates([mine.rumour]))
        elif told.state in (MemberState.DEAD, MemberState.LEFT):
            self.be_reborn(now_ms)

    def be_reborn(self, now_ms: int) -> None:
        """Start this node's next incarnation, after other members have declared the current one dead."""
        before = self.me
        self._roster.be_reborn()
        self._link.be_reborn(self.me)
        self._reborn(before, now_ms)

    # --- adding and removing members ----------------------------------------------------------------------------------

    def admit(self, told: MemberUpdate, now_ms: int) -> Row | None:
        """Add a new member and connect to it. Return None if the update is invalid or outdated, or the list is full."""
        member = told.member
        if not is_valid_member_update(told):
            self._outbox.emit(PeerMisbehaved(member.incarnation, "cannot be admitted: its details are invalid"))
            return None
        # Two processes cannot listen on one port, so the later process at an address has replaced the earlier one.
        for other in self._roster.others:
            if other.member.endpoint == member.endpoint and not (other.member.is_advertised or member.is_advertised):
                if other.life.boot > member.incarnation.boot:
                    return None  # the update describes the earlier process
                self.replace_by(other, member.incarnation, now_ms)
                break
        row = self._roster.add(told, now_ms)
        if row is None:
            self._outbox.emit(PeerMisbehaved(member.incarnation, "cannot be admitted: the member list is full"))
            return None
        self._outbox.add_effect(Connect(member))
        self._link.open(member.incarnation)
        self._outbox.emit(PeerJoined(member, row.joined))
        return row

    def suspect(self, row: Row, source: Incarnation, now_ms: int) -> None:
        """Record that `reporter`, which may be this node, suspects the member of being dead."""
        suspicion = self._suspicions.get(row.life)
        if suspicion is None:
            self._suspicions[row.life] = _Suspicion(now_ms, source)
            row.standing = MemberState.SUSPECT
            self._outbox.emit(PeerSuspected(row.member, self._dead_at_ms(row.life) - now_ms))
        elif source == suspicion.first or source in suspicion.others:
            return
        else:
            suspicion.others[source] = None
        if source == self.me:
            for other in self._roster.others:
                if other is not row:
                    self._outbox.send(other.life, MemberUpdates([row.rumour]))
        # Only the suspect can refute, and the reporter may be unable to reach it. Include this node's own entry,
        # because the suspect may not know this node yet.
        self._outbox.send(row.life, MemberUpdates([self._roster.mine.rumour, row.rumour]))

    def relieve(self, row: Row) -> None:
        """Mark a suspect as alive again."""
        if self._suspicions.pop(row.life, None) is not None:
            row.standing = MemberState.ALIVE
            self._outbox.emit(SuspicionCleared(row.member))

    def die(self, row: Row, how: DeathCause, now_ms: int, *, sure: bool | None = None) -> None:
        """Remove a member as dead, and broadcast that unless another member reported it.

        Args:
            is_confirmed: See `MemberUpdate`. If None, it is derived from the cause.
        """
        if sure is None:
            # A member that was silent before it ended may have kept working on the other side of a partition.
            sure = how in (DeathCause.REFUSED, DeathCause.REPLACED) and self._hears(row, now_ms)
        self._remove(row, MemberState.DEAD, now_ms, sure=sure)
        self._outbox.emit(PeerDied(row.member, how))
        if how is not DeathCause.REPORTED:
            self.spread(MemberUpdate(row.member, MemberState.DEAD, row.count, row.joined, sure))

    def replace_by(self, row: Row, by: Incarnation, now_ms: int) -> None:
        """Declare a member dead because another incarnation has taken its node id or its address."""
        is_same = (by.node, by.boot) == (row.life.node, row.life.boot)
        # If the process has only rejoined, it never stopped, and may have run jobs while it was unreachable.
        self.die(row, DeathCause.REPLACED, now_ms, sure=False if is_same else None)

    def _leave(self, row: Row, now_ms: int) -> None:
        self._remove(row, MemberState.LEFT, now_ms)
        self._outbox.emit(PeerLeft(row.member))

    def _remove(self, row: Row, standing: MemberState, now_ms: int, *, sure: bool = False) -> None:
        self._suspicions.pop(row.life, None)
        self._passed_on_ms.pop(row.life, None)
        self._roster.remove(row, standing, now_ms, sure=sure)
        self._link.close(row.life)
        self._outbox.add_effect(Disconnect(row.life))
        if self._forget_at_ms is None:
            self._forget_at_ms = now_ms + FORGET_EVERY_MS

    def _bury(self, told: MemberUpdate, now_ms: int) -> None:
        self._roster.bury(
            Gone(told.member, told.state, told.refute_count, told.join_number, now_ms, sure=told.is_confirmed)
        )
        if self._forget_at_ms is None:
            self._forget_at_ms = now_ms + FORGET_EVERY_MS

    def leave(self) -> None:
        """Broadcast the leave message. Later updates about this incarnation are ignored."""
        if not self.left:
            self.left = True
            self._roster.mine.standing = MemberState.LEFT
            self.spread(self._roster.mine.rumour)

    # --- time -----------------------------------------------------------------------------------------------------

    def _dead_at_ms(self, life: Incarnation) -> int:
        """Return the time at which a suspect will be declared dead.

        The formula is from memberlist's `suspicion.go`: max - (max - min) * log(c + 1) / log(k + 1).
        """
        suspicion, members = self._suspicions[life], len(self._roster.others) + 1
        least = self._profile.suspicion_ms * max(1.0, math.log10(members))
        needed = min(CONFIRMATIONS, members - 2)
        span = least
        if needed > 0:
            most = least * self._profile.suspicion_max
            share = math.log(len(suspicion.others) + 1) / math.log(needed + 1)
            span = max(least, most - (most - least) * share)
        return suspicion.since_ms + round(span)

    def shift(self, span_ms: int) -> None:
        """Extend all suspicion timeouts after a pause of the local process."""
        for suspicion in self._suspicions.values():
            suspicion.since_ms += span_ms

    def tick(self, now_ms: int) -> None:
        # Each removal can shorten the timeouts of the other suspects, so search again after each one.
        while (life := self._over(now_ms)) is not None:
            row = self._roster.get(life)
            assert row is not None
            self.die(row, DeathCause.SILENT, now_ms)
        for life in self._stale(now_ms):
            self._renew(life, now_ms)
        if self._forget_at_ms is not None and self._forget_at_ms <= now_ms:
            self._roster.forget(now_ms - TOMBSTONE_MS)
            self._forget_at_ms = now_ms + FORGET_EVERY_MS if self._roster.gone else None

    def _over(self, now_ms: int) -> Incarnation | None:
        """Return a suspect whose timeout has passed. A node without a quorum lease declares no member dead."""
        if not self._majority.holds:
            return None
        return next((it for it in self._suspicions if self._dead_at_ms(it) <= now_ms), None)

    def _stale(self, now_ms: int) -> list[Incarnation]:
        """Return the expired suspects that are due for a reconnect while this node has no quorum lease."""
        return [life for life in self._suspicions if self._renew_at_ms(life) <= now_ms and not self._majority.holds]

    def _renew_at_ms(self, life: Incarnation) -> int:
        return max(self._dead_at_ms(life), self._suspicions[life].renewed_at_ms + RENEW_MS)

    def _renew(self, life: Incarnation, now_ms: int) -> None:
        """Replace the connection to a suspect, because TCP retries a long-broken connection less and less often."""
        row = self._roster.get(life)
        assert row is not None
        self._suspicions[life].renewed_at_ms = now_ms
        self._outbox.add_effect(Disconnect(life))
        self._outbox.add_effect(Connect(row.member))

    def deadline_ms(self) -> int | None:
        at_ms = self._dead_at_ms if self._majority.holds else self._renew_at_ms
        return earliest(self._forget_at_ms, *map(at_ms, self._suspicions))
