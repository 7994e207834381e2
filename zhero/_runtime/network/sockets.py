"""Code shared by all sockets of a node: options, handshake errors, and reading messages.

The options guard against known problems of libzmq:

- Frames have a size limit, so that a peer cannot fill the memory.
- Connects and handshakes time out, and TCP keepalive ends connections to hosts that have vanished.
- The first reconnect has a random delay, so that nodes do not all reconnect at once after a network partition.
- libzmq's own heartbeats are not used, because they can abort the process (libzmq issues 3937 and 4767).
- Routing ids are not set, because two connections can claim the same one (libzmq issue 2019).

Sockets are used with plain non-blocking calls, which cost a tenth of `zmq.asyncio` per message. See `watched.py`
and `nonblocking.py`.
"""

import errno
import itertools
import struct
from collections.abc import Callable
from random import Random

import zmq

from zhero._model.schema.limits import FRAME_MAX_BYTES
from zhero._system.errors import BindFailed
from zhero._system.os.sockets import accepts_retransmission_limit

from .inflow import Inflow
from .nonblocking import CALLS, Socket
from .watched import WatchedSocket

WRONG_IDENTITY = "denied: another's name"
"""The label for counting frames that are dropped because they name a sender other than the authenticated node."""

ZmqContext = zmq.Context[Socket]

MESSAGE_MAX_BYTES = FRAME_MAX_BYTES + 64
"""The message size limit for libzmq. It applies after encryption, which adds 33 bytes to a frame."""
SOCKETS_MAX_COUNT = 8_192
"""Maximum number of sockets in a ZeroMQ context. Each member and each temporary connection needs one socket.

At this number, the node connects to no further members.
"""
LINGER_MS = 200
"""Time for which queued frames may still be sent after a socket is closed."""
RECONNECT_MS = (100, 300)
RECONNECT_MAX_MS = 5_000
CONNECT_TIMEOUT_MS = 3_000
# TCP retransmits with exponential backoff, so after an outage a connection could stay silent for as long as the outage
# lasted. Only Linux and Windows support this limit. On Linux the limit also applies while the peer acknowledges packets
# but reads nothing, as a stopped process does.
UNACKED_TIMEOUT_MS = 3_000
"""Time after which a connection is closed and reopened if the peer has not acknowledged the TCP data that was sent."""
HANDSHAKE_MS = 5_000
"""Time after which a connection is closed if its handshake is not complete."""
BACKLOG = 1_024
SKIP_BATCH_COUNT = 100
"""Maximum number of message parts that one call of `MessageReader.read` discards if a message has too many parts."""
CONNECTIONS_MAX_COUNT = 10_000
"""Maximum number of connections whose file descriptors a `MessageReader` caches. At this number, all are dropped."""
HANDSHAKE_FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)
_ATTEMPT_ENDED = zmq.EVENT_CONNECTED | zmq.EVENT_CONNECT_RETRIED
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_COUNT = 60, 30, 3

_monitor_numbers = itertools.count()


def new_context() -> ZmqContext:
    """Create a context that allows enough sockets for a large cluster."""
    context: ZmqContext = zmq.Context()
    context.set(zmq.MAX_SOCKETS, SOCKETS_MAX_COUNT)
    return context


def new_socket(
    context: ZmqContext, kind: int, *, send_max: int, receive_max: int, linger_ms: int = LINGER_MS
) -> Socket:
    """Create a socket with the common options.

    Args:
        kind: The socket type, such as `zmq.ROUTER`.
        send_max: Maximum number of queued outgoing frames per connection.
        receive_max: Maximum number of queued incoming frames per connection.
    """
    socket = context.socket(kind)
    for option, value in (
        (zmq.LINGER, linger_ms),
        (zmq.SNDHWM, send_max),
        (zmq.RCVHWM, receive_max),
        (zmq.MAXMSGSIZE, MESSAGE_MAX_BYTES),
        (zmq.HANDSHAKE_IVL, HANDSHAKE_MS),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_IDLE_S),
        (zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_INTERVAL_S),
        (zmq.TCP_KEEPALIVE_CNT, KEEPALIVE_COUNT),
    ):
        socket.setsockopt(option, value)
    return socket


def bind(socket: Socket, endpoint: str, error_prefix: str) -> str:
    """Bind a socket, and return the bound endpoint with its actual port.

    Args:
        error_prefix: The text before the endpoint in the error message, such as "can't listen at".

    Raises:
        BindFailed: The address is in use, or does not belong to this host.
    """
    socket.setsockopt(zmq.BACKLOG, BACKLOG)
    socket.setsockopt(zmq.IPV6, 1 if "[" in endpoint else 0)
    try:
        socket.bind(endpoint)
    except zmq.ZMQError as error:
        reason = error.strerror or str(error)
        raise BindFailed(
            f"{error_prefix} {endpoint}: {reason}; choose another port, or port 0 for a free one"
        ) from error
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)


def connect(socket: Socket, endpoint: str, rng: Random) -> bool:
    """Connect in the background, with automatic reconnects. Return False if the endpoint is invalid."""
    for option, value in (
        (zmq.RECONNECT_IVL, rng.randint(*RECONNECT_MS)),  # libzmq adds jitter only if there is no maximum
        (zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS),
        (zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS),
        (zmq.TCP_MAXRT, UNACKED_TIMEOUT_MS if accepts_retransmission_limit() else 0),
        (zmq.IPV6, 1 if "[" in endpoint else 0),
    ):
        socket.setsockopt(option, value)
    try:
        socket.connect(endpoint)
    except zmq.ZMQError:
        return False
    return True


