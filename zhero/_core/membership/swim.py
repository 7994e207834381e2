"""Member states (alive, suspect, dead, left), and the gossip that spreads them.

The rules are those of SWIM (Das, Gupta, Motivala 2002) with the Lifeguard extensions (arXiv 1707.00788), as
hashicorp/memberlist implements them:

- Each member has a *refute count*, which only the member itself increases. When a member learns that it is suspected to
  be dead, it broadcasts an ALIVE update with a higher count.
- An ALIVE update is applied only if its count is higher than the stored count. A SUSPECT update is also applied if the
  counts are equal.
- A suspected member that stays silent is declared dead after a timeout. The timeout gets shorter when other members
  confirm the suspicion.
- DEAD and LEFT are final states. A node that was declared dead must rejoin with a new incarnation.

This module differs from SWIM in two ways:

- An update is sent directly to all members, but only a few members announce each suspicion and each death (see
  `verdicts.py`). Only leave messages are relayed (see `departures.py`). A member that misses another update receives it
  later, when member lists are exchanged (see `joining.py`).
- Direct contact overrides gossip. Any message from a suspected member clears the suspicion. A node does not accept a
  report that a member is dead if it has recently received a message from that member. The node forwards the report to
  that member instead.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from dataclasses import field, replace

from zhero._model.rules.validation import is_valid_member_update
from zhero._model.schema.effects import Connect, Disconnect
from zhero._model.schema.events import (
    DeathCause,
    IdentityTaken,
    PeerDied,
    PeerJoined,
    PeerLeft,
    PeerMisbehaved,
    PeerSuspected,
    SuspicionCleared,
)
from zhero._model.schema.gossip import MemberUpdates
from zhero._model.schema.limits import NUMBER_MAX, TOMBSTONE_MS, Profile
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate
from zhero._model.schema.timestamps import earliest
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from .link import Link
from .majority import Majority
from .member_list import DepartedMember, Member, MemberList
from .verdicts import Verdicts

CONFIRMATION_COUNT = 2
"""The number of members that must confirm a suspicion to reduce the timeout for declaring a member dead to its minimum.
"""
HEALTH_SCORE_MAX = 7
"""The upper limit of `Swim.health_score`. A higher score means that this node itself is slow.

