"""The transport: it owns a node's sockets, and converts between frames and bytes.

One ROUTER socket, the *inbox*, receives from all members and clients. A routing id identifies only a connection; the
sender is named in the frame. Frames to members go over separate connections (see `peers.py`), and heartbeats have their
own sockets (see `heartbeats.py`). A client gets its replies on the connection that it used last. The reply to
`IntakeRecords` returns on the connection of its request. A frame that cannot be sent is dropped.

Incoming data never raises an exception: invalid frames are counted and dropped. A frame from another cluster or version
is answered with `Rejected`, so that the sender can report the problem. The engine checks whether a frame is addressed
to this incarnation.

A frame is limited to `FRAME_MAX_BYTES`, and larger payloads travel in chunks (see `exchange.py`). At most
`CLIENTS_MAX_COUNT` client connections are remembered. High-water marks limit libzmq's queues, and `inflow.py` limits
unfinished messages.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from random import Random

import zmq

from zhero._model.codec import frames as wire
from zhero._model.codec import packets
from zhero._model.schema.limits import CLIENTS_MAX_COUNT
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.messages import Frame, IntakeRecords, Rejected
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import BindFailed

from ..discovery.secrets import PLAIN, Keyring
from ..payload_registry import PayloadRegistry
from .authenticator import Authenticator
from .exchange import PayloadExchange
from .heartbeats import HeartbeatPublisher, HeartbeatSubscriber
from .inflow import Inflow
from .nonblocking import Socket
from .peers import PeerConnections, RejectionHandler
from .sockets import WRONG_IDENTITY, DropCounter, MessageReader, bind, new_context, new_socket
from .watched import WatchedSocket
from .witness_connection import WitnessConnection

_QUEUED_FRAMES_MAX = 10_000
"""The number of queued incoming frames of one connection at which libzmq stops reading from it."""


class Transport:
    """The component that sends and receives the frames of one node over ZeroMQ sockets.

    Args:
        cluster: The cluster name. Frames from other clusters are rejected.
        on_frame: Called on the event loop with each frame and a flag that is true if more frames are waiting.
        on_lost: Called when the connection to a member is lost. That member may still be alive.
        on_rejected: Called with the endpoint and the reason when another node rejects this node.
        keyring: The keys for admitting peers and for connecting to them.
        payloads: The large payloads that this node has in memory.

    Attributes:
        on_records: Called in place of `on_frame` with a frame of `IntakeRecords`. It returns the reply, if any.
        on_ack: Called with such a reply to a frame from `send`.
        witness_connection: The connection for the records of other threads. It exists after `open`.
    """

    def __init__(
        self,
        cluster: str,
        on_frame: Callable[[Frame, bool], None],
        *,
        rng: Random,
        on_lost: Callable[[Incarnation], None] = lambda incarnation: None,
        on_rejected: RejectionHandler = lambda endpoint, reason: None,
        keyring: Keyring = PLAIN,
        logger: logging.Logger | None = None,
        payloads: PayloadRegistry | None = None,
    ) -> None:
        self.payloads = PayloadRegistry() if payloads is None else payloads
        self._keyring = keyring
        self._log = logger or LOG
        self._tag = wire.cluster_tag(cluster)
        self._on_frame = on_frame
        self._rng = rng
        self._on_lost = on_lost
        self._on_rejected = on_rejected
        self.on_records: Callable[[Frame, IntakeRecords], Frame | None] = lambda frame, message: None
        self.on_ack: Callable[[Frame], None] = lambda frame: None
        # The transport owns all sockets except the heartbeat publisher and the authenticator's, which the heartbeat
        # thread uses.
        self.authenticator: Authenticator  # set by `open`; the caller runs it, and closes it before `term`
        self._drop = DropCounter()
        self._routing_ids: dict[Incarnation, bytes] = {}  # by client, least recently active first
        self._is_open = False

    @property
    def dropped(self) -> Mapping[str, int]:
        """The number of dropped frames, by reason."""
        return self._drop.counts

    def catch_up(self, next_in_s: float | None = None) -> None:
        """Read all waiting heartbeats immediately. `next_in_s` is the time until the next call, if that is known."""
        for subscriber in self._subscribers.values():
            subscriber.catch_up(next_in_s)

    def open(self, endpoint: str, local: Incarnation) -> str:
        """Bind the socket that receives frames, and return its endpoint with the actual port.

        No frames are read until `listen` is called.

        Args:
            local: This node's incarnation. It appears as the sender when this node replies to reject a peer.

        Raises:
            BindFailed: The address is in use, or does not belong to this host.
        """
        self._local = local
        self.exchange = PayloadExchange(
            self._tag, local, self.payloads, self._send_packet, lambda frame: self._on_frame(frame, False), self._drop
        )
        self._context = new_context()
        self.authenticator = Authenticator(self._context, self._keyring, self._log)
        self.witness_connection = WitnessConnection(self._context, self._tag, self._keyring, self._address_of)
        inflow = Inflow()
        self._reader = MessageReader(2, inflow, identify_sender=self._keyring.is_per_node)
        self._inbox = WatchedSocket(
            new_socket(self._context, zmq.ROUTER, send_max=_QUEUED_FRAMES_MAX, receive_max=_QUEUED_FRAMES_MAX),
            self._read,
            inflow=inflow,
        )
        try:
            with self._inbox.access() as socket:
                socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
                self._keyring.configure_server(socket)
                with self.authenticator.watching(socket, inflow):
                    return bind(socket, endpoint, "can't listen at")
        except BaseException:
            self._inbox.close(0)
            self.authenticator.close()
            self._context.term()
            raise

    def bind_shared_port(self, endpoint: str) -> bool:
        """Bind the receiving socket to an additional endpoint. Return False if that endpoint is in use."""
        try:
            with self._inbox.access() as socket:
                bind(socket, endpoint, "can't listen at")
        except BindFailed:
            return False
        return True

    def create_publisher(self, endpoint: str) -> HeartbeatPublisher:
        """Create the socket that publishes heartbeats. The caller must close that socket before calling `term`.

        Raises:
            BindFailed: The endpoint is in use.
        """
        return HeartbeatPublisher(self._context, self._tag, endpoint, self._keyring, self.authenticator)

    def listen(self) -> None:
        """Start reading the sockets on the running event loop."""
        common = self._context, self._tag, self._keyring, self._rng, self._drop
        self._peers = PeerConnections(*common, self._on_rejected, lambda frame: self.on_ack(frame))
        self._subscribers: dict[str, HeartbeatSubscriber] = {}  # at most one per allowed key
        if not self._keyring.is_per_node:
            self._subscriber_for("")
        self._inbox.start()
        self._is_open = True

    def close(self) -> None:
        """Close all sockets. Queued frames may still be sent until `term` returns."""
        if self._is_open:
            self._is_open = False
            for subscriber in self._subscribers.values():
                subscriber.close()
            self._subscribers.clear()
            self.exchange.close()
            self._peers.close()
            self._routing_ids.clear()
        self._inbox.close()

    def term(self) -> None:
        """Block until queued frames are sent or have timed out. Call this after `close`, in any thread."""
        self.witness_connection.close()
        self._context.term()

    def _address_of(self, member: Incarnation) -> tuple[str, str] | None:
        return self._peers.address_of(member) if self._is_open else None

    def _subscriber_for(self, key: str) -> HeartbeatSubscriber:
        """Return the heartbeat socket for the members with this key. With a shared secret, one socket serves all."""
        key = key if self._keyring.is_per_node else ""
        if key not in self._subscribers:
            common = self._context, self._tag, self._keyring, self._rng, self._drop
            self._subscribers[key] = HeartbeatSubscriber(*common, self._on_frame, self._on_lost, key)
        return self._subscribers[key]

    # --- sending ------------------------------------------------------------------------------------------------------

    def connect(self, member: MemberInfo) -> None:
        """Prepare to send frames to a member and subscribe to its heartbeats, or update its endpoints."""
        if self._is_open:
            self._routing_ids.pop(member.incarnation, None)
            key = self._keyring.mark_of(member.incarnation.node, member.secret_id)
            if key not in self._keyring.marks and self._keyring.is_per_node:
                self._drop("not allowed")
                return
            self._peers.connect(member.incarnation, member.endpoint, key)
            if member.heartbeat_endpoint:
                self._subscriber_for(key).connect(member.incarnation, member.heartbeat_endpoint, key)

    def disconnect(self, incarnation: Incarnation) -> None:
        if self._is_open:
            self._peers.disconnect(incarnation)
            self.exchange.forget(incarnation)
            for subscriber in self._subscribers.values():
                subscriber.disconnect(incarnation)

    def send_to_endpoint(self, endpoint: str, frame: Frame) -> None:
        """Send a frame to any node that listens at the endpoint."""
        if self._is_open:
            self._peers.send_to_endpoint(endpoint, [*self._encode(frame)])

    def send(self, to: Incarnation, frame: Frame) -> None:
        """Send a frame to a connected member, or to a client from which a frame has arrived."""
        if not self._is_open:
            return
        frames = self._encode(frame)
        if not self._peers.send(to, frames):
            self._send_to_client(to, frames)

    def _encode(self, frame: Frame) -> Iterable[bytes]:
        try:
            return self.exchange.encode(frame)
        except wire.WireInvalid:
            return self.exchange.encode_separately(frame)

    async def preload(self, to: Incarnation, value: bytes, shard: str = "") -> None:
        """Make a member fetch a payload. See `PayloadExchange.preload`."""
        if self._is_open and to in self._peers:
            await self.exchange.preload(to, value, shard)

    def _send_packet(self, to: Incarnation, data: bytes) -> None:
        if self._is_open and not self._peers.send(to, (data,)):
            self._send_to_client(to, (data,))

    def _send_to_client(self, to: Incarnation, frames: Iterable[bytes]) -> None:
        routing_id = self._routing_ids.get(to)
        if routing_id is None:
            self._drop("unknown receiver")
            return
        for data in frames:
            self._reply(routing_id, data, to)

    def _reply(self, routing_id: bytes, data: bytes, to: Incarnation) -> None:
        try:
            self._inbox.send(data, routing_id)
        except zmq.Again:
            self._drop("receiver is slow")
        except zmq.ZMQError:
            self._drop("receiver is gone")
            self._forget_client(to)

    def _forget_client(self, client: Incarnation) -> None:
        if self._routing_ids.pop(client, None) is not None:
            self.exchange.forget(client)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def _read(self, socket: Socket) -> None:
        """Read one message, which must consist of a routing id and exactly one frame."""
        routing_id, *parts = self._reader.read(socket) or (b"",)
        if len(parts) > 1:
            self._drop("extra parts")
        elif parts and parts[0]:
            self._deliver(routing_id, parts[0], self._reader.user)

    def _deliver(self, routing_id: bytes, data: bytes, key_id: str) -> None:
        try:
            item = (packets.decode if data[:3] == packets.HEADER else wire.decode)(data, self._tag)
        except wire.WireError as error:
            self._drop(type(error).__name__)
            if not isinstance(error, wire.WireInvalid):
                self._reject(routing_id, str(error))
            return
        if not self._keyring.is_authorized(item.sender.node, key_id):
            self._drop(WRONG_IDENTITY)
            return
        if isinstance(item, Frame) and item.messages and isinstance(message := item.messages[0], IntakeRecords):
            if (reply := self.on_records(item, message)) is not None:
                self._reply(routing_id, wire.encode(reply, self._tag), item.sender)
            return
        if item.sender not in self._peers:
            self._remember_client(item.sender, routing_id)
        frame = self.exchange.admit(item, len(data)) if isinstance(item, Frame) else self.exchange.handle(item)
        if frame is not None:
            self._on_frame(frame, self._inbox.has_more())

    def _remember_client(self, client: Incarnation, routing_id: bytes) -> None:
        self._routing_ids.pop(client, None)
        self._routing_ids[client] = routing_id
        if len(self._routing_ids) > CLIENTS_MAX_COUNT:
            self._forget_client(next(iter(self._routing_ids)))

    def _reject(self, routing_id: bytes, reason: str) -> None:
        data = wire.encode(Frame(self._local, None, [Rejected(reason)]), self._tag)
        self._reply(routing_id, data, self._local)
