"""Members whose connections work only in part: their detection, and the relay of their messages.

With a firewall or a wrong `advertise` setting, a node can connect to this node, but not the other way round. It never
receives a reply, so it keeps sending join requests in which this node is missing. It gets no jobs, and finally starts a
cluster of its own. To the failure detector it looks like a node that has died.
"""

from __future__ import annotations

from zhero._model.schema.events import PeerUnreachable, PeerUnresponsive
from zhero._model.schema.gossip import SyncMembers
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import MEMBERS_MAX_COUNT, Profile
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.messages import Frame, Relayed
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from .link import RESEND_MAX_FACTOR, Link
from .member_list import Member, MemberList
from .swim import Swim

REQUESTS_MIN_COUNT = 3
"""The number of futile join requests before a node is reported. A single reply can be lost for many reasons."""
UNREACHABLE_FACTOR = RESEND_MAX_FACTOR + 2
"""The time that these requests must span, as a multiple of `resend_ms`. A busy node needs seconds for a handshake."""


@dataclass(slots=True)
class _Requester:
    """A node whose join requests show that it has received none of this node's replies."""

    info: MemberInfo
    first_at_ms: int
    last_at_ms: int
    count: int = 0
    is_reported: bool = False


class Reachability:
    """Reports the nodes that this node's replies do not reach.

    Attributes:
        reported_count: How often a node has been reported.
    """

    def __init__(self, local: NodeId, profile: Profile, effects: EffectBuffer) -> None:
        self._local = local
        self._limit_ms = UNREACHABLE_FACTOR * profile.resend_ms
        self._expiry_ms = 2 * profile.retry_ms  # longer than the interval between two requests of a live node
        self._effects = effects
        self._requesters: dict[NodeId, _Requester] = {}
        self.reported_count = 0

    def handle_frame(self, sender: MemberInfo, frame: Frame, now_ms: int) -> None:
        """Examine a frame from a node whose join requests this node replies to."""
        requests = [message for message in frame.messages if isinstance(message, SyncMembers)]
        if frame.to is not None or any(map(self._lists_this_node, requests)):
            requester = self._requesters.pop(sender.incarnation.node, None)
            if requester is not None and requester.is_reported:
                self._effects.emit(PeerUnreachable(sender, now_ms - requester.first_at_ms, is_over=True))
        elif requests:
            self._count_request(sender, now_ms)

    def _lists_this_node(self, request: SyncMembers) -> bool:
        return any(update.member.incarnation.node == self._local for update in request.updates)

    def _count_request(self, sender: MemberInfo, now_ms: int) -> None:
        self._forget_silent(now_ms)
        node = sender.incarnation.node
        requester = self._requesters.get(node)
        if requester is None or requester.info.incarnation.boot != sender.incarnation.boot:
            if len(self._requesters) >= MEMBERS_MAX_COUNT:
                return
            requester = self._requesters[node] = _Requester(sender, now_ms, now_ms)
        requester.last_at_ms = now_ms
        requester.count += 1
        waited_ms = now_ms - requester.first_at_ms
        if requester.count >= REQUESTS_MIN_COUNT and waited_ms >= self._limit_ms and not requester.is_reported:
            requester.is_reported = True
            self.reported_count += 1
            self._effects.emit(PeerUnreachable(sender, waited_ms, is_over=False))

    def _forget_silent(self, now_ms: int) -> None:
        for node in [node for node, item in self._requesters.items() if now_ms - item.last_at_ms > self._expiry_ms]:
            del self._requesters[node]

    def unreachable_nodes(self, now_ms: int) -> list[MemberInfo]:
        """Return the reported nodes that still send join requests."""
        self._forget_silent(now_ms)
        return [requester.info for requester in self._requesters.values() if requester.is_reported]


# --- responsiveness ---------------------------------------------------------------------------------------------------
# Detection of members that send heartbeats but acknowledge no messages.
#
# Heartbeats use their own socket and thread. A member can therefore send heartbeats while it receives no messages, for
# example if a firewall blocks one of its ports. This node reports such a member, but does not declare it dead, because
# the member is still running jobs.
#
# For each member, this module tracks only the oldest unacknowledged message.

