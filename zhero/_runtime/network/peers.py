"""Outgoing connections: one DEALER socket per member, and temporary sockets for other addresses such as
seeds.

A connection is opened only when there is a frame to send, because a handshake costs milliseconds of CPU time. If the
peer of a temporary connection becomes a member, that connection is reused.

Sending never blocks. If a socket's queue is full, the frame is dropped and counted. The engine resends the messages
that must not be lost.

The only expected replies on these sockets are the `IntakeAck` of a witness, and `Rejected`, which a node of another
cluster or version sends. All other input is dropped.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random

import zmq

from zhero._model.codec import frames as wire
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, IntakeAck, Rejected
from zhero._model.views.event_table import sanitize_untrusted

from ..discovery.secrets import Keyring
from .sockets import DropCounter, HandshakeMonitor, MessageReader, ZmqContext, connect, new_socket
from .watched import WatchedSocket

TEMPORARY_CONNECTION_S = 5.0
"""Time for which a temporary connection stays open after its last use."""
REFUSALS_BEFORE_REPORT_COUNT = 2
"""Number of failed handshakes after which a refusal is reported. After one, the peer might just be shutting down."""
TEMPORARY_CONNECTIONS_MAX_COUNT = 256
"""Maximum number of open connections for join requests. The oldest is closed first."""
_QUEUED_FRAMES_MAX = 1_000
"""Maximum number of queued outgoing frames for one member. A further frame is dropped, and resent later."""
_UNREAD_REPLIES_MAX_COUNT = 100
"""Maximum number of unread replies that an outgoing socket queues. Losing such a reply is harmless."""
_REPORTED_MAX_COUNT = 256
"""Number of endpoints that are remembered as reported for not belonging to the cluster.