The node multiplies its failure detection timeouts by `health_score + 1`.
"""
TOMBSTONE_SWEEP_INTERVAL_MS = 60_000
RECONNECT_INTERVAL_MS = 2_000


@dataclass(slots=True)
class _Suspicion:
    """The record of a suspicion that a member is dead.

    It stores when the suspicion began, who reported it first, and which other members have confirmed it.
    """

    since_ms: int
    first_reporter: Incarnation
    reconnected_at_ms: int = 0  # used only on the minority side of a partition
    confirmers: dict[Incarnation, None] = field(default_factory=dict[Incarnation, None])


@dataclasses.dataclass(eq=False, repr=False)
class Swim:
    """Applies and spreads updates about the state of members, including this node.

    Args:
        on_rejoined: Called with the previous incarnation when this node has rejoined under a new incarnation.
    """

    _member_list: MemberList
    _link: Link
    _majority: Majority
    _profile: Profile
    _effects: EffectBuffer
    _on_rejoined: Callable[[Incarnation, int], None]

    def __post_init__(self) -> None:
        self._suspicions: dict[Incarnation, _Suspicion] = {}
        self._verdicts = Verdicts(self._member_list, self._profile, self._effects)
        self._lateness = 0  # late ticks of the local event loop, minus punctual ones
        # When each member was last notified that others consider it suspect or dead.
        self._forwarded_at_ms: dict[tuple[Incarnation, MemberState], int] = {}
        self._self_reported: set[Incarnation] = set()  # the members that have sent their own zone and kind of disk
        self._sweep_at_ms: int | None = None
        self.has_left = False
        # Reported dead but seen recently; the failure detector probes them.
        self.disputed_deaths: list[Incarnation] = []
        self.health_score = 0  # Lifeguard's local health score: higher means that this node itself is slow

    @property
    def local_incarnation(self) -> Incarnation:
        return self._member_list.local.incarnation

    @property
    def timeout_factor(self) -> int:
        """The multiplier for failure detection timeouts. It rises when this node notices that it is slow itself."""
        return max(self.health_score, self._lateness) + 1

    @property
    def lasting_suspects(self) -> list[Member]:
        """The members that are suspected to be dead while this node cannot reach a majority of the cluster.

        Without a majority, this node is not allowed to declare them dead.
        """
        if not self._suspicions or self._majority.has_lease:
            return []
        return [
            member for incarnation in self._suspicions if (member := self._member_list.get(incarnation)) is not None
        ]

    @property
    def heartbeat_ms(self) -> int:
        """The interval between two heartbeats at the current cluster size."""
        return self._profile.heartbeat_ms * self._member_list.heartbeat_scale

    @property
    def silence_ms(self) -> int:
        """How long a member may send nothing before this node checks whether it is alive."""
        return self._profile.silence_ms * self._member_list.heartbeat_scale * self.timeout_factor

    @property
    def detection_max_ms(self) -> int:
        """The longest time from a member's last message until a slow node declares it dead without confirmation."""
        profile = self._profile
        check_ms = profile.silence_ms * self._member_list.heartbeat_scale + 2 * profile.ping_ms
        return check_ms * (HEALTH_SCORE_MAX + 1) + round(self._suspicion_min_ms * profile.suspicion_max)

    @property
    def _suspicion_min_ms(self) -> float:
        return self._profile.suspicion_ms * max(1.0, math.log10(len(self._member_list.others) + 1))

    def record_tick(self, *, is_late: bool) -> None:
        """Record whether this node's periodic timer fired late.

        Late timers show that this node is slow, and make it lengthen its failure detection timeouts.
        """
        # A slow node also reads messages late, and could mistake that delay for the silence of other members.
        self._lateness = min(HEALTH_SCORE_MAX, self._lateness + 1) if is_late else max(0, self._lateness - 1)

    def worsen_health(self) -> None:
        """Lengthen this node's failure detection timeouts, after a sign that this node itself is slow."""
        self.health_score = min(HEALTH_SCORE_MAX, self.health_score + 1)

    def improve_health(self) -> None:
        """Shorten this node's failure detection timeouts again, after a ping was answered in time."""
        self.health_score = max(0, self.health_score - 1)

    # --- gossip -------------------------------------------------------------------------------------------------------

    def broadcast(self, *updates: MemberUpdate) -> None:
        """Send updates to all other members, including the members that they describe."""
        for member in self._member_list.others:
            self._effects.send(member.incarnation, MemberUpdates([*updates]))

    def apply_updates(self, sender: Incarnation, updates: list[MemberUpdate], now_ms: int) -> None:
        """Apply the member states that `sender` reports.

        If the sender reports that a member is alive, but that member has died or left, send a correction to the sender.
        """
        corrections: list[MemberUpdate] = []
        for gossip in updates:
            if not is_valid_member_update(gossip):
                self._effects.emit(PeerMisbehaved(sender, "the peer sent a member update with invalid fields"))
            elif gossip.member.incarnation.node == self.local_incarnation.node:
                self._apply_update_about_self(sender, gossip, now_ms)
            else:
                self._apply_peer_update(sender, gossip, corrections, now_ms)
        if corrections and sender in self._member_list:
            self._effects.send(sender, MemberUpdates(corrections))

    def _apply_peer_update(
        self, sender: Incarnation, update: MemberUpdate, corrections: list[MemberUpdate], now_ms: int
    ) -> None:
        incarnation, is_final = update.member.incarnation, update.state in (MemberState.DEAD, MemberState.LEFT)
        if update.state is MemberState.DEAD:
            self._verdicts.record_report(sender, incarnation, update.state)
        departed = self._member_list.departed.get(incarnation)
        if departed is not None:
            if not is_final:
                corrections.append(departed.as_update)
            return
        member = self._member_list.get_by_node(incarnation.node)
        if member is not None and incarnation < member.incarnation:
            if is_final:  # A shard can still list jobs of that process, and its death counts against them.
                self.add_tombstone(update, now_ms)
            return
        if member is not None and incarnation > member.incarnation:
            self.replace_member(member, incarnation, now_ms)
            member = None
        if member is not None:
            self._apply_member_update(sender, member, update, now_ms)
        elif is_final:
            self.add_tombstone(update, now_ms)
        elif update.join_number and not self._member_list.is_superseded(incarnation):
            self.admit(update, now_ms)

    def _apply_member_update(self, sender: Incarnation, member: Member, update: MemberUpdate, now_ms: int) -> None:
        """Apply an update about the incarnation that this node has as a member."""
        self._apply_placement(sender, member, update.member)
        if update.state is MemberState.LEFT:
            # This node passes the update on, with the count of its tombstone.
            member.refute_count = max(member.refute_count, update.refute_count)
            self._handle_leave(member, now_ms)
        elif update.state is MemberState.DEAD:
            self._handle_reported_death(member, update, now_ms)
        elif update.state is MemberState.SUSPECT:
            self._handle_reported_suspicion(sender, member, update, now_ms)
        else:
            self._handle_reported_alive(member, update)

    def _handle_reported_alive(self, member: Member, update: MemberUpdate) -> None:
        has_refuted = update.refute_count > member.refute_count
        has_joined = update.refute_count == member.refute_count and update.join_number and not member.join_number
        if not (has_refuted or has_joined):
            return
        self._member_list.set_counters(member, update.refute_count, update.join_number or member.join_number)
        info = _with_placement(update.member, member.info)
        if member.info != info:
            member.info = info
            self._effects.add_effect(Connect(info))
        self.clear_suspicion(member)

    def _apply_placement(self, sender: Incarnation, member: Member, info: MemberInfo) -> None:
        """Update the zone, the kind of disk and the role of a member. Its own report overrides relayed ones."""
        if sender == member.incarnation:
            self._self_reported.add(sender)
        # Other members may lack these fields, or may not know yet that the member's journal has failed.
        elif member.incarnation in self._self_reported or not (info.zone or info.durable_disk):
            return
        member.info = _with_placement(member.info, info)

    def _handle_reported_suspicion(
        self, sender: Incarnation, member: Member, update: MemberUpdate, now_ms: int
    ) -> None:
        if update.refute_count < member.refute_count:
            return
        was_outdated, member.refute_count = update.refute_count > member.refute_count, update.refute_count
        if self._was_seen_recently(member, now_ms):
            self._forward_suspicion(member, update, now_ms)
            return
        self.suspect(member, sender, now_ms)
        suspicion = self._suspicions[member.incarnation]
        if was_outdated and self.local_incarnation in (suspicion.first_reporter, *suspicion.confirmers):
            # The members ignore a confirmation with a lower count, and would then wait for a longer timeout.
            self._verdicts.announce(member.as_update, now_ms)

    def _handle_reported_death(self, member: Member, update: MemberUpdate, now_ms: int) -> None:
        if self._was_seen_recently(member, now_ms):
            # Direct contact outweighs the report. Forward it, so that the member can rejoin.
            self._forward(member, [update], now_ms)
            self.disputed_deaths.append(member.incarnation)
        else:
            member.refute_count = max(member.refute_count, update.refute_count)
            self.declare_dead(member, DeathCause.REPORTED, now_ms, is_confirmed=update.is_confirmed)

    def _was_seen_recently(self, member: Member, now_ms: int) -> bool:
        """Return whether the member has shown a sign of life within the last `silence_ms`."""
        return now_ms - member.last_seen_at_ms < self.silence_ms

    def _was_in_contact(self, member: Member, now_ms: int) -> bool:
        """Return whether the member cannot have continued without this node, for example behind a network partition."""
        # The first frames after an interruption may have been sent long ago, before the member declared this node dead.
        since_ms = member.reappeared_at_ms
        is_steady = since_ms is None or member.last_seen_at_ms - since_ms >= self._profile.silence_ms
        return is_steady and not member.awaits_return_pong and self._was_seen_recently(member, now_ms)

    def _forward_suspicion(self, member: Member, update: MemberUpdate, now_ms: int) -> None:
        """Inform `member` that another node suspects it of being dead, so that the member can refute the suspicion.

        This node does not start to suspect the member itself.
        """
        # The suspecting node might be unable to reach the member directly. If this node adopted the suspicion, each
        # exchange of member lists would spread it again. That would never end when many slow nodes start together.
        self._forward(member, [self._member_list.local.as_update, update], now_ms)

    def _forward(self, member: Member, updates: list[MemberUpdate], now_ms: int) -> None:
        """Send `updates`, the last of which is about `member`, unless it has just been notified of the same state."""
        key, interval_ms = (member.incarnation, updates[-1].state), self._profile.heartbeat_ms
        if now_ms - self._forwarded_at_ms.get(key, -interval_ms) >= interval_ms:
            self._forwarded_at_ms[key] = now_ms
            self._effects.send(member.incarnation, MemberUpdates(updates))

    def _apply_update_about_self(self, sender: Incarnation, update: MemberUpdate, now_ms: int) -> None:
        local, incarnation = self._member_list.local, update.member.incarnation
        if incarnation.boot > local.incarnation.boot:
            self._effects.emit(IdentityTaken(update.member))
        if incarnation != local.incarnation or self.has_left:
            return
        if update.state is MemberState.SUSPECT:
            if update.refute_count >= local.refute_count:
                local.refute_count = min(update.refute_count + 1, NUMBER_MAX)
                self.worsen_health()
                self.broadcast(local.as_update)
            elif sender in self._member_list:  # the sender has missed the earlier refutation
                self._effects.send(sender, MemberUpdates([local.as_update]))
        elif update.state in (MemberState.DEAD, MemberState.LEFT):
            self.rejoin(now_ms)

    def rejoin(self, now_ms: int) -> None:
        """Rejoin the cluster under a new incarnation, because other members have declared this node dead."""
        previous = self.local_incarnation
        self._member_list.reset_after_rejoin()
        self._link.reset_after_rejoin(self.local_incarnation)
        self._on_rejoined(previous, now_ms)

    # --- adding and removing members ----------------------------------------------------------------------------------

    def admit(self, update: MemberUpdate, now_ms: int) -> Member | None:
        """Add a new member and connect to it. Return None if the update is invalid or outdated, or the list is full."""
        info = update.member
        if not is_valid_member_update(update):
            self._effects.emit(PeerMisbehaved(info.incarnation, "the peer cannot join: its member data is invalid"))
            return None
        # Two processes cannot listen on one port, so the later process at an address has replaced the earlier one.
        for other in self._member_list.others:
            if other.info.endpoint == info.endpoint and not (other.info.is_advertised or info.is_advertised):
                if other.incarnation.boot > info.incarnation.boot:
                    return None  # the update describes the earlier process
                self.replace_member(other, info.incarnation, now_ms)
                break
        member = self._member_list.add(update, now_ms)
        if member is None:
            self._effects.emit(PeerMisbehaved(info.incarnation, "the peer cannot join: the member list is full"))
            return None
        self._effects.add_effect(Connect(info))
        self._link.open(info.incarnation)
        self._effects.emit(PeerJoined(info, member.join_number))
        return member

    def suspect(self, member: Member, reporter: Incarnation, now_ms: int) -> None:
        """Record that `reporter`, which may be this node, suspects the member of being dead."""
        suspicion = self._suspicions.get(member.incarnation)
        if suspicion is None:
            self._suspicions[member.incarnation] = _Suspicion(self._suspicion_start_ms(member, now_ms), reporter)
            member.state = MemberState.SUSPECT
            self._effects.emit(PeerSuspected(member.info, self._dead_at_ms(member.incarnation) - now_ms))
        elif reporter == suspicion.first_reporter or reporter in suspicion.confirmers:
            return
        else:
            suspicion.confirmers[reporter] = None
        if reporter == self.local_incarnation:
            self._verdicts.announce(member.as_update, now_ms)
        else:
            self._verdicts.record_report(reporter, member.incarnation, MemberState.SUSPECT)
        # Only the suspect can refute, and the reporter may be unable to reach it. Include this node's own entry,
        # because the suspect may not know this node yet.
        self._effects.send(member.incarnation, MemberUpdates([self._member_list.local.as_update, member.as_update]))

    def is_suspicion_confirmed(self, member: Member) -> bool:
        """Return whether enough members suspect `member` for it to be declared dead after the minimum timeout."""
        suspicion = self._suspicions.get(member.incarnation)
        return suspicion is not None and len(suspicion.confirmers) >= CONFIRMATION_COUNT and self._majority.has_lease

    def _suspicion_start_ms(self, member: Member, now_ms: int) -> int:
        """Return the time from which the timeout of a new suspicion counts.

        The profile states when a member is dead, counted from its last message. The detector checks members only
        once per heartbeat and also waits for indirect pings, and neither delay may be added to that time.
        """
        due_ms = member.last_seen_at_ms + self.silence_ms + self._profile.ping_ms * self.timeout_factor
        return min(now_ms, max(due_ms, now_ms - self._profile.ping_ms - self._profile.heartbeat_ms))

    def clear_suspicion(self, member: Member) -> None:
        """Mark a member that was suspected to be dead as alive again."""
        if self._suspicions.pop(member.incarnation, None) is not None:
            member.state = MemberState.ALIVE
            self._verdicts.withdraw_suspicion(member.incarnation)
            self._effects.emit(SuspicionCleared(member.info))

    def declare_dead(self, member: Member, cause: DeathCause, now_ms: int, *, is_confirmed: bool | None = None) -> None:
        """Declare a member dead and remove it from the member list.

        Also announce the death, unless this node learned of it from another member.

        Args:
            is_confirmed: Whether the member's process has certainly stopped. If None, this is derived from `cause`.
        """
        if is_confirmed is None:
            is_confirmed = cause in (DeathCause.REFUSED, DeathCause.REPLACED) and self._was_in_contact(member, now_ms)
        self._remove(member, MemberState.DEAD, now_ms, is_confirmed=is_confirmed)
        self._effects.emit(PeerDied(member.info, cause))
        if cause is not DeathCause.REPORTED:
            update = MemberUpdate(member.info, MemberState.DEAD, member.refute_count, member.join_number, is_confirmed)
            self._verdicts.announce(update, now_ms)
        self._verdicts.forget(member.incarnation)

    def replace_member(self, member: Member, replacement: Incarnation, now_ms: int) -> None:
        """Declare a member dead because another incarnation has taken its node id or its address."""
        is_same_process = replacement.is_same_process(member.incarnation)
        # If the process has only rejoined, it never stopped, and may have run jobs while it was unreachable.
        self.declare_dead(member, DeathCause.REPLACED, now_ms, is_confirmed=False if is_same_process else None)

    def _handle_leave(self, member: Member, now_ms: int) -> None:
        self._remove(member, MemberState.LEFT, now_ms)
        self._effects.emit(PeerLeft(member.info))
        self._verdicts.forget(member.incarnation)

    def _remove(self, member: Member, state: MemberState, now_ms: int, *, is_confirmed: bool = False) -> None:
        self._suspicions.pop(member.incarnation, None)
        for reported in (MemberState.SUSPECT, MemberState.DEAD):
            self._forwarded_at_ms.pop((member.incarnation, reported), None)
        self._self_reported.discard(member.incarnation)
        self._member_list.remove(member, state, now_ms, is_confirmed=is_confirmed)
        self._link.close(member.incarnation)
        self._effects.add_effect(Disconnect(member.incarnation))
        if self._sweep_at_ms is None:
            self._sweep_at_ms = now_ms + TOMBSTONE_SWEEP_INTERVAL_MS

    def add_tombstone(self, update: MemberUpdate, now_ms: int) -> None:
        """Record the death or departure of a node that is not a member, so that later gossip cannot add it."""
        self._member_list.add_tombstone(
            DepartedMember(
                update.member,
                update.state,
                update.refute_count,
                update.join_number,
                now_ms,
                is_confirmed=update.is_confirmed,
            )
        )
        if self._sweep_at_ms is None:
            self._sweep_at_ms = now_ms + TOMBSTONE_SWEEP_INTERVAL_MS

    # --- time -----------------------------------------------------------------------------------------------------

    def _dead_at_ms(self, incarnation: Incarnation) -> int:
        """Return the time at which a suspected member will be declared dead.

        The timeout is `max - (max - min) * log(c + 1) / log(k + 1)`, as in `suspicion.go` of hashicorp/memberlist. `c`
        is the number of confirmations received, and `k` is the number needed for the minimum timeout.
        """
        suspicion, member_count = self._suspicions[incarnation], len(self._member_list.others) + 1
        min_ms = self._suspicion_min_ms
        # Other suspects cannot confirm anything. They have often failed together, like the workers of one host.
        needed_count = min(CONFIRMATION_COUNT, member_count - 1 - len(self._suspicions))
        timeout_ms = min_ms
        if needed_count > 0:
            max_ms = min_ms * self._profile.suspicion_max
            share = math.log(len(suspicion.confirmers) + 1) / math.log(needed_count + 1)
            timeout_ms = max(min_ms, max_ms - (max_ms - min_ms) * share)
        return suspicion.since_ms + round(timeout_ms)

    def extend_suspicions(self, duration_ms: int) -> None:
        """Postpone declaring suspected members dead by `duration_ms`, because this process itself was stalled."""
        for suspicion in self._suspicions.values():
            suspicion.since_ms += duration_ms

    def tick(self, now_ms: int) -> None:
        # Each removal can shorten the timeouts of the other suspects, so search again after each one.
        while (incarnation := self._find_expired_suspect(now_ms)) is not None:
            member = self._member_list.get(incarnation)
            assert member is not None
            self.declare_dead(member, DeathCause.SILENT, now_ms)
        self._verdicts.tick(now_ms)
        for incarnation in self._suspects_to_reconnect(now_ms):
            self._reconnect(incarnation, now_ms)
        if self._sweep_at_ms is not None and self._sweep_at_ms <= now_ms:
            self._member_list.expire_tombstones(now_ms - TOMBSTONE_MS)
            self._sweep_at_ms = now_ms + TOMBSTONE_SWEEP_INTERVAL_MS if self._member_list.departed else None

    def _find_expired_suspect(self, now_ms: int) -> Incarnation | None:
        """Return a suspected member that must now be declared dead, or None.

        A node that cannot reach a required majority declares no member dead.
        """
        if not self._majority.has_lease:
            return None
        return next((suspect for suspect in self._suspicions if self._dead_at_ms(suspect) <= now_ms), None)

    def _suspects_to_reconnect(self, now_ms: int) -> list[Incarnation]:
        """Return the suspected members to which this node should reconnect now.

        The list is empty unless this node is on the minority side of a network partition, in majority mode.
        """
        return [
            incarnation
            for incarnation in self._suspicions
            if self._reconnect_at_ms(incarnation) <= now_ms and not self._majority.has_lease
        ]

    def _reconnect_at_ms(self, incarnation: Incarnation) -> int:
        return max(
            self._dead_at_ms(incarnation), self._suspicions[incarnation].reconnected_at_ms + RECONNECT_INTERVAL_MS
        )

    def _reconnect(self, incarnation: Incarnation, now_ms: int) -> None:
        """Close and reopen the connection to a member that is suspected to be dead."""
        member = self._member_list.get(incarnation)
        assert member is not None
        self._suspicions[incarnation].reconnected_at_ms = now_ms
        # TCP retries a broken connection less and less often. A new connection detects the end of a partition sooner.
        self._effects.add_effect(Disconnect(incarnation))
        self._effects.add_effect(Connect(member.info))

    def deadline_ms(self) -> int | None:
        at_ms = self._dead_at_ms if self._majority.has_lease else self._reconnect_at_ms
        return earliest(self._sweep_at_ms, self._verdicts.deadline_ms(), *map(at_ms, self._suspicions))


def _with_placement(info: MemberInfo, source: MemberInfo) -> MemberInfo:
    """Return `info` with those fields of `source` that relayed gossip may lack or have outdated."""
    return replace(info, zone=source.zone, durable_disk=source.durable_disk)
