"""Reliable, ordered delivery of messages between two members.

libzmq can silently drop messages, for example when a connection breaks or a queue is full. This module therefore adds
acknowledgements (acks) and retransmission.

Each pair of members has a *session*. The sender numbers its reliable messages from 1, and the receiver accepts them
only in that order. Every frame in the other direction carries a cumulative ack. If no ack arrives within `resend_ms`,
the sender resends all unacknowledged messages, with exponential backoff. Unreliable messages have no number and may be
lost.

A session ends when one of its members leaves, dies or rejoins. Messages of an ended session are never delivered. Each
frame names the incarnation of its receiver, so a new process on the same port ignores frames for the old process.

At most `LINK_WINDOW_COUNT` messages and about `LINK_WINDOW_BYTES` are unacknowledged per peer. Further messages wait in
a queue. While a peer acknowledges nothing, new messages are collected into a few frames a second, so that a busy peer
does not have to read one frame for each.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import field
from operator import itemgetter

from zhero._model.schema.effects import Send
from zhero._model.schema.gossip import SyncMembers
from zhero._model.schema.limits import (
    INLINE_MAX_BYTES,
    LINK_FRAME_BYTES,
    LINK_WINDOW_BYTES,
    LINK_WINDOW_COUNT,
    MESSAGES_MAX_COUNT,
    Profile,
)
from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.messages import Frame, Message, Relayed, ReportsAcked
from zhero._system.errors import Bug
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer

ACK_DELAY_MS = 20
"""Maximum time for which an acknowledgement is delayed so that it can be sent together with other messages."""
ACK_COUNT = 64
"""Number of unacknowledged messages at which the receiver sends an ack at once."""
# The sender does not resend at once, because the peer might have sent that frame before the message arrived.
FAST_RESEND_DIVISOR = 10
"""The divisor that shortens the resend timeout (`resend_ms`) when a message was probably lost.

A message counts as probably lost if the peer repeats its previous acknowledgement in a frame without reliable messages.
"""
COLLECT_DIVISOR = 10
"""The divisor that turns the resend timeout (`resend_ms`) into the interval between frames to a late peer.

A peer is late if it has acknowledged nothing for that interval, although messages are in flight.
"""
ROUND_TRIP_DECAY_PERCENT = 75
"""The decay of the round-trip time estimate: each acknowledgement reduces the estimate to this percentage.

