"""Joining a cluster, and merging member lists that differ.

A seed is the address of a node that may be a member. A new node sends `SyncMembers` as a join request to two seeds, and
then to more, until a member admits it. The member replies with its member list and with the new node's join number,
which is one more than the highest that it knows.

If several nodes start together and find no member, the node that started first bootstraps the cluster, once every seed
has replied or `SEED_WAIT_MS` has passed. A node that gets no reply starts alone after `solo_after_ms`, or at once if it
has no seeds.

Three mechanisms make the member lists converge:

- Each heartbeat carries a hash of the sender's list. Two members whose hashes differ for `sync_ms` exchange their
  lists.
- An incarnation that was declared dead but still sends messages is notified, so that it rejoins.
- Seeds and dead members are contacted about every `retry_ms`. This heals a network partition after both sides have
  declared each other dead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random

from ..limits import NUMBER_MAX, Profile
from ..schema.effects import Outbox, SendToEndpoint
from ..schema.facts import Joined, PeerMisbehaved
from ..schema.gossip import IdentityInUse, MemberUpdates, SyncMembers
from ..schema.messages import Frame, Message
from ..schema.validation import is_valid_member_update
from ..schema.values import Incarnation, MemberInfo, MemberState, MemberUpdate, earliest
from .detector import FailureDetector
from .roster import Gone, Roster, Row
from .swim import Swim

FIRST_RETRY_MS = 200
"""Delay before an unanswered join request is repeated. It doubles each time, up to four heartbeat intervals."""
FIRST_ASKED_COUNT = 2
"""Number of seeds in the first join attempt, doubled for each retry.

It is small because every member that admits a node broadcasts that to all others.
"""
FOUND_AFTER_MS = 400
"""Time that a node must search for members before it may bootstrap a cluster for other starting nodes."""
SEED_WAIT_MS = 1_200
"""Time that a node waits before bootstrapping while a seed has not replied."""
YIELD_MS = 2_500
"""Time that a node waits before bootstrapping if it knows of a node that started earlier.

