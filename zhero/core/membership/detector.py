"""Failure detection: find out whether a member that has become silent is dead.

Every member receives the heartbeats of all others, so a member is checked only when something looks wrong:

- Its connection was lost. The detector probes the member, which means that it tries a plain TCP connect. A refused
  connect shows that the process has ended. This detects a SIGKILL in well under a second on the same host, and in a
  little over a second on another host.
- Nothing has arrived from it for `silence_ms`. The detector pings the member, and asks other members to ping it too. If
  no ping succeeds in time, the member becomes a suspect (see `swim.py`).

A member whose event loop is blocked still sends heartbeats from another thread. It is lagging, not silent.

The detector also notices when the local process was paused, for example by SIGSTOP or a sleeping machine. After a pause
longer than `pause_ms`, the others may have declared this node dead. The node is then *unconfirmed*: it starts no jobs
until a member answers its ping, or until no other member is left.

There is at most one check of each kind per member, plus `RELAYED_CHECKS_MAX_COUNT` checks for other members.
"""

from __future__ import annotations

from random import Random

from ..lazy_dataclass import dataclass
from ..limits import Profile
from ..schema.effects import Outbox, Probe, SendToEndpoint
from ..schema.facts import DeathCause, MembershipConfirmed, PeerLagging, ProcessPaused
from ..schema.gossip import (
    Heartbeat,
    IdentityInUse,
    IndirectPing,
    IndirectPong,
    IndirectProbe,
    IndirectProbeResult,
    Ping,
    Pong,
    SyncMembers,
)
from ..schema.messages import Frame
from ..schema.values import Incarnation, MemberInfo, MemberState, ProbeResult
from .roster import Roster, Row
from .swim import Swim

HELPERS = 3
"""Maximum number of other members that are asked to ping a silent member."""
ERRANDS_MAX_COUNT = 1_000
"""Maximum number of checks that this node runs for other members. Further requests get no reply."""
LAG_ENDS_TIMES = 2
"""A member stops counting as lagging when no heartbeat has reported lag for this multiple of `lag_ms`."""
PROBE_EVERY_MS = 1_000
"""Minimum time between two probes of the same member."""


@dataclass(slots=True)
class _Check:
    """A ping to a member, which becomes a suspect at `expires_at_ms` unless it shows that it is alive.

    Attributes:
        rival: Another process that claims the member's node id. If set, a member that does not answer is replaced by
            the rival instead of becoming a suspect.
        is_second_attempt: Whether the ping was repeated because other messages arrived during the first one.
    """

    ref: int
    since_ms: int
    until_ms: int
    rival: MemberInfo | None = None
    again: bool = False


@dataclass(slots=True)
class _Connect:
    """A probe of a member's address with a plain TCP connect.

    Attributes:
        was_refused: Whether the connect was refused. If so, the check waits until `expires_at_ms` for another member to
            confirm the result.
        retry_at_ms: When to repeat a connect that was refused once.
        is_second_attempt: Whether the connect has been repeated.
    """

    ref: int
    since_ms: int
    refused: bool = False
    until_ms: int | None = None
    again_at_ms: int | None = None
    again: bool = False


@dataclass(slots=True)
class _Errand:
    """A ping or probe that this node runs for another member. `ref` is the requester's number for the check."""

    asker: Incarnation
    ref: int
    target: Incarnation
    ping: bool
    since_ms: int
    until_ms: int


