"""Majority mode: who may start work while the cluster may be split.

With `partition="available"` each side of a split works on, and a job that both sides hold may run on both. With
"majority" a node starts, lends, plans, takes over and accepts only while it has a *licence*: enough members have just
said that they count it. What runs goes on.

A licence is earned by round trips. Every `beat_ms` this node asks each member (`Ping`, whose number is the instant at
which it was asked, by this node's own clock), and a member answers only a life that it counts. An answer vouches for
`fence_ms` from the instant of its question on: no clock of another is read, and a way that is open in one direction
only earns nothing. On the other side a job of a member that is gone is not begun before `fence_ms`, and a tenth for
clocks that drift, have passed since a majority has said that it does not count that life any more (`takeover.py`). Two
majorities share a member, so the old home has stopped before the new one begins.

A majority of whom? Of those that were here when this node last had a licence: a member that joins has a seat at once,
that of a dead one if there is any; one that has left has none any more, and the dead keep theirs for `FORGET_MS`. So a
cluster that shrinks slowly goes on, and of a sudden split the larger side. Of two halves the one with the oldest member
has it. After a restart the journal says who was here. There is no vote on all this, so two changes within a few seconds
may leave two sides that each take themselves for the majority; whoever knows how many nodes there are sets `quorum`,
and then only that number counts.

State: life -> when it last vouched; node -> its seat. Bound: the roster, and those that are dead for less than that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from ..lazy_dataclass import dataclass
from ..limits import Limits, Profile
from ..schema.effects import Outbox
from ..schema.facts import MajorityFound, MajorityLost
from ..schema.gossip import Ping
from ..schema.values import Life, NodeId, Standing
from .roster import Gone, Roster

FORGET_MS = 10_000
"""A dead member counts for so long, of the time in which this node has a licence."""
UNKNOWN = 1 << 62
"""Join number of a member that is known from before a restart."""


@dataclass(slots=True)
class _Seat:
    """One that counts, from `counts_at_ms` on or once it has vouched: a join alone makes no majority a minority.

    `joined`: its join number; `gone_since_ms`: None: it is here.
    """

    joined: int
    counts_at_ms: int = 0
    gone_since_ms: int | None = None


class Majority:
    """Whether this node may start anything, as far as splits go. Without majority mode it always may."""

    def __init__(self, roster: Roster, profile: Profile, limits: Limits, outbox: Outbox) -> None:
        self.is_on = limits.majority
        self.holds = not self.is_on  # whether this node may start, lend, plan, take over and accept
        self._quorum = limits.quorum
        self._roster = roster
        self._outbox = outbox
        self._beat_ms = profile.beat_ms
        self.fence_ms = profile.silence_ms + 2 * profile.ping_ms
        self._grace_ms = max(limits.solo_after_ms, self.fence_ms)
        self._vouched_ms: dict[Life, int] = {}
        self._seats: dict[NodeId, _Seat] = {}
        self._since_ms: int | None = None  # this node has had it since; None: it has none
        self._had_one = False
        self._is_waited_for = self.is_on
        self._waits_until_ms: int | None = None  # for the first one; None: this node has not joined
        self._ask_at_ms = 0
        self._now_ms = 0

    # --- reading --------------------------------------------------------------------------------------------------

    @property
    def is_awaited(self) -> bool:
        """Whether the first one may still come, so that callers wait instead of being refused."""
        if not self.is_on or self._had_one:
            return False
        return self._waits_until_ms is None or self._now_ms < self._waits_until_ms

    @property
    def takeover_ms(self) -> int:
        """How long the jobs of one that is gone are left alone after a majority has given it up."""
        return self.fence_ms * 11 // 10 if self.is_on else 0

    def is_enough(self, lives: Collection[Life]) -> bool:
        """Whether these, and this node, are a majority."""
        if not self.is_on:
            return True
        nodes = {life.node for life in lives if life in self._roster} | {self._roster.mine.life.node}
        if self._quorum:
            return len(nodes) >= self._quorum
        seats = self._counting()
        if 2 * len(nodes) == len(seats):
            return min(seats, key=lambda node: (self._seats[node].joined, node)) in nodes
        return 2 * len(nodes) > len(seats)

    def _counting(self) -> list[NodeId]:
        """Whose seats count."""
        return [node for node, it in self._seats.items() if it.counts_at_ms <= self._now_ms]

    def answers_since(self, life: Life, at_ms: int) -> bool:
        """Whether that member has answered what it was asked after that instant; without majority mode it need not."""
        return not self.is_on or self._vouched_ms.get(life, 0) > at_ms

    def why_not(self) -> str:
        """Why this node may not start anything, for people."""
        seen = 1 + len(self._vouching())
        if self._quorum:
            return f"{seen} members see one another, and quorum is {self._quorum}"
        return f'{seen} of {len(self._counting())} members see one another, and partition is "majority"'

    # --- changing -------------------------------------------------------------------------------------------------

    def remember(self, nodes: Iterable[NodeId]) -> None:
        """Who was here when this node's journal ended."""
        for node in nodes:
            self._seats.setdefault(node, _Seat(UNKNOWN))

    def on_vouched(self, sender: Life, asked_ms: int, now_ms: int) -> None:
        """That member counts this node, or did when it answered."""
        if self.is_on and self._vouched_ms.get(sender, 0) < asked_ms <= now_ms:
            self._vouched_ms[sender] = asked_ms
            if sender.node in self._seats:
                self._seats[sender.node].counts_at_ms = 0

    def be_reborn(self) -> None:
        """Whoever vouched did so for the life that is over."""
        self._vouched_ms.clear()

    def notice(self, now_ms: int) -> None:
        """At the begin of each turn and of each settling: does it still, or again, have one?"""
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
                self._outbox.tell(MajorityFound())
            self._had_one = True
            self._seat(now_ms)
        elif not enough and self._since_ms is not None:
            self._since_ms, self.holds = None, False
            self._outbox.tell(MajorityLost(self.why_not()))

    def take_end_of_wait(self) -> bool:
        """Whether callers that waited for the first one may go on; once."""
        ended = self._is_waited_for and not self.is_awaited
        self._is_waited_for = self._is_waited_for and not ended
        return ended

    def _vouching(self) -> list[Life]:
        since_ms = self._now_ms - self.fence_ms
        return [life for life, asked_ms in self._vouched_ms.items() if asked_ms > since_ms and life in self._roster]

    def _seat(self, now_ms: int) -> None:
        """Who counts: those that are here, and for a while those that were."""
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
            node = gone.member.life.node
            if node not in last or last[node].member.life < gone.member.life:
                last[node] = gone
        for node, seat in list(self._seats.items()):
            if node in here:
                seat.gone_since_ms = None
                continue
            if seat.gone_since_ms is None:
                seat.gone_since_ms = now_ms
            is_over = self._since_ms is not None and now_ms - max(seat.gone_since_ms, self._since_ms) >= FORGET_MS
            if is_over or (node in last and last[node].standing is Standing.LEFT):
                del self._seats[node]

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Ask everybody again."""
        if not self.is_on or now_ms < self._ask_at_ms:
            return
        self._ask_at_ms = now_ms + self._beat_ms
        for row in self._roster.others:
            self._outbox.send(row.life, Ping(now_ms))
        for life in [life for life in self._vouched_ms if life not in self._roster]:
            del self._vouched_ms[life]

    def deadline_ms(self) -> int | None:
        """When all are asked again, or whoever waits for the first licence is refused."""
        if not self.is_on:
            return None
        deadlines = [self._ask_at_ms] if self._roster.others else []
        if self.is_awaited and self._waits_until_ms is not None:
            deadlines.append(self._waits_until_ms)
        return min(deadlines, default=None)
