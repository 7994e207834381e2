"""Failure detection: find out whether a member that has become silent is dead.

Every member receives the heartbeats of all others, so a member is checked only when something looks wrong:

- Its connection was lost. The detector probes the member, which means that it tries a plain TCP connect. A refused
  connect shows that the process has ended. This detects a SIGKILL in well under a second on the same host, and in a
  little over a second on another host.
- Nothing has arrived from it for `silence_ms`. The detector pings the member, and asks other members to ping it too. If
  no ping succeeds in time, the member becomes a suspect (see `swim.py`).

A member whose event loop is blocked still sends heartbeats from another thread. Such a member is called *lagging*, and
is not suspected.

The detector also notices when the local process was paused, for example by SIGSTOP or a sleeping machine. See
`failover/stall.py` for what follows a long pause.

There is at most one check of each kind per member, plus `RELAYED_CHECKS_MAX_COUNT` checks for other members.
"""

from __future__ import annotations

import dataclasses
from random import Random

from zhero._model.schema.effects import Probe, SendToEndpoint
from zhero._model.schema.events import DeathCause, PeerLagging
from zhero._model.schema.gossip import (
    Heartbeat,
    IdentityInUse,
    IndirectPing,
    IndirectPong,
    IndirectProbe,
    IndirectProbeResult,
    MemberUpdates,
    Ping,
    Pong,
    SyncMembers,
    VoterInfo,
)
from zhero._model.schema.limits import Profile
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from .member_list import Member, MemberList
from .swim import Swim

INDIRECT_PING_COUNT = 3
"""Maximum number of other members that are asked to ping a silent member."""
RETURN_PING_REF = 0
"""The reference of a ping that only checks whether the sender of another ping receives this node's messages."""
RELAYED_CHECKS_MAX_COUNT = 1_000
"""Maximum number of liveness checks that this node runs on behalf of other members. Further requests get no reply."""
LAG_RECOVERY_FACTOR = 2
"""How long a member still counts as lagging after its event loop was last blocked, as a multiple of `lag_ms`."""
PROBE_INTERVAL_MS = 1_000
"""Minimum time between two attempts to open a test TCP connection to the same member."""


@dataclass(slots=True)
class _PingCheck:
    """A ping that awaits a reply. If the member sends nothing before `expires_at_ms`, it is suspected to be dead.

    Attributes:
        rival: Another process that claims the member's node id, or None. If the member does not answer, that process
            replaces the member immediately.
        is_second_attempt: Whether this is the second ping. A ping is repeated if the member sent other messages but no
            reply.
    """

    ref: int
    started_at_ms: int
    expires_at_ms: int
    rival: MemberInfo | None = None
    is_second_attempt: bool = False


@dataclass(slots=True)
class _ConnectCheck:
    """A test of whether a member's address still accepts TCP connections.

    Attributes:
        was_refused: Whether the connection was refused. If so, the check waits until `expires_at_ms` for another member
            to confirm the result.
        retry_at_ms: When to try again after the first refused connection.
        is_second_attempt: Whether the connection attempt has been repeated.
    """

    ref: int
    started_at_ms: int
    was_refused: bool = False
    expires_at_ms: int | None = None
    retry_at_ms: int | None = None
    is_second_attempt: bool = False


@dataclass(slots=True)
class _RelayedCheck:
    """A liveness check of `target` that this node runs on behalf of another member, the `requester`.

    `ref` is the requester's id for the check.
    """

    requester: Incarnation
    ref: int
    target: Incarnation
    is_ping: bool
    started_at_ms: int
    expires_at_ms: int


