"""A reliable, ordered link between two lives, over a network that loses messages silently.

libzmq drops what is queued in at least five places (reconnect, high-water marks, a peer that is not there yet, close,
buffers at a break), so only a receipt counts. What is *posted* to a member is numbered from 1 per pair of lives; the
receiver takes number n+1 after n and nothing else, and says how far it got on every frame it sends back, or in an empty
one after `ACK_MS`. What has no receipt after `resend_ms` is said again, all of it, less and less often. But whoever is
heard need not be waited for: a frame whose receipt says nothing new makes it be said again as soon as that could have.
That is what a receiver answers to a number after a gap, so a link that has rested goes on with the first new message.
What is *sent* is not numbered and may get lost. What only lets the other end forget something (`Settled`) is worth no
frame of its own: it waits for one as a receipt does.

A session belongs to two lives and ends with either: so for each posted message there are two ends, it has arrived or
that life is over, and never "maybe later". A frame on its way to a process that died may reach the next one on that
port; it says to whom it is, and is not heard.

Between two lives at most one frame per call of `pack`, unless they grow over `LINK_FRAME_BYTES`: a frame over the
limit of the wire would kill the connection each time.

State: peer life -> its session. Bounds: under way at most `LINK_WINDOW_COUNT` and about `LINK_WINDOW_BYTES` per peer;
the rest waits here, and `backlog` says how much.
"""

from __future__ import annotations

from collections import deque
from dataclasses import field
from operator import itemgetter

from ...errors import Bug
from ..lazy_dataclass import dataclass
from ..limits import LINK_FRAME_BYTES, LINK_WINDOW_BYTES, LINK_WINDOW_COUNT, MESSAGES_MAX_COUNT, Profile
from ..schema.effects import Outbox, Send
from ..schema.gossip import Sync
from ..schema.messages import Frame, Message, Settled
from ..schema.values import Life, Standing

ACK_MS = 20
"""A receipt waits so long for a frame that it can ride on."""
ACK_COUNT = 64
"""After so many numbered messages it waits no longer."""
STALE_SHARE = 10
"""A bare receipt without news counts when `resend_ms` divided by this has passed: it did not cross what was said."""
TRIP_KEEPS = 75
"""Percent of the longest wait for a receipt that the next one leaves of it."""
TRIP_MAX_TIMES = 8
"""A slow receipt makes the wait for the next ones longer, up to so many times."""
ROOMY_BYTES = 1024 * 1024
"""Who has much to say waits while so much is under way: what others say meanwhile comes behind that."""
RESEND_MAX_TIMES = 8
"""Times `resend_ms`: the longest wait before the same is said again."""
_MESSAGE, _SIZE = itemgetter(0), itemgetter(1)


