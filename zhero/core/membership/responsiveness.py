"""Detect a member that sends heartbeats but acknowledges no messages.

Heartbeats use their own socket and thread, so they do not prove that a member's inbox works. A firewall that blocks one
port or one direction has this effect. The member is reported and not declared dead, because it is still running jobs.

State: member -> the message that it has not acknowledged. Bound: one entry per member.
"""

from __future__ import annotations

from ..lazy_dataclass import dataclass
from ..limits import Profile
from ..schema.effects import Outbox
from ..schema.facts import PeerUnresponsive
from ..schema.values import Incarnation
from .link import RESEND_MAX_TIMES, Link
from .roster import Roster, Row

UNRESPONSIVE_TIMES = RESEND_MAX_TIMES + 2
"""Timeout as a multiple of `resend_ms`: long enough for the link to resend after a network partition has healed."""


@dataclass(slots=True)
class _Wait:
    """The oldest unacknowledged message to a member."""

    number: int
    waited_ms: int = 0
    is_reported: bool = False


class Responsiveness:
    """Reports when a member stops acknowledging messages, and when it resumes."""

    def __init__(self, roster: Roster, link: Link, profile: Profile, outbox: Outbox) -> None:
        self._roster = roster
        self._link = link
        self._limit_ms = UNRESPONSIVE_TIMES * profile.resend_ms
        self._outbox = outbox
        self._waits: dict[Incarnation, _Wait] = {}

    def on_heartbeat(self, row: Row, interval_ms: int) -> None:
        """Check a member whose heartbeat has just arrived."""
        number, wait = self._link.oldest_unacked(row.life), self._waits.get(row.life)
        if wait is None or wait.number != number:
            if wait is not None:
                del self._waits[row.life]
                if wait.is_reported:
                    self._outbox.emit(PeerUnresponsive(row.member, wait.waited_ms, is_over=True))
            if number is not None:
                self._waits[row.life] = _Wait(number)
        elif row.lagging:  # a blocked event loop explains the delay, and has its own warning
            wait.waited_ms = 0
        else:
            # Count heartbeats instead of reading the clock, so that a partition or a pause of this node adds nothing.
            wait.waited_ms += interval_ms
            if wait.waited_ms >= self._limit_ms and not wait.is_reported:
                wait.is_reported = True
                self._outbox.emit(PeerUnresponsive(row.member, wait.waited_ms, is_over=False))

    def forget_departed(self) -> None:
        """Drop the state of members that have left or died."""
        if self._waits:
            self._waits = {life: wait for life, wait in self._waits.items() if life in self._roster}