The estimate never falls below the latest measured round-trip time.
"""
ROUND_TRIP_MAX_FACTOR = 8
"""The maximum acknowledgement timeout on a slow connection, as a multiple of the normal timeout."""
BULK_IN_FLIGHT_MAX_BYTES = 1024 * 1024
"""The number of unacknowledged bytes at which bulk transfers pause, so that they do not delay urgent messages."""
RESEND_MAX_FACTOR = 8
"""Maximum backoff between resends, as a multiple of the ack timeout."""
_MESSAGE, _SIZE = itemgetter(0), itemgetter(1)


@dataclass(slots=True)
class _Session:
    """The state of the reliable connection to one peer. Each message is stored with its estimated size in bytes.

    Attributes:
        acked: The highest sequence number that the peer has acknowledged.
        in_flight: Sent messages that are not acknowledged yet. The first message has the number `acked + 1`.
        queued: Messages that are not sent yet, because too many earlier messages are unacknowledged.
        piggybacked: Messages that wait for the next frame, because they are not urgent or the peer is late. They are
            sent by `ack_at_ms` at the latest.
        frame_at_ms: When the last frame with reliable messages was sent.
        sent_at_ms: When the oldest unacknowledged message was last sent. Each new ack resets this to the current time.
        first_sent_at_ms: Like `sent_at_ms`, but a resend does not update it.
        round_trip_ms: The longest recent time between sending a message and receiving its ack.
        resend_factor: The current backoff, as a multiple of the ack timeout.
        received: The highest sequence number received in order from the peer.
        last_ack_sent: The value of `received` in the last frame to the peer.
        relay: The member through which a copy of each frame goes until `relay_until_ms` (see
            `reachability.py`), or None.
    """

    acked: int = 0
    in_flight: deque[tuple[Message, int]] = field(default_factory=deque[tuple[Message, int]])
    in_flight_bytes: int = 0
    queued: deque[tuple[Message, int]] = field(default_factory=deque[tuple[Message, int]])
    piggybacked: list[tuple[Message, int]] = field(default_factory=list[tuple[Message, int]])
    frame_at_ms: int = 0
    sent_at_ms: int = 0
    first_sent_at_ms: int = 0
    round_trip_ms: int = 0
    resend_at_ms: int | None = None
    resend_factor: int = 1
    received: int = 0
    last_ack_sent: int = 0
    ack_at_ms: int | None = None
    relay: Incarnation | None = None
    relay_until_ms: int = 0

    def record_send(self, now_ms: int, resend_ms: int) -> None:
        """Record that the oldest unacknowledged message is being sent, and set the timer for sending it again."""
        self.sent_at_ms = now_ms
        self.resend_at_ms = now_ms + self.ack_timeout_ms(resend_ms) * self.resend_factor

    def record_ack(self, now_ms: int) -> None:
        """Record that the oldest message in flight was acknowledged, and reset the backoff."""
        # Track slow round trips, so that two busy nodes do not add needless resends to their load.
        self.round_trip_ms = max(now_ms - self.first_sent_at_ms, self.round_trip_ms * ROUND_TRIP_DECAY_PERCENT // 100)
        self.sent_at_ms = self.first_sent_at_ms = now_ms
        self.resend_factor = 1

    def ack_timeout_ms(self, min_ms: int) -> int:
        """Return how long to wait for an ack: at least `min_ms`, and longer if round trips are slow."""
        return (
            min_ms if 2 * self.round_trip_ms <= min_ms else min(2 * self.round_trip_ms, ROUND_TRIP_MAX_FACTOR * min_ms)
        )

    def is_late(self, now_ms: int, collect_ms: int) -> bool:
        """Return whether the peer has acknowledged none of the messages in flight for `collect_ms`."""
        return bool(self.in_flight) and now_ms - self.first_sent_at_ms >= collect_ms

    def schedule_frame(self, at_ms: int) -> None:
        """Make sure that a frame, with the ack and the piggybacked messages, is sent by `at_ms`."""
        if self.ack_at_ms is None or at_ms < self.ack_at_ms:
            self.ack_at_ms = at_ms

    def needs_flush(self, now_ms: int) -> bool:
        """Return whether `Link.flush` has work to do for this connection.

        The work is to send queued messages, to handle an expired timer, or to mark an idle connection as inactive.
        """
        resend_at_ms, ack_at_ms = self.resend_at_ms, self.ack_at_ms
        if self.queued or (resend_at_ms is None and ack_at_ms is None):
            return True
        return (resend_at_ms is not None and now_ms >= resend_at_ms) or (ack_at_ms is not None and now_ms >= ack_at_ms)

    def fill_window(self) -> list[tuple[Message, int]]:
        """Return the queued messages that may be sent now, and record them as unacknowledged.

        The number and size of unacknowledged messages are limited, so some messages may stay queued.
        """
        taken: list[tuple[Message, int]] = []
        self.queued += self.piggybacked
        self.piggybacked = []
        while self.queued and len(self.in_flight) < LINK_WINDOW_COUNT:
            message, estimated_bytes = self.queued[0]
            if estimated_bytes > INLINE_MAX_BYTES:  # The runtime sends only references to the message's payloads.
                estimated_bytes = LINK_FRAME_BYTES
            if self.in_flight and self.in_flight_bytes + estimated_bytes > LINK_WINDOW_BYTES:
                break
            self.queued.popleft()
            taken.append((message, estimated_bytes))
            self.in_flight.append((message, estimated_bytes))
            self.in_flight_bytes += estimated_bytes
        return taken


class Link:
    """The reliable, ordered connections between this node and all other members.

    Args:
        introductions: Returns the messages that go with the first frames to a peer that may not know this node.
    """

    def __init__(
        self,
        local: Incarnation,
        profile: Profile,
        effects: EffectBuffer,
        introductions: Callable[[], list[Message]] = list,
    ) -> None:
        self._introductions = introductions
        self._local = local
        self._profile = profile
        self._collect_ms = profile.resend_ms // COLLECT_DIVISOR
        self._effects = effects
        # Only an ack proves delivery. libzmq can drop queued messages on a reconnect, at a high-water mark, before the
        # peer exists, on close and when a connection breaks.
        self._sessions: dict[Incarnation, _Session] = {}
        self.active_peers: dict[Incarnation, None] = {}  # peers with messages in flight or queued, or an ack to send

    # --- sessions -----------------------------------------------------------------------------------------------------

    def open(self, peer: Incarnation) -> None:
        """Start a reliable connection to a new member."""
        self._sessions.setdefault(peer, _Session())

    def close(self, peer: Incarnation) -> None:
        """End the reliable connection to a member that is gone. Unacknowledged messages may or may not have arrived."""
        self._sessions.pop(peer, None)
        self.active_peers.pop(peer, None)
        self._effects.reliable.pop(peer, None)

    def reset_after_rejoin(self, local: Incarnation) -> None:
        """Reset the reliable connections to all members, because this node has rejoined the cluster.

        `local` is this node's new incarnation.
        """
        self._local = local
        self._sessions = {peer: _Session() for peer in self._sessions}
        self.active_peers.clear()
        self._effects.reliable.clear()

    def is_relayed(self, peer: Incarnation) -> bool:
        session = self._sessions.get(peer)
        return session is not None and session.relay is not None

    def use_relay(self, peer: Incarnation, relay: Incarnation, now_ms: int, until_ms: int) -> None:
        """Send the reliable messages and acks for `peer` through `relay` too, beginning with those that are overdue."""
        session = self._sessions[peer]
        if session.relay != relay:
            session.ack_at_ms, self.active_peers[peer] = now_ms, None
            session.resend_factor, session.resend_at_ms = 1, now_ms if session.in_flight else None
        session.relay, session.relay_until_ms = relay, until_ms

    def backlog(self, peer: Incarnation) -> int:
        """Return how many messages to `peer` are waiting to be sent until earlier messages are acknowledged."""
        session = self._sessions.get(peer)
        return 0 if session is None else len(session.queued)

    def oldest_unacked(self, peer: Incarnation) -> int | None:
        """Return the sequence number of the oldest message that `peer` has not acknowledged, or None."""
        session = self._sessions.get(peer)
        return session.acked + 1 if session is not None and session.in_flight else None

    def unacked_messages(self, peer: Incarnation) -> list[Message]:
        """Return the reliable messages that `peer` has not acknowledged, whether or not they have been sent."""
        session = self._sessions.get(peer, _Session())
        unsent = self._effects.reliable.get(peer, ())
        return [message for message, _ in (*session.in_flight, *session.queued, *session.piggybacked, *unsent)]

    def has_capacity(self, peer: Incarnation) -> bool:
        """Return whether bulk data can be sent to the peer without delaying urgent messages."""
        session = self._sessions.get(peer)
        return session is None or (not session.queued and session.in_flight_bytes < BULK_IN_FLIGHT_MAX_BYTES)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(self, frame: Frame, now_ms: int) -> list[Message]:
        """Process the ack and the reliable messages in a member's frame.

        Returns:
            The new reliable messages, in order. Messages after a gap are dropped, and the peer resends them.
        """
        session = self._sessions[frame.sender]
        if session.in_flight and frame.to is not None:  # a frame without a receiver carries no ack
            self._handle_ack(session, frame, now_ms)
        if not frame.reliable or frame.first_sequence < 1:
            return []
        start = session.received + 1 - frame.first_sequence
        new_messages = frame.reliable[start:] if start >= 0 else []
        session.received += len(new_messages)
        self.active_peers[frame.sender] = None
        if not new_messages or session.received - session.last_ack_sent >= ACK_COUNT:
            session.ack_at_ms = now_ms  # after a duplicate or a gap, the sender needs our position at once
        else:
            session.schedule_frame(now_ms + ACK_DELAY_MS)
        return new_messages

    def _handle_ack(self, session: _Session, frame: Frame, now_ms: int) -> None:
        ack = frame.ack
        if ack == session.acked:
            # The peer is reachable but has acknowledged nothing new, so skip the backoff. A receiver also replies to a
            # gap in this way, so a link recovers from an outage with its first new message.
            min_ms = self._profile.resend_ms // (1 if frame.reliable else FAST_RESEND_DIVISOR)
            at_ms = max(now_ms, session.sent_at_ms + session.ack_timeout_ms(min_ms))
            if session.resend_at_ms is None or at_ms < session.resend_at_ms:
                session.resend_factor, session.resend_at_ms = 1, at_ms
        if not session.acked < ack <= session.acked + len(session.in_flight):
            return
        if session.piggybacked and session.is_late(now_ms, self._collect_ms):
            session.ack_at_ms = now_ms  # The peer reads again, so the collected messages need not wait.
        while session.acked < ack:
            session.acked += 1
            session.in_flight_bytes -= session.in_flight.popleft()[1]
        session.record_ack(now_ms)
        session.resend_at_ms = now_ms + session.ack_timeout_ms(self._profile.resend_ms) if session.in_flight else None

    # --- sending ------------------------------------------------------------------------------------------------------

    def flush(self, now_ms: int) -> None:
        """Pack all outgoing messages into frames, including the acknowledgements and retransmissions that are due.

        Each peer gets one frame, or several frames if its messages exceed `LINK_FRAME_BYTES`.
        """
        effects = self._effects
        unreliable, reliable = effects.unreliable, effects.reliable
        effects.unreliable, effects.reliable = {}, {}
        for peer in reliable:
            if peer in self._sessions:  # otherwise the peer has departed
                self.active_peers[peer] = None
        for peer in [*self.active_peers]:
            session = self._sessions[peer]
            if session.relay is not None and (now_ms >= session.relay_until_ms or session.relay not in self._sessions):
                session.relay = None
            if peer in reliable:
                new = reliable[peer]
                messages, session.piggybacked = session.piggybacked + new, []
                if type(new[0][0]) is ReportsAcked and all(type(message) is ReportsAcked for message, _ in new):
                    # This message only lets the peer free memory, so it waits for the next frame as an ack does.
                    session.piggybacked = messages
                    session.schedule_frame(now_ms + ACK_DELAY_MS)
                elif session.is_late(now_ms, self._collect_ms) and self._may_collect(session, messages, now_ms):
                    # Do not wait for the ack: after an outage, the reply to a new frame is what ends the backoff.
                    session.piggybacked = messages
                    session.schedule_frame(session.frame_at_ms + self._collect_ms)
                elif not unreliable and self._try_send_fast(peer, session, messages, now_ms):
                    continue
                else:
                    session.queued += messages
            if peer in unreliable or session.needs_flush(now_ms):
                self._flush_session(peer, session, unreliable.pop(peer, []), now_ms)
        for peer in unreliable:
            self._send_frame(peer, unreliable[peer], [], 0, self._sessions.get(peer))

    def _may_collect(self, session: _Session, messages: list[tuple[Message, int]], now_ms: int) -> bool:
        """Return whether a late peer has got a frame recently, and the messages do not fill the next one yet."""
        return (
            now_ms < session.frame_at_ms + self._collect_ms
            and len(messages) < LINK_WINDOW_COUNT
            and sum(map(_SIZE, messages)) < LINK_FRAME_BYTES
        )

    def _try_send_fast(
        self, peer: Incarnation, session: _Session, reliable: list[tuple[Message, int]], now_ms: int
    ) -> bool:
        """Try to send the `reliable` messages at once in a single frame, and return whether they were sent.

        They are not sent if they are too large, or if earlier messages must be sent first.
        """
        size, in_flight_count, count = sum(map(_SIZE, reliable)), len(session.in_flight), len(reliable)
        if (
            session.queued
            or not (session.acked or session.received or session.in_flight)  # an introduction may be needed
            or (session.resend_at_ms is not None and now_ms >= session.resend_at_ms)
            or size > LINK_FRAME_BYTES
            or count > MESSAGES_MAX_COUNT // 2
            or in_flight_count + count > LINK_WINDOW_COUNT
            or session.in_flight_bytes + size > LINK_WINDOW_BYTES
        ):
            return False
        session.in_flight += reliable
        session.in_flight_bytes += size
        session.frame_at_ms = now_ms
        if not in_flight_count:
            session.first_sent_at_ms = now_ms
            session.record_send(now_ms, self._profile.resend_ms)
        self._send_frame(peer, [], [*map(_MESSAGE, reliable)], session.acked + in_flight_count + 1, session)
        return True

    def _flush_session(self, peer: Incarnation, session: _Session, unreliable: list[Message], now_ms: int) -> None:
        first = session.acked + len(session.in_flight) + 1
        new_messages = session.fill_window()
        if session.resend_at_ms is not None and now_ms >= session.resend_at_ms:
            first, new_messages = session.acked + 1, list(session.in_flight)
            session.resend_factor = min(RESEND_MAX_FACTOR, 2 * session.resend_factor)
            session.record_send(now_ms, self._profile.resend_ms)
        elif session.resend_at_ms is None and session.in_flight:
            session.first_sent_at_ms = now_ms
            session.record_send(now_ms, self._profile.resend_ms)
        if new_messages:
            session.frame_at_ms = now_ms
            if first == 1 and not session.received:
                unreliable = [*self._introductions(), *unreliable]
        ack_is_due = session.ack_at_ms is not None and now_ms >= session.ack_at_ms
        if new_messages or unreliable or ack_is_due:
            batches = _split_into_batches(new_messages)
            if len(batches) > 1:
                self._send_frames(peer, unreliable, batches, first, session)
            elif batches:
                self._send_frame(peer, unreliable, batches[0], first, session)
            else:
                self._send_frame(peer, unreliable, [], 0, session)
        if not session.in_flight and session.ack_at_ms is None:
            del self.active_peers[peer]

    def _send_frames(
        self, peer: Incarnation, unreliable: list[Message], batches: list[list[Message]], first: int, session: _Session
    ) -> None:
        """Send each batch of reliable messages in its own frame. `first` is the number of the first message."""
        for batch in batches[:-1]:
            introductions: list[Message] = []
            if first == 1:  # the peer drops reliable messages from a sender that has not introduced itself
                introductions = [message for message in unreliable if _is_introduction(message)]
                unreliable = [message for message in unreliable if not _is_introduction(message)]
            self._send_frame(peer, introductions, batch, first, session)
            first += len(batch)
        self._send_frame(peer, unreliable, batches[-1], first, session)  # a leave message must come last

    def _send_frame(
        self,
        peer: Incarnation,
        unreliable: list[Message],
        numbered: list[Message],
        first: int,
        session: _Session | None,
    ) -> None:
        ack = 0
        if session is not None:
            ack = session.last_ack_sent = session.received
            session.ack_at_ms = None
        self._effects.add_effect(Send(peer, Frame(self._local, peer, unreliable, numbered, first, ack)))
        if session is not None and session.relay is not None and peer in self.active_peers:
            direct = [message for message in numbered if not isinstance(message, Relayed)]
            self.send_alone(session.relay, Relayed(self._local, peer, direct, first, ack))

    def send_alone(self, peer: Incarnation, message: Relayed) -> None:
        """Send an unreliable message in its own frame, because it can be as large as a frame."""
        self._effects.add_effect(Send(peer, Frame(self._local, peer, [message], ack=self._sessions[peer].received)))

    # --- time -----------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return the time at which the next ack or resend is due, or None."""
        earliest_ms: int | None = None
        for peer in self.active_peers:
            session = self._sessions[peer]
            for at_ms in (session.resend_at_ms, session.ack_at_ms):
                if at_ms is not None and (earliest_ms is None or at_ms < earliest_ms):
                    earliest_ms = at_ms
        return earliest_ms

    def check(self) -> None:
        """Check the invariants of all sessions.

        Raises:
            Bug: Too many messages are unacknowledged, a byte count is wrong, or a connection has work but no timer.
        """
        for peer, session in self._sessions.items():
            if len(session.in_flight) > LINK_WINDOW_COUNT:
                raise Bug(f"too many messages to {peer} are unacknowledged: {len(session.in_flight)}")
            estimated_bytes = sum(message_bytes for _, message_bytes in session.in_flight) if session.in_flight else 0
            if estimated_bytes != session.in_flight_bytes:
                raise Bug(f"the byte counter for {peer} differs from the size of the unacknowledged messages")
            if bool(session.in_flight) != (session.resend_at_ms is not None) or (
                session.queued and not session.in_flight
            ):
                raise Bug(f"the resend timer for {peer} must be set if and only if some messages are unacknowledged")
            if session.piggybacked and session.ack_at_ms is None:
                raise Bug(f"messages to {peer} are waiting for the next frame, but no frame is scheduled")
            if (session.in_flight or session.ack_at_ms is not None) and peer not in self.active_peers:
                raise Bug(f"{peer} has pending messages or acknowledgements, but is not in `active_peers`")


def _is_introduction(message: Message) -> bool:
    """Return whether the receiver of `message` will add the sender to the receiver's member list.

    This is true for a `SyncMembers` message, unless the sender has left the cluster.
    """
    return isinstance(message, SyncMembers) and message.updates[0].state is not MemberState.LEFT


def _split_into_batches(messages: list[tuple[Message, int]]) -> list[list[Message]]:
    """Split messages into batches that each fit into one frame. An oversized frame would break the connection."""
    batches: list[list[Message]] = []
    remaining_bytes = -1
    for message, estimated_bytes in messages:
        if estimated_bytes > remaining_bytes or len(batches[-1]) >= MESSAGES_MAX_COUNT // 2:
            batches.append([])
            remaining_bytes = LINK_FRAME_BYTES
        batches[-1].append(message)
        remaining_bytes -= estimated_bytes
    return batches
