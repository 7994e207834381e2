"""Outgoing connections: one send-only DEALER socket per member, and temporary ones for addresses such as seeds.

A handshake costs milliseconds of CPU time. So a connection is opened only when there is a frame to send, and a
temporary connection is reused if its peer becomes a member.

A DEALER queues frames while it is disconnected, and may deliver them to the next process on the same port. Each frame
names its receiver, and the receiving engine checks that. The only reply that is expected on these sockets is
`Rejected`, from a node of another cluster or version. All other input is dropped.

Sending never blocks. If a queue is full, the frame is dropped and counted, and the link resends reliable messages.

There is one socket per member, and at most `TEMPORARY_CONNECTIONS_MAX_COUNT` temporary ones.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

import zmq

from ...cluster.secrets import Keyring
from ...codec import frames as wire
from ...core.schema.messages import Frame, Rejected
from ...core.schema.values import Incarnation
from ...views.log import told_by_others
from .sockets import Complaints, Context, Drops, Messages, connect, encoded, new_socket
from .watched import WatchedSocket

KNOCK_S = 5.0
"""Time for which a temporary connection stays open after its last use."""
REFUSED_COUNT = 2
"""Number of failed handshakes before a rejection is reported. A single one may come from a node that is stopping."""
KNOCKS_MAX_COUNT = 256
_QUEUED_FRAMES_MAX = 1_000
_ANSWERS_MAX = 100
"""Maximum number of unread replies per socket. None of them is essential."""
_TOLD_MAX_COUNT = 256

Rejection = Callable[[str, str], None]
"""A callback that receives an endpoint and the reason why the node there rejects this one."""


class _Dealer:
    """A send-only connection to one endpoint."""

    def __init__(self, socket: WatchedSocket, endpoint: str, complaints: Complaints | None) -> None:
        self.endpoint = endpoint
        self.closes: asyncio.TimerHandle | None = None  # set only for a temporary connection
        self._complaints = complaints
        self._socket = socket
        socket.start()

    def send(self, data: bytes) -> bool:
        """Send a frame, and return False if the queue is full."""
        try:
            self._socket.send(data)
        except zmq.Again:
            return False
        return True

    def stay(self) -> None:
        """Cancel the close timer and stop monitoring handshakes, because the peer is now a member."""
        if self.closes is not None:
            self.closes.cancel()
            self.closes = None
        if self._complaints is not None:
            self._complaints.close()
            self._complaints = None

    def close(self) -> None:
        self.stay()
        self._socket.close()


class Peers:
    """The outgoing connections of one node, on the running event loop.

    Args:
        tag: The cluster tag.
        keyring: The keys for connecting to members.
        on_rejected: Called once for each endpoint whose node has another cluster name, version or secret.
    """

    def __init__(
        self, context: Context, tag: bytes, keyring: Keyring, rng: Random, drop: Drops, rejected: Rejection
    ) -> None:
        self._context = context
        self._tag = tag
        self._keyring = keyring
        self._rng = rng
        self._drop = drop
        self._rejected = rejected
        self._told: set[str] = set()  # endpoints whose rejection was reported; cleared when full
        self._peers: dict[Incarnation, _Dealer] = {}
        self._waiting: dict[Incarnation, tuple[str, str]] = {}  # endpoint and key of members without a connection yet
        # Temporary connections by endpoint and key, least recently used first.
        self._knocks: dict[tuple[str, str], _Dealer] = {}
        self._refused: dict[str, Counter[str]] = {}  # endpoint -> key -> failed handshakes

    def __contains__(self, life: Incarnation) -> bool:
        return life in self._peers or life in self._waiting

    def connect(self, life: Incarnation, endpoint: str, key: str = "") -> None:
        """Register a member, or change its endpoint. The connection is opened when the first frame is sent.

        Args:
            key: The member's `MemberInfo.secret_id`.
        """
        known = self._peers.get(life)
        if known is not None and known.endpoint == endpoint:
            return
        self.disconnect(life)
        self._waiting[life] = endpoint, key

    def _try(self, life: Incarnation) -> _Dealer | None:
        """Open the connection to a member. If no descriptor is left, return None; the next frame tries again."""
        place = self._waiting[life]
        try:
            dealer = self._take_over(place) or self._dealer(*place)
        except zmq.ZMQError:
            self._drop("no descriptor left")
            return None
        del self._waiting[life]
        if dealer is not None:
            self._peers[life] = dealer
        return dealer

    def _take_over(self, place: tuple[str, str]) -> _Dealer | None:
        """Make the temporary connection to an address permanent and return it, or return None if there is none."""
        dealer = self._knocks.pop(place, None)
        if dealer is not None:
            dealer.stay()
            self._refused.pop(place[0], None)
        return dealer

    def disconnect(self, life: Incarnation) -> None:
        """Close the connection to a member, and give queued frames a moment to be sent."""
        self._waiting.pop(life, None)
        dealer = self._peers.pop(life, None)
        if dealer is not None:
            dealer.close()

    def send(self, to: Incarnation, frame: Frame) -> bool:
        """Send a frame to a member. Return False if the receiver is not registered."""
        dealer = self._peers.get(to)
        if dealer is None:
            if to not in self._waiting:
                return False
            dealer = self._try(to)
        if dealer is not None:
            self._put(dealer, frame)
        return True

    def knock(self, endpoint: str, frame: Frame) -> None:
        """Send a frame to any node at an endpoint. Each key is tried, because the node's key is not known."""
        for key in self._keyring.marks:
            place = endpoint, key
            try:
                dealer = self._knocks.pop(place, None) or self._dealer(endpoint, key, knocks=True)
            except zmq.ZMQError:
                self._drop("no descriptor left")
                return
            if dealer is None:
                return
            if dealer.closes is not None:
                dealer.closes.cancel()
            self._knocks[place] = dealer
            dealer.closes = asyncio.get_running_loop().call_later(KNOCK_S, partial(self._end_knock, place))
            self._put(dealer, frame)
            if len(self._knocks) > KNOCKS_MAX_COUNT:
                self._end_knock(next(iter(self._knocks)))

    def close(self) -> None:
        """Close all connections, and give queued frames a moment to be sent."""
        for dealer in (*self._peers.values(), *self._knocks.values()):
            dealer.close()
        self._peers.clear()
        self._waiting.clear()
        self._knocks.clear()

    def _end_knock(self, place: tuple[str, str]) -> None:
        self._knocks.pop(place).close()
        self._refused.pop(place[0], None)

    def _dealer(self, endpoint: str, key: str, *, knocks: bool = False) -> _Dealer | None:
        """Open a new connection, or return None if the endpoint is invalid.

        Raises:
            zmq.ZMQError: No file descriptor is left.
        """
        messages = Messages(1)
        socket = WatchedSocket(
            new_socket(self._context, zmq.DEALER, send_max=_QUEUED_FRAMES_MAX, receive_max=_ANSWERS_MAX),
            lambda raw: self._hear(endpoint, messages.read(raw)),
        )
        complaints: Complaints | None = None
        if knocks:
            try:
                complaints = Complaints(self._context, socket, partial(self._on_refused, endpoint, key))
            except zmq.ZMQError:
                socket.close(0)
                raise
        with socket.access() as raw:
            self._keyring.configure_client(raw, key)
            is_connecting = connect(raw, endpoint, self._rng)
        if is_connecting:
            return _Dealer(socket, endpoint, complaints)
        if complaints is not None:
            complaints.close()
        socket.close(0)
        self._drop("bad endpoint")
        return None

    def _put(self, dealer: _Dealer, frame: Frame) -> None:
        for data in encoded(frame, self._tag, self._drop):
            if not dealer.send(data):
                self._drop("receiver is slow")

    def _hear(self, endpoint: str, parts: list[bytes]) -> None:
        """Drop a reply on a send-only connection, and report it if it is a rejection."""
        if not parts:
            return
        self._drop("answer to a member")
        why = self._rejection(parts)
        if why is not None:
            self._reject(endpoint, why)

    def _on_refused(self, endpoint: str, key: str, why: str) -> None:
        refused = self._refused.setdefault(endpoint, Counter())
        refused[key] += 1
        if sum(count >= REFUSED_COUNT for count in refused.values()) == len(self._keyring.marks):
            self._reject(endpoint, why)

    def _reject(self, endpoint: str, why: str) -> None:
        if endpoint in self._told:
            return
        if len(self._told) >= _TOLD_MAX_COUNT:
            self._told.clear()
        self._told.add(endpoint)
        self._rejected(endpoint, why)

    def _rejection(self, parts: list[bytes]) -> str | None:
        """Return why the sender of a reply is incompatible with this node, or None if the reply does not show that."""
        try:
            frame = wire.decode(parts[0], self._tag)
        except wire.WireInvalid:
            return None
        except wire.WireError as error:
            return str(error)
        return next((told_by_others(it.reason) for it in frame.messages if isinstance(it, Rejected)), None)
