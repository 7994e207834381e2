"""Reliable, ordered delivery between two incarnations, over a network that silently loses messages.

libzmq can drop queued messages on a reconnect, at a high-water mark, before the peer exists, on close and when a
connection breaks. Only an ack proves delivery.

A session connects two incarnations. It numbers reliable messages from 1, and the receiver accepts them only in that
order. Every frame in the other direction carries a cumulative ack. If no ack arrives within `resend_ms`, the sender
resends all messages in flight, with exponential backoff. Unreliable messages have no number and may be lost.

A session ends when either incarnation ends. A reliable message therefore either arrives or the incarnation is gone; it
never arrives later. Each frame names its receiver, so a new process on the same port ignores old frames.

At most `LINK_WINDOW_COUNT` messages and about `LINK_WINDOW_BYTES` are in flight per peer. The rest are queued here.
"""

from __future__ import annotations

from collections import deque
from dataclasses import field
from operator import itemgetter

from ...errors import Bug
from ..lazy_dataclass import dataclass
from ..limits import LINK_FRAME_BYTES, LINK_WINDOW_BYTES, LINK_WINDOW_COUNT, MESSAGES_MAX_COUNT, Profile
from ..schema.effects import Outbox, Send
from ..schema.gossip import SyncMembers
from ..schema.messages import Frame, Message, ReportsAcked
from ..schema.values import Incarnation, MemberState

ACK_MS = 20
"""Maximum time that an ack waits for an outgoing frame to carry it."""
ACK_COUNT = 64
"""Number of unacknowledged messages at which the receiver sends an ack at once."""
STALE_SHARE = 10
"""A repeated ack in a frame without reliable messages triggers a resend after `resend_ms` divided by this number.

An earlier ack may have been sent before the message arrived.
"""
TRIP_KEEPS = 75
"""Percentage of the round-trip estimate that remains after each ack, unless the new measurement is higher."""
TRIP_MAX_TIMES = 8
"""Maximum factor by which slow round trips extend the ack timeout."""
ROOMY_BYTES = 1024 * 1024
"""Bytes in flight at which bulk senders wait, so that urgent messages are not delayed behind their data."""
RESEND_MAX_TIMES = 8
"""Maximum backoff between resends, as a multiple of the ack timeout."""
_MESSAGE, _SIZE = itemgetter(0), itemgetter(1)


