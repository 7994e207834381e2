"""Relaying the reliable messages of two members that cannot reach each other, through a member that reaches both.

Neither of the two is declared dead, because indirect pings succeed. Without a relay, their assignments and results
would wait until the link is restored.

A node that reaches a member only through indirect pings asks that member to send a second copy of its messages through
the member that has answered. Each further indirect ping renews the request, so the copies end soon after the cut.
"""

from zhero._model.schema.limits import Profile
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, Relayed

from .link import Link
from .member_list import MemberList
from .swim import Swim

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
