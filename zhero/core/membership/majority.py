"""Majority mode: only the larger side of a network partition may start work.

With `partition="available"` each side of a partition keeps working, and a job that both sides hold may run twice. With
`partition="majority"` a node needs a *quorum lease* to accept, schedule, assign or start jobs, and to take over shards.
Jobs that are already running continue without it.

A node renews its lease by pinging all members in every heartbeat interval. A member replies only to an incarnation that
is in its member list. Each reply is a grant that is valid for `lease_ms` from the time at which the ping was sent, so
only the local clock is used, and a connection that works in one direction grants nothing. The node has the lease while
it holds grants from a majority.

Before the jobs of a departed member start elsewhere, a majority must confirm that it has removed the member, and
`takeover_delay_ms` must pass (see `takeover.py`). Any two majorities share a member, so the old primary has stopped
before the new one starts.

The *voters* are the nodes that were members when this node last had the lease; after a restart they come from the
journal. A new member becomes a voter at once, and replaces a dead voter if there is one. A member that leaves stops
being a voter, and a dead one stops after `DEAD_VOTER_RETENTION_MS`. So a cluster that shrinks slowly keeps working, and
after a sudden partition only the larger side does.

Nodes do not run a consensus on the voters. Two changes within a few seconds can therefore leave two sides that both
believe that they are the majority. The `quorum` setting prevents this by fixing the required number of nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from ..lazy_dataclass import dataclass
from ..limits import Limits, Profile
from ..schema.effects import Outbox
from ..schema.facts import MajorityLost, MajorityRegained
from ..schema.gossip import Ping
from ..schema.values import Incarnation, MemberState, NodeId
from .roster import Gone, Roster

FORGET_MS = 10_000
"""Time for which a dead member remains a voter. It passes only while this node has the lease."""
UNKNOWN = 1 << 62
"""Join number for a voter that is known only from the journal."""


@dataclass(slots=True)
class _Seat:
    """A node that counts when the size of a majority is computed.

    Attributes:
        join_number: The node's join number, used to break a tie.
        counts_at_ms: When a new voter starts to count, unless it sends a grant earlier. The delay keeps a join from
            turning a majority into a minority.
        gone_since_ms: When the node stopped being a member, or None if it is one.
    """

    joined: int
    counts_at_ms: int = 0
    gone_since_ms: int | None = None


class Majority:
    """The quorum lease of this node. If majority mode is off, the node always has the lease."""

    def __init__(self, roster: Roster, profile: Profile, limits: Limits, outbox: Outbox) -> None:
        self.is_on = limits.majority
        self.holds = not self.is_on
        self._quorum = limits.quorum
        self._roster = roster
        self._outbox = outbox
        self._beat_ms = profile.heartbeat_ms
        self.fence_ms = profile.silence_ms + 2 * profile.ping_ms
        self._grace_ms = max(limits.solo_after_ms, self.fence_ms)
        self._vouched_ms: dict[Incarnation, int] = {}
        self._seats: dict[NodeId, _Seat] = {}
        self._since_ms: int | None = None  # None while this node has no lease
        self._had_one = False
        self._is_waited_for = self.is_on
        self._waits_until_ms: int | None = None  # None until this node has joined
        self._ask_at_ms = 0
        self._now_ms = 0

    # --- reading --------------------------------------------------------------------------------------------------

    @property
    def is_awaited(self) -> bool:
        """Whether the first lease may still arrive, so that callers should wait instead of being refused."""
        if not self.is_on or self._had_one:
            return False
        return self._waits_until_ms is None or self._now_ms < self._waits_until_ms

    @property
    def takeover_ms(self) -> int:
        """The time to wait before starting the jobs of a member that a majority has declared dead."""
        # Add a tenth to the lease to allow for clock drift.
        return self.fence_ms * 11 // 10 if self.is_on else 0

    def is_enough(self, lives: Collection[Incarnation]) -> bool:
        """Return whether the given members and this node together form a majority."""
        if not self.is_on:
            return True
        nodes = {life.node for life in lives if life in self._roster} | {self._roster.mine.life.node}
        if self._quorum:
            return len(nodes) >= self._quorum
        seats = self._counting()
        if 2 * len(nodes) == len(seats):
            # In an even split, the half with the oldest member wins.
            return min(seats, key=lambda node: (self._seats[node].joined, node)) in nodes
        return 2 * len(nodes) > len(seats)

    def _counting(self) -> list[NodeId]:
        """Return the voters that already count."""
        return [node for node, it in self._seats.items() if it.counts_at_ms <= self._now_ms]

    def answers_since(self, life: Incarnation, at_ms: int) -> bool:
        """Return whether the member has answered a ping sent after `at_ms`. Always True if majority mode is off."""
        return not self.is_on or self._vouched_ms.get(life, 0) > at_ms

    def why_not(self) -> str:
        """Return a message for users that explains why this node has no lease."""
        seen = 1 + len(self._vouching())
        if self._quorum:
            return f"too few members are reachable ({seen}), and quorum is {self._quorum}"
        return f'only {seen} of {len(self._counting())} members are reachable, and partition is "majority"'

    # --- changing -------------------------------------------------------------------------------------------------

    def remember(self, nodes: Iterable[NodeId]) -> None:
        """Add the nodes that were members before the restart, according to the journal, as voters."""
        for node in nodes:
            self._seats.setdefault(node, _Seat(UNKNOWN))

    def on_vouched(self, sender: Incarnation, asked_ms: int, now_ms: int) -> None:
        """Record a member's reply to the ping that this node sent at `pinged_at_ms`."""
        if self.is_on and self._vouched_ms.get(sender, 0) < asked_ms <= now_ms:
            self._vouched_ms[sender] = asked_ms
            if sender.node in self._seats:
                self._seats[sender.node].counts_at_ms = 0

    def be_reborn(self) -> None:
        """Discard all grants, because they were given to the previous incarnation."""
        self._vouched_ms.clear()

    def notice(self, now_ms: int) -> None:
        """Gain or lose the lease according to the current grants. Call this before each input and after changes."""
        if not self.is_on:
            return
        self._now_ms = now_ms
        mine = self._roster.mine
        if mine.joined and self._waits_until_ms is None:
            self._waits_until_ms = now_ms + self._grace_ms
        self._seat(now_ms)
        enough = bool(mine.joined) and self.is_enough(self._vouching())
        if enough and self._since_ms is None:
            self._since_ms, self.holds = now_ms, True
            if self._had_one:
                self._outbox.emit(MajorityRegained())
            self._had_one = True
            self._seat(now_ms)
        elif not enough and self._since_ms is not None:
            self._since_ms, self.holds = None, False
            self._outbox.emit(MajorityLost(self.why_not()))

    def take_end_of_wait(self) -> bool:
        """Return True once, when the callers that waited for the first lease can continue."""
        ended = self._is_waited_for and not self.is_awaited
        self._is_waited_for = self._is_waited_for and not ended
        return ended

    def _vouching(self) -> list[Incarnation]:
        since_ms = self._now_ms - self.fence_ms
        return [life for life, asked_ms in self._vouched_ms.items() if asked_ms > since_ms and life in self._roster]

    def _seat(self, now_ms: int) -> None:
        """Add new members to the voters, and remove voters that have left or have been dead for long enough."""
        here = {row.life.node: row.joined for row in self._roster if row.joined}
        if self._since_ms is not None or not self._had_one:
            for node, joined in here.items():
                seat = self._seats.get(node)
                if seat is not None:
                    seat.joined, seat.gone_since_ms = joined, None
                    continue
                dead = next((it for it in self._seats if it not in here and self._had_one), None)
                if dead is not None:
                    del self._seats[dead]
                self._seats[node] = _Seat(joined, now_ms + self.fence_ms if self._had_one else 0)
        if len(self._seats) == len(here) and all(node in here for node in self._seats):
            return
        last: dict[NodeId, Gone] = {}
        for gone in self._roster.gone.values():
            node = gone.member.incarnation.node
            if node not in last or last[node].member.incarnation < gone.member.incarnation:
                last[node] = gone
        for node, seat in list(self._seats.items()):
            if node in here:
                seat.gone_since_ms = None
                continue
            if seat.gone_since_ms is None:
                seat.gone_since_ms = now_ms
            is_over = self._since_ms is not None and now_ms - max(seat.gone_since_ms, self._since_ms) >= FORGET_MS
            if is_over or (node in last and last[node].standing is MemberState.LEFT):
                del self._seats[node]

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Ping all members to renew the lease, once per heartbeat interval."""
        if not self.is_on or now_ms < self._ask_at_ms:
            return
        self._ask_at_ms = now_ms + self._beat_ms
        for row in self._roster.others:
            # The ping's number is the time of sending, and the reply returns it.
            self._outbox.send(row.life, Ping(now_ms))
        for life in [life for life in self._vouched_ms if life not in self._roster]:
            del self._vouched_ms[life]

    def deadline_ms(self) -> int | None:
        """Return the time of the next pings or the end of the wait for the first lease, whichever comes first."""
        if not self.is_on:
            return None
        deadlines = [self._ask_at_ms] if self._roster.others else []
        if self.is_awaited and self._waits_until_ms is not None:
            deadlines.append(self._waits_until_ms)
        return min(deadlines, default=None)