class FailureDetector:
    """Checks silent members, for this node and on request for other members."""

    def __init__(self, roster: Roster, swim: Swim, profile: Profile, outbox: Outbox, rng: Random, now_ms: int) -> None:
        self._roster = roster
        self._swim = swim
        self._profile = profile
        self._outbox = outbox
        self._rng = rng
        self._ref = 0
        self._checks: dict[Incarnation, _Check] = {}
        self._connects: dict[Incarnation, _Connect] = {}
        self._tried_at_ms: dict[Incarnation, int] = {}
        self._errands: dict[int, _Errand] = {}
        self._turned_at_ms = now_ms
        self._ticked_at_ms = now_ms
        self._doubt_ref = 0  # a reply to this ping or a later one confirms membership; 0 while confirmed
        self._doubt_again_ms = 0

    @property
    def is_doubtful(self) -> bool:
        """Whether the others may have declared this node dead during a pause. If so, the node starts no jobs."""
        return self._doubt_ref != 0

    # --- pauses of the local process ----------------------------------------------------------------------------------

    def notice(self, now_ms: int) -> int:
        """Check whether the local process was paused since the last input. Call this before handling any input.

        Returns:
            The length of the pause in milliseconds, or 0 if there was none or this node has no other members.
        """
        late_ms = now_ms - self._turned_at_ms - self._profile.heartbeat_ms
        self._turned_at_ms = now_ms
        if late_ms < self._profile.heartbeat_ms or not self._roster.others:
            return 0
        # A local pause must not count as the silence of other members, so extend every timeout by its length.
        for row in self._roster.others:
            row.heard_at_ms += late_ms
        grace_ms = late_ms + self._profile.heartbeat_ms + 2 * self._profile.ping_ms
        for check in self._checks.values():
            check.until_ms += grace_ms
            check.since_ms += late_ms
        for errand in self._errands.values():
            errand.until_ms += late_ms
        self._connects.clear()
        self._swim.shift(grace_ms)
        self._swim.ail()
        if late_ms >= self._profile.pause_ms and not self._swim.left:
            if not self._doubt_ref:
                self._outbox.emit(ProcessPaused(late_ms))
            self._doubt(now_ms)
        return late_ms

    def _doubt(self, now_ms: int) -> None:
        self._doubt_ref = self._ref + 1
        self._ask_about_me(now_ms)

    def _ask_about_me(self, now_ms: int) -> None:
        self._ref += 1
        self._doubt_again_ms = now_ms + self._profile.ping_ms
        for row in self._roster.others:
            self._outbox.send(row.life, Ping(self._ref))

    def _confirm_if_alone(self) -> None:
        if not self._roster.others:
            self._confirm()

    def _confirm(self) -> None:
        self._doubt_ref = 0
        self._outbox.emit(MembershipConfirmed())

    def be_reborn(self, now_ms: int) -> None:
        """Restart a confirmation that is in progress, because earlier replies apply to the old incarnation."""
        if self._doubt_ref:
            self._doubt(now_ms)

    # --- incoming messages --------------------------------------------------------------------------------------------

    def heard(self, row: Row, now_ms: int) -> None:
        """Record that a message arrived directly from the member, and clear any suspicion of it."""
        if now_ms > row.heard_at_ms:
            row.heard_at_ms = now_ms
        if self._checks:
            check = self._checks.get(row.life)
            if check is not None and check.rival is None:
                del self._checks[row.life]
        if row.standing is MemberState.SUSPECT:
            self._swim.relieve(row)
            self._outbox.pending_work.cluster = True

    def on_beat(self, row: Row, beat: Heartbeat, now_ms: int) -> None:
        """Update a member's load and lag from its heartbeat."""
        if not row.beats_count or beat.slots != row.slots or beat.full_percent != row.full or row.lagging:
            self._outbox.pending_work.cluster = True
        row.beats_count, row.view = beat.number, beat.view_hash
        if (beat.slots > 0) != row.has_workers:
            self._roster.rematch()
        row.slots, row.busy, row.paused = beat.slots, beat.busy, beat.paused
        row.age_ms, row.full = beat.age_ms, beat.full_percent
        if beat.age_ms > self._profile.lag_ms:
            row.late_at_ms = now_ms
        # A loop that is blocked repeatedly reports little lag in between. Hold the flag for a while, because each
        # change of it causes work on every member.
        lagging = now_ms - row.late_at_ms < LAG_ENDS_TIMES * self._profile.lag_ms
        if lagging is not row.lagging:
            row.lagging = lagging
            self._outbox.pending_work.cluster = True
            self._outbox.emit(PeerLagging(row.member, beat.age_ms, lagging))

    def on_ping(self, sender: Incarnation, message: Ping, now_ms: int) -> None:
        self._outbox.send(sender, Pong(message.ref))

    def on_pong(self, sender: Incarnation, message: Pong, now_ms: int) -> None:
        if self._doubt_ref and self._doubt_ref <= message.ref <= self._ref:
            self._confirm()
        check = self._checks.get(sender)
        if check is not None and check.ref == message.ref:
            self._swim.recover()
            del self._checks[sender]
            row = self._roster.get(sender)
            if check.rival is not None and row is not None:
                self._refuse(check.rival, row)
        errand = self._errands.get(message.ref)
        if errand is not None and errand.ping and errand.target == sender:
            del self._errands[message.ref]
            self._outbox.send(errand.asker, IndirectPong(errand.ref, sender, True))

    def on_ping_for(self, sender: Incarnation, message: IndirectPing, now_ms: int) -> None:
        target = self._roster.get(message.target)
        if target is None or target is self._roster.mine:
            self._outbox.send(sender, IndirectPong(message.ref, message.target, target is not None))
        elif now_ms - target.heard_at_ms <= 2 * self._swim.beat_ms:
            self._outbox.send(sender, IndirectPong(message.ref, message.target, True))
        elif len(self._errands) < ERRANDS_MAX_COUNT:
            ref = self._go(sender, message.ref, message.target, True, now_ms, self._profile.ping_ms)
            self._outbox.send(target.life, Ping(ref))

    def on_pong_for(self, sender: Incarnation, message: IndirectPong, now_ms: int) -> None:
        row, check = self._roster.get(message.target), self._checks.get(message.target)
        if row is None or check is None or check.ref != message.ref or check.rival is not None:
            return
        if message.is_reachable:
            row.heard_at_ms = max(row.heard_at_ms, now_ms)
            del self._checks[message.target]

    def _go(self, asker: Incarnation, ref: int, target: Incarnation, ping: bool, now_ms: int, span_ms: int) -> int:
        self._ref += 1
        self._errands[self._ref] = _Errand(asker, ref, target, ping, now_ms, now_ms + span_ms)
        return self._ref

    # --- refused connects -----------------------------------------------------------------------------------------

    def on_lost(self, life: Incarnation, now_ms: int) -> None:
        """Probe a member after an established connection to it was lost."""
        row = self._roster.get(life)
        if row is not None and row is not self._roster.mine:
            self._try(row, now_ms)

    def _try(self, row: Row, now_ms: int) -> None:
        tried_at_ms = self._tried_at_ms.get(row.life)
        if not self._can_show(row) or row.life in self._connects:
            return
        if tried_at_ms is not None and now_ms - tried_at_ms < PROBE_EVERY_MS:
            return
        self._ref += 1
        self._tried_at_ms[row.life] = now_ms
        self._connects[row.life] = _Connect(self._ref, now_ms, until_ms=now_ms + 2 * PROBE_EVERY_MS)
        self._outbox.add_effect(Probe(row.member))

    def _try_again(self, life: Incarnation, connect: _Connect, now_ms: int) -> None:
        """Probe a member again after one refused connect, unless it has sent something since."""
        row = self._roster.get(life)
        if row is None or row.heard_at_ms > connect.since_ms:
            del self._connects[life]
            return
        connect.again, connect.again_at_ms, connect.until_ms = True, None, now_ms + 2 * PROBE_EVERY_MS
        self._tried_at_ms[life] = now_ms
        self._outbox.add_effect(Probe(row.member))

    def _can_show(self, row: Row) -> bool:
        """Return whether a refused connect would prove that the member is dead.

        It proves nothing if the member was never reached, if its address may belong to a proxy, or if its listener is
        paused.
        """
        return row.beats_count > 0 and not row.member.is_advertised and not row.paused

    def on_probed(self, life: Incarnation, found: ProbeResult, now_ms: int) -> None:
        """Handle the result of a probe, for this node's own check and for checks that other members requested."""
        row, refused = self._roster.get(life), found is not ProbeResult.UNKNOWN
        for ref, errand in list(self._errands.items()):
            if not errand.ping and errand.target == life:
                silent = row is None or row.heard_at_ms <= errand.since_ms
                self._outbox.send(errand.asker, IndirectProbeResult(errand.ref, life, refused and silent))
                del self._errands[ref]
        connect = self._connects.get(life)
        if connect is None:
            return
        if row is None or not refused or not self._can_show(row) or row.heard_at_ms > connect.since_ms:
            del self._connects[life]
            return
        # A refusal from another host may come from a firewall that is being reloaded, so it must happen twice.
        if found is ProbeResult.REFUSED and not connect.again:
            if connect.again_at_ms is None:
                connect.again_at_ms, connect.until_ms = now_ms + PROBE_EVERY_MS, None
            return
        connect.again_at_ms = None
        helpers = [other for other in self._roster.others if other is not row and other.standing is MemberState.ALIVE]
        if not helpers:
            self._die(row, now_ms)
            return
        # Ask one other member for a second opinion. If it does not reply in time, the local result decides.
        connect.refused, connect.until_ms = True, now_ms + self._profile.refused_ms
        self._outbox.send(self._rng.choice(helpers).life, IndirectProbe(connect.ref, life))

    def on_probe_for(self, sender: Incarnation, message: IndirectProbe, now_ms: int) -> None:
        target = self._roster.get(message.target)
        if target is None or not target.beats_count:
            if message.target in self._roster.gone:  # already declared dead here
                self._outbox.send(sender, IndirectProbeResult(message.ref, message.target, True))
            # Otherwise this node has never reached the target, perhaps because it has just joined, so it does not
            # reply.
        elif target is self._roster.mine or not self._can_show(target):
            self._outbox.send(sender, IndirectProbeResult(message.ref, message.target, False))
        elif len(self._errands) < ERRANDS_MAX_COUNT:
            self._go(sender, message.ref, message.target, False, now_ms, 2 * PROBE_EVERY_MS)
            self._outbox.add_effect(Probe(target.member))

    def on_probed_for(self, sender: Incarnation, message: IndirectProbeResult, now_ms: int) -> None:
        connect, row = self._connects.get(message.target), self._roster.get(message.target)
        if connect is None or row is None or connect.ref != message.ref or not connect.refused:
            return
        if message.refused and row.heard_at_ms <= connect.since_ms:
            self._die(row, now_ms)
        else:
            del self._connects[message.target]

    def _die(self, row: Row, now_ms: int) -> None:
        self._connects.pop(row.life, None)
        self._swim.die(row, DeathCause.REFUSED, now_ms)

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Start checks of silent members, and act on checks that have timed out."""
        if self._roster.others:
            self._swim.turned(late=now_ms - self._ticked_at_ms > self._profile.heartbeat_ms * 5 // 4)
        self._ticked_at_ms = now_ms
        for row in list(self._roster.others):
            check = self._checks.get(row.life)
            if check is not None:
                if now_ms >= check.until_ms:
                    del self._checks[row.life]
                    if check.rival is not None:
                        self._decide(row, check, check.rival, now_ms)
                        continue
                    self._swim.suspect(row, self._swim.me, now_ms)
                    self._try(row, now_ms)
            elif now_ms >= self._silent_at_ms(row):
                self._ask_after(row, now_ms)
        for life, connect in list(self._connects.items()):
            if connect.again_at_ms is not None and now_ms >= connect.again_at_ms:
                self._try_again(life, connect, now_ms)
            elif connect.until_ms is not None and now_ms >= connect.until_ms:
                tried = self._roster.get(life)
                del self._connects[life]
                if connect.refused and tried is not None and tried.heard_at_ms <= connect.since_ms:
                    self._die(tried, now_ms)
        for ref, errand in list(self._errands.items()):
            if now_ms >= errand.until_ms:
                del self._errands[ref]
                if errand.ping:
                    self._outbox.send(errand.asker, IndirectPong(errand.ref, errand.target, False))
        if self._doubt_ref and now_ms >= self._doubt_again_ms:
            self._ask_about_me(now_ms)

    def settle(self) -> None:
        """Drop the checks of departed members, and confirm this node if no other member is left."""
        for asked in (self._checks, self._connects, self._tried_at_ms):
            if asked:
                for life in [life for life in asked if life not in self._roster]:
                    del asked[life]
        if self._doubt_ref:
            self._confirm_if_alone()

    def _ask_after(self, row: Row, now_ms: int) -> None:
        self._ref += 1
        span_ms = 2 * self._profile.ping_ms * self._swim.patience
        self._checks[row.life] = _Check(self._ref, now_ms, now_ms + span_ms)
        self._outbox.send(row.life, Ping(self._ref))
        helpers = [other for other in self._roster.others if other is not row and other.standing is MemberState.ALIVE]
        for helper in self._rng.sample(helpers, min(HELPERS, len(helpers))):
            self._outbox.send(helper.life, IndirectPing(self._ref, row.life))
        # A new process that knows no members may listen at the address by now, so introduce this node to it.
        greeting = SyncMembers([self._roster.mine.rumour], wants_reply=True)
        self._outbox.add_effect(SendToEndpoint(row.member.endpoint, Frame(self._swim.me, None, [greeting])))
        self._try(row, now_ms)

    def _refuse(self, rival: MemberInfo, row: Row) -> None:
        """Notify the rival process that it must stop, because the existing member with its node id is alive."""
        self._outbox.add_effect(SendToEndpoint(rival.endpoint, Frame(self._swim.me, None, [IdentityInUse(row.member)])))

    def _decide(self, row: Row, check: _Check, rival: MemberInfo, now_ms: int) -> None:
        """Decide between a member that did not answer a ping and a rival process that claims its node id."""
        if row.heard_at_ms <= check.since_ms:
            self._swim.die(row, DeathCause.REPLACED, now_ms)
        elif check.again:
            self._refuse(rival, row)
        else:
            # The messages that arrived meanwhile may have been sent just before the member died, so ping it again.
            self.contest(row, rival, now_ms, again=True)

    def contest(self, row: Row, rival: MemberInfo, now_ms: int, *, again: bool = False) -> None:
        """Ping a member whose node id another process claims. The rival replaces it if it does not answer."""
        if row.life not in self._checks:
            self._ref += 1
            # Wait longer than a heartbeat interval: a member with a blocked event loop still sends heartbeats.
            span_ms = max(2 * self._swim.beat_ms, self._profile.ping_ms)
            self._checks[row.life] = _Check(self._ref, now_ms, now_ms + span_ms, rival, again)
            self._outbox.send(row.life, Ping(self._ref))

    def _silent_at_ms(self, row: Row) -> int:
        return row.heard_at_ms + self._swim.silence_ms

    def deadline_ms(self) -> int | None:
        """Return the time of the next tick, or None if there are no other members.

        A tick is needed in every heartbeat interval, to detect silent members and local pauses.
        """
        if not self._roster.others:
            return None
        least = self._ticked_at_ms + self._profile.heartbeat_ms
        for check in self._checks.values():
            least = min(least, check.until_ms)
        for connect in self._connects.values():
            at_ms = connect.until_ms if connect.again_at_ms is None else connect.again_at_ms
            if at_ms is not None:
                least = min(least, at_ms)
        for errand in self._errands.values():
            least = min(least, errand.until_ms)
        return min(least, self._doubt_again_ms) if self._doubt_ref else least