# This exceeds the longest resend backoff, so a message that was lost in a network partition is resent before the
# report.
UNRESPONSIVE_FACTOR = RESEND_MAX_FACTOR + 2
"""The time without an acknowledgement after which a member is reported as unresponsive, as a multiple of `resend_ms`.
"""


@dataclass(slots=True)
class _UnackedMessage:
    """The oldest unacknowledged message to a member."""

    number: int
    waited_ms: int = 0
    is_reported: bool = False


class Responsiveness:
    """Reports when a member stops acknowledging messages, and when it resumes."""

    def __init__(self, member_list: MemberList, link: Link, profile: Profile, effects: EffectBuffer) -> None:
        self._member_list = member_list
        self._link = link
        self._limit_ms = UNRESPONSIVE_FACTOR * profile.resend_ms
        self._effects = effects
        self._unacked: dict[Incarnation, _UnackedMessage] = {}

    def handle_heartbeat(self, member: Member, interval_ms: int) -> None:
        """Check whether a member whose heartbeat has just arrived is also acknowledging this node's messages."""
        number, unacked = self._link.oldest_unacked(member.incarnation), self._unacked.get(member.incarnation)
        if unacked is None or unacked.number != number:
            if unacked is not None:
                del self._unacked[member.incarnation]
                if unacked.is_reported:
                    self._effects.emit(PeerUnresponsive(member.info, unacked.waited_ms, is_over=True))
            if number is not None:
                self._unacked[member.incarnation] = _UnackedMessage(number)
        elif member.is_lagging:  # a blocked event loop explains the delay, and has its own warning
            unacked.waited_ms = 0
        else:
            # Count heartbeats instead of reading the clock, so that a partition or a pause of this node adds nothing.
            unacked.waited_ms += interval_ms
            if unacked.waited_ms >= self._limit_ms and not unacked.is_reported:
                unacked.is_reported = True
                self._effects.emit(PeerUnresponsive(member.info, unacked.waited_ms, is_over=False))

    def forget_departed(self) -> None:
        """Drop the state of members that have left or died."""
        if self._unacked:
            self._unacked = {
                incarnation: unacked
                for incarnation, unacked in self._unacked.items()
                if incarnation in self._member_list
            }


# --- relays -----------------------------------------------------------------------------------------------------------
# Relaying the reliable messages of two members that cannot reach each other, through a member that reaches both.
#
# Neither of the two is declared dead, because indirect pings succeed. Without a relay, their assignments and results
# would wait until the link is restored.
#
# A node that reaches a member only through indirect pings asks that member to send a second copy of its messages
# through the member that has answered. Each further indirect ping renews the request, so the copies end soon after the
# cut.

RELAY_PERIODS = 3
"""How long a request for a relay lasts, as a multiple of the time between two pings of a silent member."""


class Relays:
    """Requests relays, forwards the messages of other members, and unwraps those for this node."""

    def __init__(self, member_list: MemberList, swim: Swim, link: Link, profile: Profile) -> None:
        self._members = member_list
        self._swim = swim
        self._link = link
        self._profile = profile

    def request(self, peer: Incarnation, relay: Incarnation) -> None:
        """Ask `peer`, whose frames do not arrive, to send its messages through `relay` too."""
        self._link.send_alone(relay, Relayed(self._members.local.incarnation, peer, is_request=True))

    def handle(self, sender: Incarnation, message: Relayed, now_ms: int) -> Frame | None:
        """Forward a member's message. If it is for this node, return it as a frame from its source instead."""
        local = self._members.local.incarnation
        if message.source == local or message.source not in self._members or message.target not in self._members:
            return None
        if message.target != local:
            if sender == message.source:  # One hop at most, so that no message can circle.
                self._link.send_alone(message.target, message)
            return None
        if message.is_request:
            duration_ms = RELAY_PERIODS * (self._swim.silence_ms + self._profile.ping_ms)
            self._link.use_relay(message.source, sender, now_ms, now_ms + duration_ms)
        return Frame(message.source, local, [], [*message.reliable], message.first_sequence, message.ack)