At this number, all are forgotten, and can be reported again.
"""

RejectionHandler = Callable[[str, str], None]
"""A callback that receives the endpoint of a node which has rejected this node, and the reason for the rejection."""


class _Dealer:
    """A connection to one endpoint."""

    def __init__(self, socket: WatchedSocket, endpoint: str, monitor: HandshakeMonitor | None) -> None:
        self.endpoint = endpoint
        self.close_timer: asyncio.TimerHandle | None = None  # set only for a temporary connection
        self._monitor = monitor
        self._socket = socket
        socket.start()

    @property
    def is_backing_off(self) -> bool:
        return self._monitor is not None and self._monitor.is_backing_off

    def send(self, frames: Iterable[bytes], drop: DropCounter) -> None:
        for data in frames:
            try:
                # A DEALER queues frames while it is disconnected, and may deliver them to the next process on the same
                # port. That is safe, because each frame names its receiver and the receiving engine checks that name.
                self._socket.send(data)
            except zmq.Again:
                drop("receiver is slow")

    def make_permanent(self) -> None:
        """Keep this temporary connection open and stop monitoring its handshakes, because the peer is now a member."""
        if self.close_timer is not None:
            self.close_timer.cancel()
            self.close_timer = None
        if self._monitor is not None:
            self._monitor.close()
            self._monitor = None

    def close(self) -> None:
        self.make_permanent()
        self._socket.close()


@dataclass(eq=False, repr=False)
class PeerConnections:
    """The outgoing connections of one node, on the running event loop.

    Args:
        tag: The bytes that identify the cluster in every frame.
        keyring: The keys for connecting to members.
        on_rejected: Called once for each endpoint whose node has another cluster name, version or secret.
        on_ack: Called with each frame in which a witness replies.
    """

    _context: ZmqContext
    _tag: bytes
    _keyring: Keyring
    _rng: Random
    _drop: DropCounter
    _on_rejected: RejectionHandler
    _on_ack: Callable[[Frame], None]

    def __post_init__(self) -> None:
        self._reported: set[str] = set()  # endpoints whose rejection was reported; cleared when full
        self._peers: dict[Incarnation, _Dealer] = {}
        self._addresses: dict[Incarnation, tuple[str, str]] = {}  # the endpoint and key of each member
        # Temporary connections by endpoint and key, least recently used first.
        self._temporary: dict[tuple[str, str], _Dealer] = {}
        self._refusal_counts: dict[str, Counter[str]] = {}  # endpoint -> key -> failed handshakes

    def __contains__(self, incarnation: Incarnation) -> bool:
        return incarnation in self._addresses

    def address_of(self, incarnation: Incarnation) -> tuple[str, str] | None:
        """Return the endpoint and the key of a member, or None. Any thread may call this method."""
        return self._addresses.get(incarnation)

    def connect(self, incarnation: Incarnation, endpoint: str, key: str = "") -> None:
        """Register a member, or change its endpoint. The connection is opened when the first frame is sent.

        Args:
            key: The id of the member's encryption key (`MemberInfo.secret_id`).
        """
        existing = self._peers.get(incarnation)
        if existing is not None and existing.endpoint == endpoint:
            return
        self.disconnect(incarnation)
        self._addresses[incarnation] = endpoint, key

    def _open_connection(self, incarnation: Incarnation) -> _Dealer | None:
        """Open the connection to a member. Return None if no file descriptor is left; the next send tries again."""
        address = self._addresses[incarnation]
        try:
            dealer = self._reuse_temporary(address) or self._new_dealer(*address)
        except zmq.ZMQError:
            self._drop("no descriptor left")
            return None
        if dealer is None:
            del self._addresses[incarnation]
        else:
            self._peers[incarnation] = dealer
        return dealer

    def _take_temporary(self, address: tuple[str, str]) -> _Dealer | None:
        """Remove the temporary connection to this address, and return it if it can deliver a frame at once."""
        dealer = self._temporary.pop(address, None)
        if dealer is not None and dealer.is_backing_off:
            dealer.close()  # A node that has just started there would wait for seconds, and might found a cluster.
            return None
        return dealer

    def _reuse_temporary(self, address: tuple[str, str]) -> _Dealer | None:
        """Make the temporary connection to this address permanent and return it, or return None if there is none."""
        dealer = self._take_temporary(address)
        self._refusal_counts.pop(address[0], None)
        if dealer is not None:
            dealer.make_permanent()
        return dealer

    def disconnect(self, incarnation: Incarnation) -> None:
        """Close the connection to a member, and give queued frames a moment to be sent."""
        self._addresses.pop(incarnation, None)
        dealer = self._peers.pop(incarnation, None)
        if dealer is not None:
            dealer.close()

    def send(self, to: Incarnation, frames: Iterable[bytes]) -> bool:
        """Send encoded frames to a member. Return False if the receiver is not registered."""
        dealer = self._peers.get(to)
        if dealer is None:
            if to not in self._addresses:
                return False
            dealer = self._open_connection(to)
        if dealer is not None:
            dealer.send(frames, self._drop)
        return True

    def send_to_endpoint(self, endpoint: str, frames: list[bytes]) -> None:
        """Send encoded frames to an endpoint without knowing which node listens there.

        This node does not know which encryption key the receiver uses. So it sends one copy of the frame for each key
        in its keyring.
        """
        for key in self._keyring.marks:
            address = endpoint, key
            try:
                dealer = self._take_temporary(address) or self._new_dealer(endpoint, key, is_temporary=True)
            except zmq.ZMQError:
                self._drop("no descriptor left")
                return
            if dealer is None:
                return
            if dealer.close_timer is not None:
                dealer.close_timer.cancel()
            self._temporary[address] = dealer
            dealer.close_timer = asyncio.get_running_loop().call_later(
                TEMPORARY_CONNECTION_S, partial(self._close_temporary, address)
            )
            dealer.send(frames, self._drop)
            if len(self._temporary) > TEMPORARY_CONNECTIONS_MAX_COUNT:
                self._close_temporary(next(iter(self._temporary)))

    def close(self) -> None:
        """Close all connections, and give queued frames a moment to be sent."""
        for dealer in (*self._peers.values(), *self._temporary.values()):
            dealer.close()
        self._peers.clear()
        self._addresses.clear()
        self._temporary.clear()

    def _close_temporary(self, address: tuple[str, str]) -> None:
        self._temporary.pop(address).close()
        self._refusal_counts.pop(address[0], None)

    def _new_dealer(self, endpoint: str, key: str, *, is_temporary: bool = False) -> _Dealer | None:
        """Open a new connection, or return None if the endpoint is invalid.

        Raises:
            zmq.ZMQError: No file descriptor is left.
        """
        reader = MessageReader(1)
        socket = WatchedSocket(
            new_socket(self._context, zmq.DEALER, send_max=_QUEUED_FRAMES_MAX, receive_max=_UNREAD_REPLIES_MAX_COUNT),
            lambda raw: self._handle_reply(endpoint, reader.read(raw)),
        )
        monitor: HandshakeMonitor | None = None
        if is_temporary:
            try:
                monitor = HandshakeMonitor(self._context, socket, partial(self._handle_refusal, endpoint, key))
            except zmq.ZMQError:
                socket.close(0)
                raise
        with socket.access() as raw:
            self._keyring.configure_client(raw, key)
            is_connecting = connect(raw, endpoint, self._rng)
        if is_connecting:
            return _Dealer(socket, endpoint, monitor)
        if monitor is not None:
            monitor.close()
        socket.close(0)
        self._drop("bad endpoint")
        return None

    def _handle_reply(self, endpoint: str, parts: list[bytes]) -> None:
        """Pass the reply of a witness on. Count any other reply as dropped, and report it if it is a rejection."""
        if not parts:
            return
        try:
            frame = wire.decode(parts[0], self._tag)
        except wire.WireError as error:
            reason = None if isinstance(error, wire.WireInvalid) else str(error)
        else:
            if frame.messages and type(frame.messages[0]) is IntakeAck:
                self._on_ack(frame)
                return
            reason = next((sanitize_untrusted(it.reason) for it in frame.messages if isinstance(it, Rejected)), None)
        self._drop("answer to a member")
        if reason is not None:
            self._report_rejection(endpoint, reason)

    def _handle_refusal(self, endpoint: str, key: str, reason: str) -> None:
        counts = self._refusal_counts.setdefault(endpoint, Counter())
        counts[key] += 1
        if sum(count >= REFUSALS_BEFORE_REPORT_COUNT for count in counts.values()) == len(self._keyring.marks):
            self._report_rejection(endpoint, reason)

    def _report_rejection(self, endpoint: str, reason: str) -> None:
        if endpoint in self._reported:
            return
        if len(self._reported) >= _REPORTED_MAX_COUNT:
            self._reported.clear()
        self._reported.add(endpoint)
        self._on_rejected(endpoint, reason)
