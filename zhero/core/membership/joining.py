"""How a node becomes a member, and how views that differ become one again.

A node that knows seeds or neighbours says `Sync` to two of them, then to more, until one takes it in: a member answers
with all that it believes, and with the newcomer's join number, one more than the highest it knows. Of nodes that start
together and find no member, the one that was started first founds the cluster, once every seed has replied or
`SEED_WAIT_MS` has passed. A node that gets no reply starts alone after `solo_after_ms`, or at once if it has no seeds.

Views heal by three means. A beat carries a hash of the sender's view: where it differs for `sync_ms` the two compare
all that they believe, in one exchange. A life that was given up and still speaks is told so, and comes back under its
next one. And seeds, as well as those that are dead, are tried again and again (`retry_ms`), which is what ends a split
after which neither side knows the other any more.

State: what to try, and when. Bounds: `JOIN` addresses as they are given; `RETRY_COUNT` dead ones at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random

from ..limits import NUMBER_MAX, Profile
from ..schema.effects import Knock, Outbox
from ..schema.facts import Joined, PeerMisbehaved
from ..schema.gossip import IdentityInUse, Rumours, Sync
from ..schema.messages import Frame, Message
from ..schema.validation import is_valid_rumour
from ..schema.values import Life, Member, Rumour, Standing, earliest
from .detector import FailureDetector
from .roster import Gone, Roster, Row
from .swim import Swim

FIRST_RETRY_MS = 200
"""An unanswered join is repeated after this span, then after twice as long, up to `beat_ms` times 4."""
FIRST_ASKED_COUNT = 2
"""So many seeds are asked first, then twice as many: each that lets a node in tells all others."""
FOUND_AFTER_MS = 400
"""A node that has looked for members in vain for so long may begin the cluster for others who have not joined."""
SEED_WAIT_MS = 1_200
"""It waits this long instead while a seed has not replied."""
YIELD_MS = 2_500
"""It does not within this span after its start if it knows of one that was there before, as answers take long when many
start at once; nor after such a one has been heard to look for members itself."""
LATE_MS = 250
"""Who finds `solo_after_ms` over by more than this has not read meanwhile what others said, and waits once more."""
RETRY_COUNT = 8
SYNC_PER_BEAT = 4
"""At most so many exchanges of views are begun per beat interval."""
SYNC_MS_PER_MEMBER = 20
"""And none sooner than that after the last: a view is the longer the more there are, and all exchange theirs."""


class Joining:
    """Finds members, and lets them in.

    Args:
        joined: called when this node has become a member.
        solo_after_ms: without an answer for so long it begins alone.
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
        self._differs_since_ms: dict[Life, int] = {}
        self._sync_again_ms = 0
        self._told_at_ms: dict[Life, int] = {}

    @property
    def is_member(self) -> bool:
        return self._roster.mine.joined > 0

    # --- seeds ----------------------------------------------------------------------------------------------------

    def start(self, seeds: Sequence[str], has_elder: bool, now_ms: int) -> None:
        """Begin: alone if there is nobody to look for.

        Args:
            has_elder: one of the seeds is there, and was before this node: it begins the cluster, or has.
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
        """What the addresses of others are now; new ones are tried at once."""
        found = dict.fromkeys(seed for seed in seeds if seed != self._roster.mine.member.endpoint)
        if any(seed not in self._seeds for seed in found):
            self._retry_at_ms = now_ms
        self._seeds = found

    def _become(self, number: int, now_ms: int) -> None:
        mine = self._roster.mine
        # Several may have given this node a number each; from this count on there is one.
        self._roster.number(mine, min(mine.count + 1, NUMBER_MAX), number)
        self._solo_at_ms = None
        self._asked.clear()
        self._retry_at_ms = self._next_retry_ms(now_ms)
        if not self._roster.is_crowd:
            self._swim.spread(mine.rumour)
        if self._roster.others or self._seeds:
            self._outbox.tell(Joined(number, len(self._roster.others)))
        self._joined(now_ms)

    def _next_retry_ms(self, now_ms: int) -> int:
        span_ms = self._profile.retry_ms
        return now_ms + span_ms // 2 + self._rng.randrange(span_ms)

    def _retry(self, now_ms: int) -> None:
        """Try the seeds and, as a member, those that are dead."""
        # In the place of a suspect that is never given up may be another by now, which does not know of this node.
        lost = [row.member.endpoint for row in self._swim.suspects_for_good]
        here = {row.member.endpoint for row in self._roster}.difference(lost)
        tried = [seed for seed in self._seeds if seed not in here]
        if self.is_member:
            lost += [gone.member.endpoint for gone in self._roster.gone.values() if gone.standing is Standing.DEAD]
            places = list(dict.fromkeys(lost))
            places = [place for place in places if place not in here and place not in self._seeds]
            tried += self._rng.sample(places, min(RETRY_COUNT, len(places)))
            self._retry_at_ms = self._next_retry_ms(now_ms)
        else:
            tried = tried[: self._asked_count]
            self._asked.update(dict.fromkeys(tried))
            self._asked_count *= 2
            self._retry_at_ms = now_ms + self._retry_span_ms
            self._retry_span_ms = min(4 * self._profile.beat_ms, 2 * self._retry_span_ms)
        for endpoint in tried:
            self._knock(endpoint, self._sync(wanted=True))

    def withdraw(self) -> None:
        """Send the leave message to seeds that have not replied: they may have admitted this node already."""
        known = {row.member.endpoint for row in self._roster.others}
        for endpoint in self._asked:
            if endpoint not in known:
                self._knock(endpoint, Rumours([self._roster.mine.rumour]))
        self._asked.clear()

    def _knock(self, endpoint: str, message: Message) -> None:
        self._outbox.want(Knock(endpoint, Frame(self._swim.me, None, [message])))

    # --- views ----------------------------------------------------------------------------------------------------

    def _sync(self, *, wanted: bool) -> Sync:
        told = [self._roster.mine.rumour]
        told += [row.rumour for row in self._roster.others]
        return Sync(told, wanted)

    def on_sync(self, sender: Life, message: Sync, now_ms: int) -> None:
        """What another believes, itself first: maybe one that wants to join, maybe one of another cluster."""
        if message.told and not is_valid_rumour(message.told[0]):
            self._outbox.tell(PeerMisbehaved(sender, "says of itself what no member is"))
            return
        if not message.told or message.told[0].member.life != sender or sender.node == self._swim.me.node:
            self._hear_a_rival(sender, message)
            return
        its = message.told[0]
        row = self._roster.get(sender)
        if row is None:
            row = self._let_in(its, now_ms)
        if row is None:
            return
        row.heard_at_ms = max(row.heard_at_ms, now_ms)
        for told in message.told:
            if told.member.life == self._swim.me and 0 < told.joined <= NUMBER_MAX and not self.is_member:
                self._become(told.joined, now_ms)
        self._swim.hear(sender, message.told, now_ms)
        if message.wanted and sender in self._roster:
            self._outbox.send(sender, self._sync(wanted=False))

    def meet(self, member: Member) -> None:
        """That one counts this node as a member, and this one has not heard of it."""
        if not self._swim.left:
            self._knock(member.endpoint, self._sync(wanted=True))

    def _hear_a_rival(self, sender: Life, message: Sync) -> None:
        """Somebody says that it is this node: one that wants to join is refused, and of two members one has to go.

        That is the one that knows fewer members, and of equals the later one. If it is this node the other has to say
        so, and may not know of it yet.
        """
        is_rival = sender.node == self._swim.me.node and sender.boot != self._swim.me.boot
        if not (is_rival and message.told and self.is_member):
            return
        its = message.told[0]
        known_count = 1 + len(self._roster.others)
        is_first = (-known_count, self._swim.me.boot) < (-len(message.told), sender.boot)
        if is_first or not its.joined:
            self._knock(its.member.endpoint, IdentityInUse(self._roster.mine.member))
        elif message.wanted:
            self._knock(its.member.endpoint, self._sync(wanted=False))

    def _let_in(self, its: Rumour, now_ms: int) -> Row | None:
        """A process that is no member here speaks. None: it is not let in, now or at all."""
        life = its.member.life
        earlier = self._roster.of_node(life.node)
        if earlier is not None and earlier.life.boot != life.boot:
            self._detector.contest(earlier, its.member, now_ms)
            return None
        if earlier is not None and earlier.life > life:
            return None
        if earlier is not None:
            self._swim.replace_by(earlier, life, now_ms)
        if its.joined:
            return self._admit(its, now_ms) if self.is_member else self._swim.admit(its, now_ms)
        if not self.is_member:
            if its.member.endpoint in self._seeds:
                self._starting.add(its.member.endpoint)
            if not self._is_founder(life):
                self._found_at_ms = max(self._found_at_ms, now_ms + YIELD_MS)  # that one is to begin, and to let us in
                self._knock(its.member.endpoint, self._sync(wanted=True))  # it may not know of us
            # A seed that has not replied may be a busy member of a running cluster, which must not get a rival.
            awaits_seed = now_ms < self._seeds_reply_by_ms and not self._starting.issuperset(self._seeds)
            if now_ms < self._found_at_ms or awaits_seed:
                return None  # the other node repeats its request
            self._become(1, now_ms)
        number = min(self._roster.joined_max + 1, NUMBER_MAX)  # several may have the same
        return self._admit(Rumour(its.member, Standing.ALIVE, its.count, number), now_ms)

    def _is_founder(self, other: Life) -> bool:
        """Of two that have not joined, who begins the cluster: whoever was started first, as far as clocks agree."""
        mine = self._swim.me
        return (mine.boot, mine.node) < (other.boot, other.node)

    def _admit(self, told: Rumour, now_ms: int) -> Row | None:
        row = self._swim.admit(told, now_ms)
        if row is not None:
            self._swim.spread(row.rumour)
        return row

    def on_view(self, row: Row, now_ms: int) -> None:
        """A beat has said what that member's view is."""
        if row.view == self._roster.view:
            if self._differs_since_ms:
                self._differs_since_ms.pop(row.life, None)
            return
        since_ms = self._differs_since_ms.setdefault(row.life, now_ms)
        if now_ms - since_ms >= self._profile.sync_ms and now_ms >= self._sync_again_ms:
            self._differs_since_ms[row.life] = now_ms
            members = len(self._roster.others) + 1
            self._sync_again_ms = now_ms + max(self._profile.beat_ms // SYNC_PER_BEAT, members * SYNC_MS_PER_MEMBER)
            self._outbox.send(row.life, self._sync(wanted=True))

    # --- ghosts ---------------------------------------------------------------------------------------------------

    def on_ghost(self, gone: Gone, now_ms: int) -> None:
        """A life that is over here speaks: it has to know, and not more often than it can answer."""
        life = gone.member.life
        if gone.standing is Standing.LEFT:
            return  # the last that it said may come after its farewell
        if now_ms - self._told_at_ms.get(life, -self._profile.beat_ms) >= self._profile.beat_ms:
            self._told_at_ms[life] = now_ms
            self._knock(gone.member.endpoint, Rumours([gone.rumour]))

    def be_reborn(self, now_ms: int) -> None:
        """Whoever gave this node up does not listen to its new life before it knows of it: tell everybody at once."""
        for row in self._roster.others:
            self._outbox.send(row.life, Sync([self._roster.mine.rumour], True))
        self._retry_at_ms = now_ms

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        if self._solo_at_ms is not None and now_ms >= self._solo_at_ms:
            if now_ms >= self._solo_at_ms + LATE_MS:  # the own loop did not turn: answers may wait to be read
                self._solo_at_ms = now_ms + LATE_MS
            else:
                self._become(1, now_ms)
        if self._retry_at_ms is not None and now_ms >= self._retry_at_ms:
            self._retry(now_ms)

    def settle(self) -> None:
        """Forget what was noted of those that are gone."""
        if len(self._differs_since_ms) > len(self._roster.others):
            for life in [life for life in self._differs_since_ms if life not in self._roster]:
                del self._differs_since_ms[life]
        if len(self._told_at_ms) > len(self._roster.gone):
            for life in [life for life in self._told_at_ms if life not in self._roster.gone]:
                del self._told_at_ms[life]

    def deadline_ms(self) -> int | None:
        """Nothing to try for a node that knows nobody and has seen nobody die."""
        if self._swim.left:
            return None
        if self._seeds or self._roster.gone or self._swim.suspects_for_good or not self.is_member:
            return earliest(self._solo_at_ms, self._retry_at_ms)
        return self._solo_at_ms