Replies are slow when many nodes start together. The wait restarts with each join request from the older node.
"""
LATE_MS = 250
"""If `solo_after_ms` is overrun by this much, the event loop was blocked, and the node waits this long again."""
RETRY_COUNT = 8
"""Maximum number of dead members that are contacted in one retry."""
SYNC_PER_BEAT = 4
"""Maximum number of member list exchanges that a node starts per heartbeat interval."""
SYNC_MS_PER_MEMBER = 20
"""Minimum time between two member list exchanges, per member: a larger cluster has longer lists and more exchanges."""


class Joining:
    """Joins this node to a cluster, and admits other nodes.

    Args:
        on_joined: Called with the current time when this node has become a member.
        solo_after_ms: Time without a reply after which this node starts a cluster alone.
    """

    def __init__(
        self,
        roster: Roster,
        swim: Swim,
        probing: FailureDetector,
        profile: Profile,
        outbox: Outbox,
        rng: Random,
        joined: Callable[[int], None],
        solo_after_ms: int,
    ) -> None:
        self._roster = roster
        self._swim = swim
        self._detector = probing
        self._profile = profile
        self._outbox = outbox
        self._rng = rng
        self._joined = joined
        self._solo_after_ms = solo_after_ms
        self._seeds: dict[str, None] = {}
        self._asked: dict[str, None] = {}  # seeds that were sent a join request
        self._starting: set[str] = set()  # seeds that have replied and are not members either
        self._solo_at_ms: int | None = None
        self._found_at_ms = 0
        self._seeds_reply_by_ms = 0
        self._retry_at_ms: int | None = None
        self._retry_span_ms = FIRST_RETRY_MS
        self._asked_count = FIRST_ASKED_COUNT
        self._differs_since_ms: dict[Incarnation, int] = {}
        self._sync_again_ms = 0
        self._told_at_ms: dict[Incarnation, int] = {}

    @property
    def is_member(self) -> bool:
        return self._roster.mine.joined > 0

    # --- seeds ----------------------------------------------------------------------------------------------------

    def start(self, seeds: Sequence[str], has_elder: bool, now_ms: int) -> None:
        """Start sending join requests to the seeds, or start a cluster alone if there are none.

        Args:
            has_older_local_node: Whether one of the seeds is a running node that started before this one. That node
                bootstraps the cluster, or has already done so.
        """
        self._seeds = dict.fromkeys(seed for seed in seeds if seed != self._roster.mine.member.endpoint)
        if self._seeds:
            self._solo_at_ms = now_ms + self._solo_after_ms
            self._found_at_ms = now_ms + (YIELD_MS if has_elder else FOUND_AFTER_MS)
            self._seeds_reply_by_ms = now_ms + SEED_WAIT_MS
            self._retry_at_ms = now_ms
        else:
            self._become(1, now_ms)

    def on_seeds(self, seeds: Sequence[str], now_ms: int) -> None:
        """Replace the seed addresses, and contact new ones at once."""
        found = dict.fromkeys(seed for seed in seeds if seed != self._roster.mine.member.endpoint)
        if any(seed not in self._seeds for seed in found):
            self._retry_at_ms = now_ms
        self._seeds = found

    def _become(self, number: int, now_ms: int) -> None:
        mine = self._roster.mine
        # Several members may each have given this node a join number. Raising the count makes this one override the
        # rest.
        self._roster.number(mine, min(mine.count + 1, NUMBER_MAX), number)
        self._solo_at_ms = None
        self._asked.clear()
        self._retry_at_ms = self._next_retry_ms(now_ms)
        if not self._roster.is_crowd:
            self._swim.spread(mine.rumour)
        if self._roster.others or self._seeds:
            self._outbox.emit(Joined(number, len(self._roster.others)))
        self._joined(now_ms)

    def _next_retry_ms(self, now_ms: int) -> int:
        span_ms = self._profile.retry_ms
        return now_ms + span_ms // 2 + self._rng.randrange(span_ms)

    def _retry(self, now_ms: int) -> None:
        """Contact the seeds that are not members and, once this node has joined, some dead members too."""
        # Without a majority a suspect is never declared dead. A new process that does not know this node may listen at
        # its address by now.
        lost = [row.member.endpoint for row in self._swim.suspects_for_good]
        here = {row.member.endpoint for row in self._roster}.difference(lost)
        tried = [seed for seed in self._seeds if seed not in here]
        if self.is_member:
            lost += [gone.member.endpoint for gone in self._roster.gone.values() if gone.standing is MemberState.DEAD]
            places = list(dict.fromkeys(lost))
            places = [place for place in places if place not in here and place not in self._seeds]
            tried += self._rng.sample(places, min(RETRY_COUNT, len(places)))
            self._retry_at_ms = self._next_retry_ms(now_ms)
        else:
            tried = tried[: self._asked_count]
            self._asked.update(dict.fromkeys(tried))
            self._asked_count *= 2
            self._retry_at_ms = now_ms + self._retry_span_ms
            self._retry_span_ms = min(4 * self._profile.heartbeat_ms, 2 * self._retry_span_ms)
        for endpoint in tried:
            self._knock(endpoint, self._sync(wanted=True))

    def withdraw(self) -> None:
        """Send the leave message to seeds that have not replied: they may have admitted this node already."""
        known = {row.member.endpoint for row in self._roster.others}
        for endpoint in self._asked:
            if endpoint not in known:
                self._knock(endpoint, MemberUpdates([self._roster.mine.rumour]))
        self._asked.clear()

    def _knock(self, endpoint: str, message: Message) -> None:
        self._outbox.add_effect(SendToEndpoint(endpoint, Frame(self._swim.me, None, [message])))

    # --- member list exchange -----------------------------------------------------------------------------------------

    def _sync(self, *, wanted: bool) -> SyncMembers:
        told = [self._roster.mine.rumour]
        told += [row.rumour for row in self._roster.others]
        return SyncMembers(told, wanted)

    def on_sync(self, sender: Incarnation, message: SyncMembers, now_ms: int) -> None:
        """Merge the sender's member list, and admit the sender if it is new. The first entry describes the sender."""
        if message.updates and not is_valid_member_update(message.updates[0]):
            self._outbox.emit(PeerMisbehaved(sender, "sent invalid details about itself"))
            return
        if not message.updates or message.updates[0].member.incarnation != sender or sender.node == self._swim.me.node:
            self._hear_a_rival(sender, message)
            return
        its = message.updates[0]
        row = self._roster.get(sender)
        if row is None:
            row = self._let_in(its, now_ms)
        if row is None:
            return
        row.heard_at_ms = max(row.heard_at_ms, now_ms)
        for told in message.updates:
            if told.member.incarnation == self._swim.me and 0 < told.join_number <= NUMBER_MAX and not self.is_member:
                self._become(told.join_number, now_ms)
        self._swim.hear(sender, message.updates, now_ms)
        if message.wants_reply and sender in self._roster:
            self._outbox.send(sender, self._sync(wanted=False))

    def meet(self, member: MemberInfo) -> None:
        """Send this node's member list to an unknown node that already counts this node as a member."""
        if not self._swim.left:
            self._knock(member.endpoint, self._sync(wanted=True))

    def _hear_a_rival(self, sender: Incarnation, message: SyncMembers) -> None:
        """Handle a member list from another process that uses this node's id.

        A process that is still joining is rejected. Of two members, the one that knows fewer members must stop, or in a
        tie the one that started later. If this node must stop, it sends its member list so that the other process
        rejects it.
        """
        is_rival = sender.node == self._swim.me.node and sender.boot != self._swim.me.boot
        if not (is_rival and message.updates and self.is_member):
            return
        its = message.updates[0]
        known_count = 1 + len(self._roster.others)
        is_first = (-known_count, self._swim.me.boot) < (-len(message.updates), sender.boot)
        if is_first or not its.join_number:
            self._knock(its.member.endpoint, IdentityInUse(self._roster.mine.member))
        elif message.wants_reply:
            self._knock(its.member.endpoint, self._sync(wanted=False))

    def _let_in(self, its: MemberUpdate, now_ms: int) -> Row | None:
        """Try to admit a sender that is not a member. Return its entry, or None if it cannot be admitted now."""
        life = its.member.incarnation
        earlier = self._roster.of_node(life.node)
        if earlier is not None and earlier.life.boot != life.boot:
            self._detector.contest(earlier, its.member, now_ms)
            return None
        if earlier is not None and earlier.life > life:
            return None
        if earlier is not None:
            self._swim.replace_by(earlier, life, now_ms)
        if its.join_number:
            return self._admit(its, now_ms) if self.is_member else self._swim.admit(its, now_ms)
        if not self.is_member:
            if its.member.endpoint in self._seeds:
                self._starting.add(its.member.endpoint)
            if not self._is_founder(life):
                self._found_at_ms = max(self._found_at_ms, now_ms + YIELD_MS)  # the older node should bootstrap
                self._knock(its.member.endpoint, self._sync(wanted=True))  # it may not know this node yet
            # A seed that has not replied may be a busy member of a running cluster, which must not get a rival.
            awaits_seed = now_ms < self._seeds_reply_by_ms and not self._starting.issuperset(self._seeds)
            if now_ms < self._found_at_ms or awaits_seed:
                return None  # the other node repeats its request
            self._become(1, now_ms)
        number = min(self._roster.joined_max + 1, NUMBER_MAX)  # two members may get the same number
        return self._admit(MemberUpdate(its.member, MemberState.ALIVE, its.refute_count, number), now_ms)

    def _is_founder(self, other: Incarnation) -> bool:
        """Return whether this node started before the other one, according to their clocks, and so should bootstrap."""
        mine = self._swim.me
        return (mine.boot, mine.node) < (other.boot, other.node)

    def _admit(self, told: MemberUpdate, now_ms: int) -> Row | None:
        row = self._swim.admit(told, now_ms)
        if row is not None:
            self._swim.spread(row.rumour)
        return row

    def on_view(self, row: Row, now_ms: int) -> None:
        """Start a member list exchange if the hash in the member's heartbeats has differed from ours for `sync_ms`."""
        if row.view == self._roster.view:
            if self._differs_since_ms:
                self._differs_since_ms.pop(row.life, None)
            return
        since_ms = self._differs_since_ms.setdefault(row.life, now_ms)
        if now_ms - since_ms >= self._profile.sync_ms and now_ms >= self._sync_again_ms:
            self._differs_since_ms[row.life] = now_ms
            members = len(self._roster.others) + 1
            self._sync_again_ms = now_ms + max(
                self._profile.heartbeat_ms // SYNC_PER_BEAT, members * SYNC_MS_PER_MEMBER
            )
            self._outbox.send(row.life, self._sync(wanted=True))

    # --- members that were declared dead ------------------------------------------------------------------------------

    def on_ghost(self, gone: Gone, now_ms: int) -> None:
        """Notify a sender that it was declared dead, at most once per heartbeat interval."""
        life = gone.member.incarnation
        if gone.standing is MemberState.LEFT:
            return  # its last messages may arrive after its leave message
        if now_ms - self._told_at_ms.get(life, -self._profile.heartbeat_ms) >= self._profile.heartbeat_ms:
            self._told_at_ms[life] = now_ms
            self._knock(gone.member.endpoint, MemberUpdates([gone.rumour]))

    def be_reborn(self, now_ms: int) -> None:
        """Announce the new incarnation to all members, which ignore its messages until they know it."""
        for row in self._roster.others:
            self._outbox.send(row.life, SyncMembers([self._roster.mine.rumour], True))
        self._retry_at_ms = now_ms

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        if self._solo_at_ms is not None and now_ms >= self._solo_at_ms:
            if now_ms >= self._solo_at_ms + LATE_MS:  # the loop was blocked, so replies may be waiting to be read
                self._solo_at_ms = now_ms + LATE_MS
            else:
                self._become(1, now_ms)
        if self._retry_at_ms is not None and now_ms >= self._retry_at_ms:
            self._retry(now_ms)

    def settle(self) -> None:
        """Drop the timestamps of members and tombstones that no longer exist."""
        if len(self._differs_since_ms) > len(self._roster.others):
            for life in [life for life in self._differs_since_ms if life not in self._roster]:
                del self._differs_since_ms[life]
        if len(self._told_at_ms) > len(self._roster.gone):
            for life in [life for life in self._told_at_ms if life not in self._roster.gone]:
                del self._told_at_ms[life]

    def deadline_ms(self) -> int | None:
        """Return when to contact seeds again or to start alone, or None if there is no address to try."""
        if self._swim.left:
            return None
        if self._seeds or self._roster.gone or self._swim.suspects_for_good or not self.is_member:
            return earliest(self._solo_at_ms, self._retry_at_ms)
        return self._solo_at_ms