@dataclasses.dataclass(eq=False, repr=False)
class FailureDetector:
    """Checks whether silent members are still alive. Also runs such checks when other members request them."""

    _member_list: MemberList
    _swim: Swim
    _profile: Profile
    _effects: EffectBuffer
    _rng: Random
    _last_input_at_ms: int

    def __post_init__(self) -> None:
        self._last_ref = 0
        self._ping_checks: dict[Incarnation, _PingCheck] = {}
        self._connect_checks: dict[Incarnation, _ConnectCheck] = {}
        self._probed_at_ms: dict[Incarnation, int] = {}
        self._relayed_checks: dict[int, _RelayedCheck] = {}
        self._ticked_at_ms = self._last_input_at_ms

    # --- pauses of the local process ----------------------------------------------------------------------------------

    def pause_until(self, now_ms: int) -> int:
        """Return for how long this process has stalled since the engine's last input, or 0 if that does not matter."""
        paused_ms = now_ms - self._last_input_at_ms - self._profile.heartbeat_ms
        # A node that has left has no timer, so a long interval is not a stall.
        if paused_ms < self._profile.heartbeat_ms or not self._member_list.others or self._swim.has_left:
            return 0
        return paused_ms

    def detect_pause(self, now_ms: int) -> int:
        """Record an input, and return the length of the stall before it. Call this before handling any input."""
        paused_ms, self._last_input_at_ms = self.pause_until(now_ms), now_ms
        if not paused_ms:
            return 0
        # A local pause must not count as the silence of other members, so extend every timeout by its length.
        for member in self._member_list.others:
            member.last_seen_at_ms += paused_ms
        grace_ms = paused_ms + self._profile.heartbeat_ms + 2 * self._profile.ping_ms
        for check in self._ping_checks.values():
            check.expires_at_ms += grace_ms
            check.started_at_ms += paused_ms
        for relayed in self._relayed_checks.values():
            relayed.expires_at_ms += paused_ms
        self._connect_checks.clear()
        self._swim.extend_suspicions(grace_ms)
        self._swim.worsen_health()
        if paused_ms >= self._profile.pause_ms:
            for member in self._member_list.others:
                member.reappeared_at_ms = now_ms
        return paused_ms

    # --- incoming messages --------------------------------------------------------------------------------------------

    def record_contact(self, member: Member, now_ms: int) -> None:
        """Record that a message has arrived directly from `member`, so the member is no longer suspected to be dead."""
        if now_ms > member.last_seen_at_ms:
            silent_ms, member.last_seen_at_ms = now_ms - member.last_seen_at_ms, now_ms
            if (
                silent_ms >= self._profile.silence_ms and silent_ms >= self._swim.silence_ms
            ):  # The first test is cheaper.
                member.reappeared_at_ms = now_ms
        if self._ping_checks:
            check = self._ping_checks.get(member.incarnation)
            if check is not None and check.rival is None:
                del self._ping_checks[member.incarnation]
        if member.state is MemberState.SUSPECT:
            self._swim.clear_suspicion(member)
            self._effects.pending_work.cluster = True

    def handle_heartbeat(self, member: Member, heartbeat: Heartbeat, now_ms: int) -> None:
        """Record the load and the event loop lag that a member reports in its heartbeat."""
        if (
            self._member_list.set_slots(member, heartbeat.slots, heartbeat.pools)
            or not member.heartbeat_count
            or heartbeat.full_percent != member.full_percent
            or heartbeat.is_slow != member.is_slow
            or member.is_lagging
        ):
            self._effects.pending_work.cluster = True
        if member.awaits_return_pong:
            self._effects.send(member.incarnation, Ping(RETURN_PING_REF))
        member.heartbeat_count, member.view_hash = heartbeat.number, heartbeat.view_hash
        member.was_reached = True
        member.busy, member.is_listener_paused = heartbeat.busy, heartbeat.paused
        member.loop_lag_ms, member.full_percent = heartbeat.age_ms, heartbeat.full_percent
        member.is_slow, member.slow_task = heartbeat.is_slow, heartbeat.slow_task
        if heartbeat.age_ms > self._profile.lag_ms:
            member.lagged_at_ms = now_ms
        # A loop that is blocked repeatedly reports little lag in between. Hold the flag for a while, because each
        # change of it causes work on every member.
        is_lagging = now_ms - member.lagged_at_ms < LAG_RECOVERY_FACTOR * self._profile.lag_ms
        if is_lagging is not member.is_lagging:
            member.is_lagging = is_lagging
            self._effects.pending_work.cluster = True
            self._effects.emit(PeerLagging(member.info, heartbeat.age_ms, is_lagging))

    def handle_ping(self, sender: Incarnation, message: Ping, voters: list[VoterInfo]) -> None:
        self._effects.send(sender, Pong(message.ref, voters))
        # If the link works in one direction only, the sender is about to declare this node dead and continue alone.
        if message.ref != RETURN_PING_REF and (member := self._member_list.get(sender)) is not None:
            member.awaits_return_pong = True
            self._effects.send(sender, Ping(RETURN_PING_REF))

    def handle_pong(self, sender: Incarnation, message: Pong, now_ms: int) -> None:
        if message.ref == RETURN_PING_REF and (member := self._member_list.get(sender)) is not None:
            member.awaits_return_pong = False
        check = self._ping_checks.get(sender)
        if check is not None and check.ref == message.ref:
            self._swim.improve_health()
            del self._ping_checks[sender]
            member = self._member_list.get(sender)
            if check.rival is not None and member is not None:
                self._reject_rival(check.rival, member)
        relayed = self._relayed_checks.get(message.ref)
        if relayed is not None and relayed.is_ping and relayed.target == sender:
            del self._relayed_checks[message.ref]
            self._effects.send(relayed.requester, IndirectPong(relayed.ref, sender, True))

    def handle_indirect_ping(self, sender: Incarnation, message: IndirectPing, now_ms: int) -> None:
        target = self._member_list.get(message.target)
        if target is None or target is self._member_list.local:
            self._effects.send(sender, IndirectPong(message.ref, message.target, target is not None))
        elif now_ms - target.last_seen_at_ms <= 2 * self._swim.heartbeat_ms:
            self._effects.send(sender, IndirectPong(message.ref, message.target, True))
        elif len(self._relayed_checks) < RELAYED_CHECKS_MAX_COUNT:
            ref = self._start_relayed_check(sender, message.ref, message.target, True, now_ms, self._profile.ping_ms)
            self._effects.send(target.incarnation, Ping(ref))

    def handle_indirect_pong(self, message: IndirectPong, now_ms: int) -> bool:
        """End the check of a member that another member has reached. Return whether the direct link seems to be cut."""
        member, check = self._member_list.get(message.target), self._ping_checks.get(message.target)
        if member is None or check is None or check.ref != message.ref or check.rival or not message.is_reachable:
            return False
        # One indirect reply may only have overtaken the direct one. Two in a row, with nothing in between, have not.
        is_cut = member.vouched_at_ms == member.last_seen_at_ms
        member.vouched_at_ms = member.last_seen_at_ms = max(member.last_seen_at_ms, now_ms)
        del self._ping_checks[message.target]
        return is_cut

    def _start_relayed_check(
        self, requester: Incarnation, ref: int, target: Incarnation, is_ping: bool, now_ms: int, timeout_ms: int
    ) -> int:
        self._last_ref += 1
        self._relayed_checks[self._last_ref] = _RelayedCheck(
            requester, ref, target, is_ping, now_ms, now_ms + timeout_ms
        )
        return self._last_ref

    # --- refused connects -----------------------------------------------------------------------------------------

    def handle_connection_lost(self, incarnation: Incarnation, now_ms: int) -> None:
        """Test whether a member still accepts TCP connections, after an established connection to it was lost."""
        member = self._member_list.get(incarnation)
        if member is not None and member is not self._member_list.local:
            self._start_probe(member, now_ms)

    def _start_probe(self, member: Member, now_ms: int) -> None:
        probed_at_ms = self._probed_at_ms.get(member.incarnation)
        if not self._is_probe_conclusive(member) or member.incarnation in self._connect_checks:
            return
        if probed_at_ms is not None and now_ms - probed_at_ms < PROBE_INTERVAL_MS:
            return
        self._last_ref += 1
        self._probed_at_ms[member.incarnation] = now_ms
        self._connect_checks[member.incarnation] = _ConnectCheck(
            self._last_ref, now_ms, expires_at_ms=now_ms + 2 * PROBE_INTERVAL_MS
        )
        self._effects.add_effect(Probe(member.info))

    def _repeat_probe(self, incarnation: Incarnation, connect_check: _ConnectCheck, now_ms: int) -> None:
        """Try to connect to a member a second time, after the first attempt was refused.

        If the member has sent a message since the first attempt, cancel the check instead.
        """
        member = self._member_list.get(incarnation)
        if member is None or member.last_seen_at_ms > connect_check.started_at_ms:
            del self._connect_checks[incarnation]
            return
        connect_check.is_second_attempt, connect_check.retry_at_ms, connect_check.expires_at_ms = (
            True,
            None,
            now_ms + 2 * PROBE_INTERVAL_MS,
        )
        self._probed_at_ms[incarnation] = now_ms
        self._effects.add_effect(Probe(member.info))

    def _is_probe_conclusive(self, member: Member) -> bool:
        """Return whether a refused TCP connection would prove that the member is dead.

        A refusal proves nothing if the member was never reached, if its address may belong to a proxy, or if the member
        has temporarily stopped accepting connections.
        """
        return member.was_reached and not member.info.is_advertised and not member.is_listener_paused

    def handle_probe_result(self, incarnation: Incarnation, result: ProbeResult, now_ms: int) -> None:
        """Handle the result of a test connection to a member.

        The result applies both to this node's own check of the member and to checks that other members have requested.
        """
        member, was_refused = self._member_list.get(incarnation), result is not ProbeResult.UNKNOWN
        for ref, relayed in list(self._relayed_checks.items()):
            if not relayed.is_ping and relayed.target == incarnation:
                is_silent = member is None or member.last_seen_at_ms <= relayed.started_at_ms
                self._effects.send(
                    relayed.requester, IndirectProbeResult(relayed.ref, incarnation, was_refused and is_silent)
                )
                del self._relayed_checks[ref]
        connect_check = self._connect_checks.get(incarnation)
        if connect_check is None:
            return
        if (
            member is None
            or not was_refused
            or not self._is_probe_conclusive(member)
            or member.last_seen_at_ms > connect_check.started_at_ms
        ):
            del self._connect_checks[incarnation]
            return
        # A refusal from another host may come from a firewall that is being reloaded, so it must happen twice.
        if result is ProbeResult.REFUSED and not connect_check.is_second_attempt:
            if connect_check.retry_at_ms is None:
                connect_check.retry_at_ms, connect_check.expires_at_ms = now_ms + PROBE_INTERVAL_MS, None
            return
        connect_check.retry_at_ms = None
        helpers = self._helpers_for(member)
        if not helpers:
            self._declare_dead(member, now_ms)
            return
        # Ask one other member for a second opinion. If it does not reply in time, the local result decides.
        connect_check.was_refused, connect_check.expires_at_ms = True, now_ms + self._profile.refused_ms
        self._effects.send(self._rng.choice(helpers).incarnation, IndirectProbe(connect_check.ref, incarnation))

    def _helpers_for(self, member: Member) -> list[Member]:
        """Return the members that can check `member` on behalf of this node."""
        return [other for other in self._member_list.others if other is not member and other.state is MemberState.ALIVE]

    def handle_indirect_probe(self, sender: Incarnation, message: IndirectProbe, now_ms: int) -> None:
        target = self._member_list.get(message.target)
        if target is None or not target.was_reached:
            departed = self._member_list.departed.get(message.target)
            if departed is not None and departed.state is MemberState.LEFT:  # The sender has missed the leave message.
                self._effects.send(sender, MemberUpdates([departed.as_update]))
            elif departed is not None:
                self._effects.send(sender, IndirectProbeResult(message.ref, message.target, True))
            # Otherwise this node has never reached the target, perhaps because it has just joined, so it does not
            # reply.
        elif target is self._member_list.local or not self._is_probe_conclusive(target):
            self._effects.send(sender, IndirectProbeResult(message.ref, message.target, False))
        elif len(self._relayed_checks) < RELAYED_CHECKS_MAX_COUNT:
            self._start_relayed_check(sender, message.ref, message.target, False, now_ms, 2 * PROBE_INTERVAL_MS)
            self._effects.add_effect(Probe(target.info))

    def handle_indirect_probe_result(self, sender: Incarnation, message: IndirectProbeResult, now_ms: int) -> None:
        connect_check, member = self._connect_checks.get(message.target), self._member_list.get(message.target)
        if connect_check is None or member is None or connect_check.ref != message.ref or not connect_check.was_refused:
            return
        if message.refused and member.last_seen_at_ms <= connect_check.started_at_ms:
            self._declare_dead(member, now_ms)
        else:
            del self._connect_checks[message.target]

    def _declare_dead(self, member: Member, now_ms: int) -> None:
        self._connect_checks.pop(member.incarnation, None)
        self._swim.declare_dead(member, DeathCause.REFUSED, now_ms)

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Start checking the members that have sent nothing for too long, and handle the checks that have timed out."""
        if self._member_list.others:
            self._swim.record_tick(is_late=now_ms - self._ticked_at_ms > self._profile.heartbeat_ms * 5 // 4)
        self._ticked_at_ms = now_ms
        for member in list(self._member_list.others):
            check = self._ping_checks.get(member.incarnation)
            if check is not None:
                if now_ms >= check.expires_at_ms:
                    del self._ping_checks[member.incarnation]
                    if check.rival is not None:
                        self._resolve_identity_conflict(member, check, check.rival, now_ms)
                        continue
                    self._swim.suspect(member, self._swim.local_incarnation, now_ms)
                    self._start_probe(member, now_ms)
            elif now_ms >= self._silent_at_ms(member):
                self._check_silent_member(member, now_ms)
        for incarnation, connect_check in list(self._connect_checks.items()):
            if connect_check.retry_at_ms is not None and now_ms >= connect_check.retry_at_ms:
                self._repeat_probe(incarnation, connect_check, now_ms)
            elif connect_check.expires_at_ms is not None and now_ms >= connect_check.expires_at_ms:
                probed_member = self._member_list.get(incarnation)
                del self._connect_checks[incarnation]
                if (
                    connect_check.was_refused
                    and probed_member is not None
                    and probed_member.last_seen_at_ms <= connect_check.started_at_ms
                ):
                    self._declare_dead(probed_member, now_ms)
        for ref, relayed in list(self._relayed_checks.items()):
            if now_ms >= relayed.expires_at_ms:
                del self._relayed_checks[ref]  # The requester has its own timeout, so it needs no reply.

    def process_pending(self) -> None:
        """Drop the liveness checks of members that are gone."""
        for table in (self._ping_checks, self._connect_checks, self._probed_at_ms):
            if table:
                for incarnation in [incarnation for incarnation in table if incarnation not in self._member_list]:
                    del table[incarnation]

    def _check_silent_member(self, member: Member, now_ms: int) -> None:
        self._last_ref += 1
        timeout_ms = 2 * self._profile.ping_ms * self._swim.timeout_factor
        self._ping_checks[member.incarnation] = _PingCheck(self._last_ref, now_ms, now_ms + timeout_ms)
        self._effects.send(member.incarnation, Ping(self._last_ref))
        # Other members have already failed to reach a confirmed suspect, and an indirect reply would not clear it.
        helpers = [] if self._swim.is_suspicion_confirmed(member) else self._helpers_for(member)
        for helper in self._rng.sample(helpers, min(INDIRECT_PING_COUNT, len(helpers))):
            self._effects.send(helper.incarnation, IndirectPing(self._last_ref, member.incarnation))
        # A new process that knows no members may listen at the address by now, so introduce this node to it.
        greeting = SyncMembers([self._member_list.local.as_update], wants_reply=True)
        self._effects.add_effect(
            SendToEndpoint(member.info.endpoint, Frame(self._swim.local_incarnation, None, [greeting]))
        )
        self._start_probe(member, now_ms)

    def _reject_rival(self, rival: MemberInfo, member: Member) -> None:
        """Order the process `rival` to stop, because a live member (`member`) already uses the same node id."""
        self._effects.add_effect(
            SendToEndpoint(rival.endpoint, Frame(self._swim.local_incarnation, None, [IdentityInUse(member.info)]))
        )

    def _resolve_identity_conflict(self, member: Member, check: _PingCheck, rival: MemberInfo, now_ms: int) -> None:
        """Decide which of two processes keeps a node id, after the existing `member` has failed to answer a ping.

        `rival` is the new process that claims the same id.
        """
        if member.last_seen_at_ms <= check.started_at_ms:
            self._swim.declare_dead(member, DeathCause.REPLACED, now_ms)
        elif check.is_second_attempt:
            self._reject_rival(rival, member)
        else:
            # The messages that arrived meanwhile may have been sent just before the member died, so ping it again.
            self.check_identity_conflict(member, rival, now_ms, is_second_attempt=True)

    def check_identity_conflict(
        self, member: Member, rival: MemberInfo, now_ms: int, *, is_second_attempt: bool = False
    ) -> None:
        """Ping `member`, because another process, `rival`, claims the same node id.

        If the member does not answer, the rival replaces it.
        """
        if member.incarnation not in self._ping_checks:
            self._last_ref += 1
            # Wait longer than a heartbeat interval: a member with a blocked event loop still sends heartbeats.
            timeout_ms = max(2 * self._swim.heartbeat_ms, self._profile.ping_ms)
            self._ping_checks[member.incarnation] = _PingCheck(
                self._last_ref, now_ms, now_ms + timeout_ms, rival, is_second_attempt
            )
            self._effects.send(member.incarnation, Ping(self._last_ref))

    def _silent_at_ms(self, member: Member) -> int:
        return member.last_seen_at_ms + self._swim.silence_ms

    def deadline_ms(self) -> int | None:
        """Return the time at which `tick` must next be called, or None if there are no other members."""
        if not self._member_list.others:
            return None
        # Tick in every heartbeat interval, to detect both silent members and stalls of this process.
        earliest_ms = self._ticked_at_ms + self._profile.heartbeat_ms
        for check in self._ping_checks.values():
            earliest_ms = min(earliest_ms, check.expires_at_ms)
        for connect_check in self._connect_checks.values():
            at_ms = connect_check.expires_at_ms if connect_check.retry_at_ms is None else connect_check.retry_at_ms
            if at_ms is not None:
                earliest_ms = min(earliest_ms, at_ms)
        for relayed in self._relayed_checks.values():
            earliest_ms = min(earliest_ms, relayed.expires_at_ms)
        return earliest_ms
