"""Detection of members that send heartbeats but acknowledge no messages.

Heartbeats use their own socket and thread. A member can therefore send heartbeats while it receives no messages, for
example if a firewall blocks one of its ports. This node reports such a member, but does not declare it dead, because
the member is still running jobs.

For each member, this module tracks only the oldest unacknowledged message.
"""

from __future__ import annotations

from zhero._model.schema.events import PeerUnresponsive
from zhero._model.schema.limits import Profile
from zhero._model.schema.members import Incarnation
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from .link import RESEND_MAX_FACTOR, Link
from .member_list import Member, MemberList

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