def open_monitor(context: ZmqContext, socket: Socket, events: int) -> Socket:
    """Return a new socket that receives the connection events of `socket`, such as disconnects."""
    endpoint = f"inproc://zhero-monitor-{next(_monitor_numbers)}"
    socket.monitor(endpoint, events)
    pair = context.socket(zmq.PAIR)
    pair.setsockopt(zmq.RCVHWM, 0)  # with a limit, libzmq's I/O thread would block until the events are read
    pair.setsockopt(zmq.LINGER, 0)
    pair.connect(endpoint)
    return pair


def monitor(context: ZmqContext, watched: WatchedSocket, events: int, read: Callable[[Socket], None]) -> WatchedSocket:
    """Start reading the connection events of a socket on the running event loop."""
    with watched.access() as socket:
        reader = WatchedSocket(open_monitor(context, socket, events), read)
    reader.start()
    return reader


class HandshakeMonitor:
    """Reports failed handshakes and lost connections of an outgoing socket, on the running event loop.

    Args:
        socket: The socket to monitor, which must not be connected yet.
        on_refused: Called with an explanation for users when a handshake fails.
        on_lost: Called when an established connection is lost.

    Attributes:
        is_backing_off: Whether the last attempt to connect has failed. The next one may be `RECONNECT_MAX_MS` away.
    """

    def __init__(
        self,
        context: ZmqContext,
        socket: WatchedSocket,
        on_refused: Callable[[str], None],
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        self._on_refused = on_refused
        self._on_lost = on_lost
        self._watched = socket
        self.is_backing_off = False
        events = HANDSHAKE_FAILED | _ATTEMPT_ENDED | (zmq.EVENT_DISCONNECTED if on_lost is not None else 0)
        self._monitor = monitor(context, socket, events, self._read)

    def close(self) -> None:
        """Stop monitoring. Call this before the socket is closed."""
        with self._watched.access() as socket:
            socket.disable_monitor()
        self._monitor.close()

    def _read(self, socket: Socket) -> None:
        event, value = struct.unpack("=hi", read_parts(socket, 2)[0])
        if event & _ATTEMPT_ENDED:
            self.is_backing_off = event == zmq.EVENT_CONNECT_RETRIED
            return
        if event == zmq.EVENT_DISCONNECTED:
            if self._on_lost is not None:
                self._on_lost()
            return
        if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and value == errno.EAGAIN:
            return  # a timeout, not a refusal
        if value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
            self._on_refused("only one of the two processes uses encryption: give both the same secret")
        else:
            self._on_refused("the peer has a different secret, or is not a zhero node")


class DropCounter:
    """Counts dropped frames by reason. The reasons are a fixed set of strings."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def __call__(self, reason: str) -> None:
        self.counts[reason] = self.counts.get(reason, 0) + 1


def read_parts(socket: Socket, parts_max: int) -> list[bytes]:
    """Read one multipart message, and return at most `parts_max + 1` of its parts.

    The one extra part lets the caller detect that the message had too many parts.

    Raises:
        zmq.Again: No message is waiting.
    """
    parts: list[bytes] = []
    has_more = True
    while has_more:
        part, has_more = CALLS.receive(socket)
        if len(parts) <= parts_max:
            parts.append(part)
    return parts


class MessageReader:
    """A reader of multipart ZeroMQ messages that keeps a message with very many parts from blocking the event loop.

    If a message has too many parts, the extra parts are discarded in small batches, one batch per call of `read`.

    Args:
        parts_max: The expected number of parts. For a longer message, `read` returns `parts_max + 1` parts.
        inflow: The tracker that counts the messages of each connection. If it is given, the first part of each message
            must be the routing id.
        identify_sender: Whether to look up the authenticated user id of each message's sender.

    Attributes:
        user: The authenticated user id of the last message's sender, or "" if there is none.
    """

    def __init__(self, parts_max: int, inflow: Inflow | None = None, *, identify_sender: bool = False) -> None:
        self._parts_max = parts_max
        self._inflow = inflow
        self._identify_sender = identify_sender
        self._descriptors: dict[bytes, int] = {}
        self._descriptor = -1  # of the last message
        self._has_excess_parts = False
        self.user = ""

    def read(self, socket: Socket) -> list[bytes]:
        """Return the parts of the next message.

        Return an empty list if this call only discarded the excess parts of a message that has too many parts.

        Raises:
            zmq.Again: No message is waiting.
        """
        if self._has_excess_parts:
            self._skip(socket)
            return []
        inflow = self._inflow
        first, has_more = CALLS.receive(socket)
        parts = [first]
        self._descriptor = descriptor = self._descriptors.get(first, -1)
        needs_metadata = self._identify_sender or (inflow is not None and descriptor < 0)
        self.user = ""
        while has_more:
            if len(parts) > self._parts_max:
                self._has_excess_parts = True
                break
            if needs_metadata:
                part, has_more, source = CALLS.receive_with_source(socket)
                self.user = source.user if self._identify_sender else ""
                self._descriptor = descriptor = source.descriptor
            else:
                part, has_more = CALLS.receive(socket)
            parts.append(part)
        if inflow is not None:
            if needs_metadata:
                if len(self._descriptors) >= CONNECTIONS_MAX_COUNT:
                    self._descriptors.clear()
                self._descriptors[first] = descriptor
            inflow.record_message(descriptor)
        return parts

    def _skip(self, socket: Socket) -> None:
        for _ in range(SKIP_BATCH_COUNT):
            _, has_more = CALLS.receive(socket)
            if not has_more:
                self._has_excess_parts = False
                return
        # The message has very many parts, so disconnect its sender.
        if self._inflow is not None:
            self._inflow.mark_for_disconnect(self._descriptor)
