"""Detection of nodes that can connect to this node, but that this node cannot connect to.

A firewall or a wrong `advertise` setting causes this. Such a node never receives a reply, so it keeps sending join
requests in which this node is missing. It gets no jobs, and finally starts a cluster of its own. To the failure
detector it looks like a node that has died.
"""

from __future__ import annotations

from zhero._model.schema.events import PeerUnreachable
from zhero._model.schema.gossip import SyncMembers
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import MEMBERS_MAX_COUNT, Profile
from zhero._model.schema.members import MemberInfo
from zhero._model.schema.messages import Frame
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from .link import RESEND_MAX_FACTOR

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