@dataclass(slots=True)
class _Session:
    """One pair of lives. Numbers `acked + 1 .. acked + len(under_way)` have been said and have no receipt.

    Attributes:
        riding: posted, and waits for the next frame, which leaves at `ack_at_ms` at the latest.
        said_at_ms: when the first of them was said last, or became the first.
        since_ms: the same, but when it was said for the first time.
        trip_ms: how long a receipt takes to come, at the worst of late.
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
        """The first of what is under way leaves now."""
        self.said_at_ms = now_ms
        self.resend_at_ms = now_ms + self.patience_ms(resend_ms) * self.resend_times

    def is_receipted(self, now_ms: int) -> None:
        """The first of what is under way has arrived. Two that are busy are not to be busy with repetitions, too."""
        self.trip_ms = max(now_ms - self.since_ms, self.trip_ms * TRIP_KEEPS // 100)
        self.said_at_ms = self.since_ms = now_ms
        self.resend_times = 1

    def patience_ms(self, least_ms: int) -> int:
        """How long to wait for a receipt: `least_ms`, and longer where they take long."""
        return least_ms if 2 * self.trip_ms <= least_ms else min(2 * self.trip_ms, TRIP_MAX_TIMES * least_ms)

    def has_to_say(self, now_ms: int) -> bool:
        """Whether anything is new or due, or this session has nothing to wait for any more."""
        resend_at_ms, ack_at_ms = self.resend_at_ms, self.ack_at_ms
        if self.waiting or (resend_at_ms is None and ack_at_ms is None):
            return True
        return (resend_at_ms is not None and now_ms >= resend_at_ms) or (ack_at_ms is not None and now_ms >= ack_at_ms)

    def fill(self) -> list[tuple[Message, int]]:
        """Take what waits, as far as the window goes."""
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
    """All links of one node."""

    def __init__(self, me: Life, profile: Profile, outbox: Outbox) -> None:
        self._me = me
        self._profile = profile
        self._outbox = outbox
        self._sessions: dict[Life, _Session] = {}
        self.awake: dict[Life, None] = {}  # who has something under way, waiting or to be receipted

    # --- who ------------------------------------------------------------------------------------------------------

    def open(self, peer: Life) -> None:
        """It is a member."""
        self._sessions.setdefault(peer, _Session())

    def close(self, peer: Life) -> None:
        """That life is over: what was posted to it will not arrive, or has and nobody will know."""
        self._sessions.pop(peer, None)
        self.awake.pop(peer, None)
        self._outbox.posted.pop(peer, None)

    def be_reborn(self, me: Life) -> None:
        """The own life is over and the next one begins: so do all links."""
        self._me = me
        self._sessions = {peer: _Session() for peer in self._sessions}
        self.awake.clear()
        self._outbox.posted.clear()

    def backlog(self, peer: Life) -> int:
        """Messages to that member that the window holds back."""
        session = self._sessions.get(peer)
        return 0 if session is None else len(session.waiting)

    def oldest_unacked(self, peer: Life) -> int | None:
        """Return the number of the oldest message that the member has not acknowledged, if there is one."""
        session = self._sessions.get(peer)
        return session.acked + 1 if session is not None and session.under_way else None

    def has_room(self, peer: Life) -> bool:
        """Whether more can be said to that member without holding up what is urgent."""
        session = self._sessions.get(peer)
        return session is None or (not session.waiting and session.under_way_bytes < ROOMY_BYTES)

    # --- hearing --------------------------------------------------------------------------------------------------

    def receive(self, frame: Frame, now_ms: int) -> list[Message]:
        """A frame of a member.

        Returns:
            Its numbered messages that are the next ones; what comes after a gap comes again.
        """
        session = self._sessions[frame.sender]
        if session.under_way and frame.to is not None:  # what is said to all holds no receipt
            self._take_receipt(session, frame, now_ms)
        if not frame.numbered or frame.first < 1:
            return []
        start = session.received + 1 - frame.first
        fresh = frame.numbered[start:] if start >= 0 else []
        session.received += len(fresh)
        self.awake[frame.sender] = None
        if not fresh or session.received - session.receipted >= ACK_COUNT:
            session.ack_at_ms = now_ms  # said twice, or after a gap: the other end has to know where we are
        elif session.ack_at_ms is None:
            session.ack_at_ms = now_ms + ACK_MS
        return fresh

    def _take_receipt(self, session: _Session, frame: Frame, now_ms: int) -> None:
        ack = frame.ack
        if ack == session.acked:
            least_ms = self._profile.resend_ms // (1 if frame.numbered else STALE_SHARE)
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

    # --- saying ---------------------------------------------------------------------------------------------------

    def pack(self, now_ms: int) -> None:
        """Make frames of all that was sent and posted, and of the receipts and repetitions that are due."""
        outbox = self._outbox
        loose, posted = outbox.loose, outbox.posted
        outbox.loose, outbox.posted = {}, {}
        for peer in posted:
            if peer in self._sessions:  # else that life is over
                self.awake[peer] = None
        for peer in [*self.awake]:
            session = self._sessions[peer]
            if peer in posted:
                new = posted[peer]
                messages, session.riding = session.riding + new, []
                if type(new[0][0]) is Settled and len(new) == 1:
                    session.riding, session.ack_at_ms = messages, session.ack_at_ms or now_ms + ACK_MS
                elif not loose and self._say_at_once(peer, session, messages, now_ms):
                    continue
                else:
                    session.waiting += messages
            if peer in loose or session.has_to_say(now_ms):
                self._pack_session(peer, session, loose.pop(peer, []), now_ms)
        for peer in loose:
            self._say(peer, loose[peer], [], 0, self._sessions.get(peer))

    def _say_at_once(self, peer: Life, session: _Session, posted: list[tuple[Message, int]], now_ms: int) -> bool:
        """Most of the time all fits into one frame and into the window, and nothing comes before it. False: not now."""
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

    def _pack_session(self, peer: Life, session: _Session, loose: list[Message], now_ms: int) -> None:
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
                if first == 1:  # the peer may know this node only by its `Sync`, and drops what strangers number
                    ahead = [it for it in loose if _introduces(it)]
                    loose = [it for it in loose if not _introduces(it)]
                self._say(peer, ahead, part, first, session)
                first += len(part)
            self._say(peer, loose, last, first if last else 0, session)  # a farewell comes after all else
        if not session.under_way and session.ack_at_ms is None:
            del self.awake[peer]

    def _say(
        self, peer: Life, loose: list[Message], numbered: list[Message], first: int, session: _Session | None
    ) -> None:
        ack = 0
        if session is not None:
            ack = session.receipted = session.received
            session.ack_at_ms = None
        self._outbox.want(Send(peer, Frame(self._me, peer, loose, numbered, first, ack)))

    # --- time -----------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """When `pack` has something to say without being asked."""
        least: int | None = None
        for peer in self.awake:
            session = self._sessions[peer]
            for at_ms in (session.resend_at_ms, session.ack_at_ms):
                if at_ms is not None and (least is None or at_ms < least):
                    least = at_ms
        return least

    def check(self) -> None:
        """Raises:
        Bug: a window is overrun, or a session that has something to do is not awake.
        """
        for peer, session in self._sessions.items():
            if len(session.under_way) > LINK_WINDOW_COUNT:
                raise Bug(f"{len(session.under_way)} messages are under way to {peer}")
            about_bytes = sum(about for _, about in session.under_way) if session.under_way else 0
            if about_bytes != session.under_way_bytes:
                raise Bug(f"the bytes under way to {peer} are miscounted")
            if bool(session.under_way) != (session.resend_at_ms is not None) or (
                session.waiting and not session.under_way
            ):
                raise Bug(f"nothing makes sure that {peer} gets what is under way to it")
            if session.riding and session.ack_at_ms is None:
                raise Bug(f"something waits for a frame to {peer}, and none is due")
            if (session.under_way or session.ack_at_ms is not None) and peer not in self.awake:
                raise Bug(f"something is to be said to {peer}, and nobody looks after it")


def _introduces(message: Message) -> bool:
    """Whether it makes its sender known as a member; the view of one that has left is a farewell."""
    return isinstance(message, Sync) and message.told[0].standing is not Standing.LEFT


def _parts(messages: list[tuple[Message, int]]) -> list[list[Message]]:
    """Cut what is too much for one frame."""
    parts: list[list[Message]] = []
    room = -1
    for message, about_bytes in messages:
        if about_bytes > room or len(parts[-1]) >= MESSAGES_MAX_COUNT // 2:
            parts.append([])
            room = LINK_FRAME_BYTES
        parts[-1].append(message)
        room -= about_bytes
    return parts