@dataclass(slots=True)
class _Session:
    """The state of the link to one peer. Each message is stored with its estimated size in bytes.

    Attributes:
        acked: The highest sequence number that the peer has acknowledged.
        in_flight: Sent messages that are not acknowledged yet. The first one has the number `acked + 1`.
        queued: Messages that do not fit into the window yet.
        piggybacked: Messages that wait for the next frame, which leaves at `ack_at_ms` at the latest.
        sent_at_ms: When the oldest message in flight was last sent, or became the oldest.
        first_sent_at_ms: When the oldest message in flight was first sent, or became the oldest.
        round_trip_ms: The longest recent time between sending a message and receiving its ack.
        resend_factor: The current backoff, as a multiple of the ack timeout.
        received: The highest sequence number received in order from the peer.
        last_ack_sent: The value of `received` in the last frame to the peer.
    """

    acked: int = 0
    under_way: deque[tuple[Message, int]] = field(default_factory=deque[tuple[Message, int]])
    under_way_bytes: int = 0
    waiting: deque[tuple[Message, int]] = field(default_factory=deque[tuple[Message, int]])
    riding: list[tuple[Message, int]] = field(default_factory=list[tuple[Message, int]])
    said_at_ms: int = 0
    since_ms: int = 0
    trip_ms: int = 0
    resend_at_ms: int | None = None
    resend_times: int = 1
    received: int = 0
    receipted: int = 0
    ack_at_ms: int | None = None

    def is_said(self, now_ms: int, resend_ms: int) -> None:
        """Record that the oldest message in flight is being sent, and set the resend timer."""
        self.said_at_ms = now_ms
        self.resend_at_ms = now_ms + self.patience_ms(resend_ms) * self.resend_times

    def is_receipted(self, now_ms: int) -> None:
        """Record that the oldest message in flight was acknowledged, and reset the backoff."""
        # Track slow round trips, so that two busy nodes do not add needless resends to their load.
        self.trip_ms = max(now_ms - self.since_ms, self.trip_ms * TRIP_KEEPS // 100)
        self.said_at_ms = self.since_ms = now_ms
        self.resend_times = 1

    def patience_ms(self, least_ms: int) -> int:
        """Return how long to wait for an ack: at least `min_ms`, and longer if round trips are slow."""
        return least_ms if 2 * self.trip_ms <= least_ms else min(2 * self.trip_ms, TRIP_MAX_TIMES * least_ms)

    def has_to_say(self, now_ms: int) -> bool:
        """Return whether the session has queued messages or an expired timer, or has become idle."""
        resend_at_ms, ack_at_ms = self.resend_at_ms, self.ack_at_ms
        if self.waiting or (resend_at_ms is None and ack_at_ms is None):
            return True
        return (resend_at_ms is not None and now_ms >= resend_at_ms) or (ack_at_ms is not None and now_ms >= ack_at_ms)

    def fill(self) -> list[tuple[Message, int]]:
        """Move as many queued messages into flight as the window allows, and return them."""
        taken: list[tuple[Message, int]] = []
        self.waiting += self.riding
        self.riding = []
        while self.waiting and len(self.under_way) < LINK_WINDOW_COUNT:
            message, about_bytes = self.waiting[0]
            if self.under_way and self.under_way_bytes + about_bytes > LINK_WINDOW_BYTES:
                break
            taken.append(self.waiting.popleft())
            self.under_way.append((message, about_bytes))
            self.under_way_bytes += about_bytes
        return taken


class Link:
    """The reliable sessions between this node and all other members."""

    def __init__(self, me: Incarnation, profile: Profile, outbox: Outbox) -> None:
        self._me = me
        self._profile = profile
        self._outbox = outbox
        self._sessions: dict[Incarnation, _Session] = {}
        self.awake: dict[Incarnation, None] = {}  # peers with messages in flight or queued, or an ack to send

    # --- sessions -----------------------------------------------------------------------------------------------------

    def open(self, peer: Incarnation) -> None:
        """Start a session with a new member."""
        self._sessions.setdefault(peer, _Session())

    def close(self, peer: Incarnation) -> None:
        """End the session with a departed member. Its unacknowledged messages may or may not have arrived."""
        self._sessions.pop(peer, None)
        self.awake.pop(peer, None)
        self._outbox.reliable.pop(peer, None)

    def be_reborn(self, me: Incarnation) -> None:
        """Restart all sessions under this node's new incarnation."""
        self._me = me
        self._sessions = {peer: _Session() for peer in self._sessions}
        self.awake.clear()
        self._outbox.reliable.clear()

    def backlog(self, peer: Incarnation) -> int:
        """Return the number of messages to the peer that do not fit into the window yet."""
        session = self._sessions.get(peer)
        return 0 if session is None else len(session.waiting)

    def oldest_unacked(self, peer: Incarnation) -> int | None:
        """Return the number of the oldest message that the member has not acknowledged, if there is one."""
        session = self._sessions.get(peer)
        return session.acked + 1 if session is not None and session.under_way else None

    def has_room(self, peer: Incarnation) -> bool:
        """Return whether bulk data can be sent to the peer without delaying urgent messages."""
        session = self._sessions.get(peer)
        return session is None or (not session.waiting and session.under_way_bytes < ROOMY_BYTES)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(self, frame: Frame, now_ms: int) -> list[Message]:
        """Process the ack and the reliable messages in a member's frame.

        Returns:
            The new reliable messages, in order. Messages after a gap are dropped, and the peer resends them.
        """
        session = self._sessions[frame.sender]
        if session.under_way and frame.to is not None:  # a frame without a receiver carries no ack
            self._take_receipt(session, frame, now_ms)
        if not frame.reliable or frame.first_sequence < 1:
            return []
        start = session.received + 1 - frame.first_sequence
        fresh = frame.reliable[start:] if start >= 0 else []
        session.received += len(fresh)
        self.awake[frame.sender] = None
        if not fresh or session.received - session.receipted >= ACK_COUNT:
            session.ack_at_ms = now_ms  # after a duplicate or a gap, the sender needs our position at once
        elif session.ack_at_ms is None:
            session.ack_at_ms = now_ms + ACK_MS
        return fresh

    def _take_receipt(self, session: _Session, frame: Frame, now_ms: int) -> None:
        ack = frame.ack
        if ack == session.acked:
            # The peer is reachable but has acknowledged nothing new, so skip the backoff. A receiver also replies to a
            # gap in this way, so a link recovers from an outage with its first new message.
            least_ms = self._profile.resend_ms // (1 if frame.reliable else STALE_SHARE)
            at_ms = max(now_ms, session.said_at_ms + session.patience_ms(least_ms))
            if session.resend_at_ms is None or at_ms < session.resend_at_ms:
                session.resend_times, session.resend_at_ms = 1, at_ms
        if not session.acked < ack <= session.acked + len(session.under_way):
            return
        while session.acked < ack:
            session.acked += 1
            session.under_way_bytes -= session.under_way.popleft()[1]
        session.is_receipted(now_ms)
        session.resend_at_ms = now_ms + session.patience_ms(self._profile.resend_ms) if session.under_way else None

    # --- sending ------------------------------------------------------------------------------------------------------

    def pack(self, now_ms: int) -> None:
        """Turn the messages in the outbox, and all acks and resends that are due, into frames.

        Each peer gets one frame, unless its messages exceed `LINK_FRAME_BYTES`.
        """
        outbox = self._outbox
        loose, posted = outbox.unreliable, outbox.reliable
        outbox.unreliable, outbox.reliable = {}, {}
        for peer in posted:
            if peer in self._sessions:  # otherwise the peer has departed
                self.awake[peer] = None
        for peer in [*self.awake]:
            session = self._sessions[peer]
            if peer in posted:
                new = posted[peer]
                messages, session.riding = session.riding + new, []
                if type(new[0][0]) is ReportsAcked and len(new) == 1:
                    # This message only lets the peer free memory, so it waits for the next frame as an ack does.
                    session.riding, session.ack_at_ms = messages, session.ack_at_ms or now_ms + ACK_MS
                elif not loose and self._say_at_once(peer, session, messages, now_ms):
                    continue
                else:
                    session.waiting += messages
            if peer in loose or session.has_to_say(now_ms):
                self._pack_session(peer, session, loose.pop(peer, []), now_ms)
        for peer in loose:
            self._say(peer, loose[peer], [], 0, self._sessions.get(peer))

    def _say_at_once(
        self, peer: Incarnation, session: _Session, posted: list[tuple[Message, int]], now_ms: int
    ) -> bool:
        """Send the messages in one frame if they fit and nothing must go before them. Return whether they were sent."""
        size, before, count = sum(map(_SIZE, posted)), len(session.under_way), len(posted)
        if (
            session.waiting
            or (session.resend_at_ms is not None and now_ms >= session.resend_at_ms)
            or size > LINK_FRAME_BYTES
            or count > MESSAGES_MAX_COUNT // 2
            or before + count > LINK_WINDOW_COUNT
            or session.under_way_bytes + size > LINK_WINDOW_BYTES
        ):
            return False
        session.under_way += posted
        session.under_way_bytes += size
        if not before:
            session.since_ms = now_ms
            session.is_said(now_ms, self._profile.resend_ms)
        self._say(peer, [], [*map(_MESSAGE, posted)], session.acked + before + 1, session)
        return True

    def _pack_session(self, peer: Incarnation, session: _Session, loose: list[Message], now_ms: int) -> None:
        first = session.acked + len(session.under_way) + 1
        fresh = session.fill()
        if session.resend_at_ms is not None and now_ms >= session.resend_at_ms:
            first, fresh = session.acked + 1, list(session.under_way)
            session.resend_times = min(RESEND_MAX_TIMES, 2 * session.resend_times)
            session.is_said(now_ms, self._profile.resend_ms)
        elif session.resend_at_ms is None and session.under_way:
            session.since_ms = now_ms
            session.is_said(now_ms, self._profile.resend_ms)
        ack_is_due = session.ack_at_ms is not None and now_ms >= session.ack_at_ms
        if fresh or loose or ack_is_due:
            *parts, last = _parts(fresh) or [[]]
            for part in parts:
                ahead: list[Message] = []
                if first == 1:  # the peer drops reliable messages from a sender that has not introduced itself
                    ahead = [it for it in loose if _introduces(it)]
                    loose = [it for it in loose if not _introduces(it)]
                self._say(peer, ahead, part, first, session)
                first += len(part)
            self._say(peer, loose, last, first if last else 0, session)  # a leave message must come last
        if not session.under_way and session.ack_at_ms is None:
            del self.awake[peer]

    def _say(
        self, peer: Incarnation, loose: list[Message], numbered: list[Message], first: int, session: _Session | None
    ) -> None:
        ack = 0
        if session is not None:
            ack = session.receipted = session.received
            session.ack_at_ms = None
        self._outbox.add_effect(Send(peer, Frame(self._me, peer, loose, numbered, first, ack)))

    # --- time -----------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return the time at which the next ack or resend is due, or None."""
        least: int | None = None
        for peer in self.awake:
            session = self._sessions[peer]
            for at_ms in (session.resend_at_ms, session.ack_at_ms):
                if at_ms is not None and (least is None or at_ms < least):
                    least = at_ms
        return least

    def check(self) -> None:
        """Check the invariants of all sessions.

        Raises:
            Bug: A window is exceeded, a byte count is wrong, or a session has work but no timer.
        """
        for peer, session in self._sessions.items():
            if len(session.under_way) > LINK_WINDOW_COUNT:
                raise Bug(f"{len(session.under_way)} messages are in flight to {peer}")
            about_bytes = sum(about for _, about in session.under_way) if session.under_way else 0
            if about_bytes != session.under_way_bytes:
                raise Bug(f"the count of bytes in flight to {peer} is wrong")
            if bool(session.under_way) != (session.resend_at_ms is not None) or (
                session.waiting and not session.under_way
            ):
                raise Bug(f"the resend timer for {peer} does not match the messages in flight")
            if session.riding and session.ack_at_ms is None:
                raise Bug(f"messages wait for a frame to {peer}, but no frame is scheduled")
            if (session.under_way or session.ack_at_ms is not None) and peer not in self.awake:
                raise Bug(f"the session with {peer} has work but is not marked as active")


def _introduces(message: Message) -> bool:
    """Return whether the message introduces its sender as a member, which a sync from a leaving node does not."""
    return isinstance(message, SyncMembers) and message.updates[0].state is not MemberState.LEFT


def _parts(messages: list[tuple[Message, int]]) -> list[list[Message]]:
    """Split messages into batches that each fit into one frame. An oversized frame would break the connection."""
    parts: list[list[Message]] = []
    room = -1
    for message, about_bytes in messages:
        if about_bytes > room or len(parts[-1]) >= MESSAGES_MAX_COUNT // 2:
            parts.append([])
            room = LINK_FRAME_BYTES
        parts[-1].append(message)
        room -= about_bytes
    return parts
