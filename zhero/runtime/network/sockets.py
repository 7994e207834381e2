"""What all sockets of a node have in common: options, handshake errors, and reading and encoding messages.

The options are the answers to what is known of libzmq: a frame has a limit, or a peer could fill the memory; a
connection is given up that does not get through in time; the first try to connect again comes after a random span, or
all would come at once after a split; keepalive lets connections to vanished hosts end. There are no heartbeats of
libzmq's own, which can end the process (libzmq 3937, 4767), and no routing ids, which can be taken twice (2019).

Sockets are used with plain non-blocking calls, which cost a tenth of `zmq.asyncio` per message. See `watched`.
"""

from __future__ import annotations

import errno
import itertools
import struct
from collections.abc import Callable, Iterable, Iterator
from random import Random

import zmq

from ...codec import frames as wire
from ...core.limits import FRAME_MAX_BYTES
from ...core.schema.messages import Frame
from ...errors import BindFailed
from .inflow import Inflow
from .watched import Socket, WatchedSocket

ANOTHERS_NAME = "denied: another's name"
"""A frame of somebody who has proved to be another."""

Context = zmq.Context[Socket]

MESSAGE_MAX_BYTES = FRAME_MAX_BYTES + 64
"""What libzmq lets in: it counts a frame as it is encrypted, which is 33 bytes more."""
SOCKETS_MAX_COUNT = 8_192
"""Of one context: a member takes one, a knock another."""
LINGER_MS = 200
"""How long what has been said may take to leave, after the end."""
RECONNECT_MS = (100, 300)
RECONNECT_MAX_MS = 5_000
CONNECT_TIMEOUT_MS = 3_000
UNHEARD_MS = 3_000
"""A connection whose other end confirms nothing for so long is made anew.

TCP repeats itself less and less often: after a cut it would be silent for as long again. Only Linux and Windows know
such a limit. Linux also counts the time in which the other end confirms and takes nothing, as a stopped process does.
"""
HANDSHAKE_MS = 5_000
BACKLOG = 1_024
SKIPPED_COUNT = 100
"""Parts of a message of too many that are thrown away at once."""
CONNECTIONS_MAX_COUNT = 10_000
"""Whose descriptors are remembered."""
_HANDSHAKE_FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)
KEEPALIVE_IDLE_S, KEEPALIVE_EVERY_S, KEEPALIVE_COUNT = 60, 30, 3


def new_context() -> Context:
    """A context with room for the sockets of a large cluster."""
    context: Context = zmq.Context()
    context.set(zmq.MAX_SOCKETS, SOCKETS_MAX_COUNT)
    return context


def new_socket(context: Context, kind: int, *, send_max: int, receive_max: int, linger_ms: int = LINGER_MS) -> Socket:
    """A socket with the options that all have.

    Args:
        kind: `zmq.ROUTER`, ...
        send_max, receive_max: frames that may wait per connection.
    """
    made = context.socket(kind)
    for option, value in (
        (zmq.LINGER, linger_ms),
        (zmq.SNDHWM, send_max),
        (zmq.RCVHWM, receive_max),
        (zmq.MAXMSGSIZE, MESSAGE_MAX_BYTES),
        (zmq.HANDSHAKE_IVL, HANDSHAKE_MS),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_IDLE_S),
        (zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_EVERY_S),
        (zmq.TCP_KEEPALIVE_CNT, KEEPALIVE_COUNT),
    ):
        made.setsockopt(option, value)
    return made


def bind(socket: Socket, endpoint: str, what: str) -> str:
    """Listen.

    Args:
        what: is listened for; begins the error.

    Returns:
        The endpoint, with the port that the system chose.

    Raises:
        BindFailed: the address is in use, or not of this host.
    """
    socket.setsockopt(zmq.BACKLOG, BACKLOG)
    socket.setsockopt(zmq.IPV6, 1 if "[" in endpoint else 0)
    try:
        socket.bind(endpoint)
    except zmq.ZMQError as error:
        reason = error.strerror or str(error)
        raise BindFailed(f"{what} {endpoint}: {reason}; choose another port, or port 0 for a free one") from error
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)


def connect(socket: Socket, endpoint: str, rng: Random) -> bool:
    """Connect in the background, and again whenever the connection is lost.

    Returns:
        False if there can be no such endpoint.
    """
    for option, value in (
        (zmq.RECONNECT_IVL, rng.randint(*RECONNECT_MS)),  # libzmq spreads it only where there is no maximum
        (zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS),
        (zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS),
        (zmq.TCP_MAXRT, UNHEARD_MS),
        (zmq.IPV6, 1 if "[" in endpoint else 0),
    ):
        socket.setsockopt(option, value)
    try:
        socket.connect(endpoint)
    except zmq.ZMQError:
        return False
    return True


def monitor(
    context: Context, watched: WatchedSocket, endpoint: str, events: int, read: Callable[[Socket], None]
) -> WatchedSocket:
    """Start reading the connection events of a socket through an inproc endpoint, on the running loop."""
    with watched.access() as socket:
        socket.monitor(endpoint, events)
    pair = context.socket(zmq.PAIR)
    pair.setsockopt(zmq.RCVHWM, 0)  # with a limit, libzmq's I/O thread would wait for a blocked loop
    pair.setsockopt(zmq.LINGER, 0)
    pair.connect(endpoint)
    reader = WatchedSocket(pair, read)
    reader.start()
    return reader


class Complaints:
    """Tells when whoever listens refuses a handshake, or speaks another way; on the running loop.

    Args:
        socket: connects somewhere, later.
        hear: called with what is wrong, for people.
        lost: called when a connection that was up is lost.
    """

    _numbers = itertools.count()

    def __init__(
        self,
        context: Context,
        socket: WatchedSocket,
        hear: Callable[[str], None],
        lost: Callable[[], None] | None = None,
    ) -> None:
        self._hear = hear
        self._lost = lost
        self._watched = socket
        endpoint = f"inproc://zhero-complaints-{next(self._numbers)}"
        events = _HANDSHAKE_FAILED | (zmq.EVENT_DISCONNECTED if lost is not None else 0)
        self._monitor = monitor(context, socket, endpoint, events, self._read)

    def close(self) -> None:
        """Stop monitoring. Call this before the socket is closed."""
        with self._watched.access() as socket:
            socket.disable_monitor()
        self._monitor.close()

    def _read(self, socket: Socket) -> None:
        event, value = struct.unpack("=hi", read_parts(socket, 2)[0])
        if event == zmq.EVENT_DISCONNECTED:
            if self._lost is not None:
                self._lost()
            return
        if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and value == errno.EAGAIN:
            return  # silence
        if value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
            self._hear("one of the two encrypts and the other does not: give both the same secret")
        else:
            self._hear("it holds another secret, or is no node")


class Drops:
    """Counts what was dropped: why -> how often. Bound: one entry per reason that stands in the code."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def __call__(self, why: str) -> None:
        self.counts[why] = self.counts.get(why, 0) + 1


def read_parts(socket: Socket, parts_max: int) -> list[bytes]:
    """One message; parts beyond `parts_max` are read and thrown away, all but one that shows that they were there.

    Raises:
        zmq.Again: there is none.
    """
    parts = [socket.recv(zmq.NOBLOCK)]
    while socket.getsockopt(zmq.RCVMORE):
        part = socket.recv()
        if len(parts) <= parts_max:
            parts.append(part)
    return parts


class Messages:
    """Messages of a socket, one after the other. A message of very many parts keeps nobody waiting: those beyond the
    limit are thrown away, some at each call, and whoever sent it is cut off.

    Args:
        parts_max: one part beyond it shows that there were more.
        inflow: is told of each message, by the connection that it came from; the first part says which that is.
        named: whether to look who has proved to be at the other end of each message.

    Attributes:
        user: who that was, of the last message; "": nobody.

    State: routing id -> descriptor of its connection; bound: `CONNECTIONS_MAX_COUNT`, beyond which all are asked anew.
    """

    def __init__(self, parts_max: int, inflow: Inflow | None = None, *, named: bool = False) -> None:
        self._parts_max = parts_max
        self._inflow = inflow
        self._named = named
        self._descriptors: dict[bytes, int] = {}
        self._descriptor = -1  # of the last message
        self._has_rest = False
        self.user = ""

    def read(self, socket: Socket) -> list[bytes]:
        """The next one; empty where there was only the rest of one to throw away.

        Raises:
            zmq.Again: there is none.
        """
        if self._has_rest:
            self._skip(socket)
            return []
        inflow = self._inflow
        first = socket.recv(zmq.NOBLOCK)
        parts = [first]
        self._descriptor = descriptor = self._descriptors.get(first, -1)
        asks = self._named or (inflow is not None and descriptor < 0)
        self.user = ""
        while socket.getsockopt(zmq.RCVMORE):
            if len(parts) > self._parts_max:
                self._has_rest = True
                break
            if asks:
                part = socket.recv(copy=False)
                parts.append(part.bytes)
                self.user = _user_of(part) if self._named else ""
                self._descriptor = descriptor = int(part.get(zmq.SRCFD))
            else:
                parts.append(socket.recv())
        if inflow is not None:
            if asks:
                if len(self._descriptors) >= CONNECTIONS_MAX_COUNT:
                    self._descriptors.clear()
                self._descriptors[first] = descriptor
            inflow.read(descriptor)
        return parts

    def _skip(self, socket: Socket) -> None:
        for _ in range(SKIPPED_COUNT):
            socket.recv()
            if not socket.getsockopt(zmq.RCVMORE):
                self._has_rest = False
                return
        if self._inflow is not None:
            self._inflow.condemn(self._descriptor)


def _user_of(part: zmq.Frame) -> str:
    """What the gate said of the connection."""
    try:
        return str(part.get("User-Id"))
    except (zmq.ZMQError, UnicodeDecodeError):
        return ""


def encoded(frame: Frame, tag: bytes, drop: Callable[[str], None]) -> Iterable[bytes]:
    """A frame as bytes; one that is too large as several, with one message each; what can't be sent is left out."""
    try:
        return (wire.encode(frame, tag),)
    except wire.WireInvalid:
        return _one_by_one(frame, tag, drop)


def _one_by_one(frame: Frame, tag: bytes, drop: Callable[[str], None]) -> Iterator[bytes]:
    single = [Frame(frame.sender, frame.to, [message], [], 0, frame.ack) for message in frame.messages]
    single += [
        Frame(frame.sender, frame.to, [], [message], frame.first + place, frame.ack)
        for place, message in enumerate(frame.numbered)
    ]
    for one in single:
        try:
            yield wire.encode(one, tag)
        except wire.WireInvalid:
            drop("can't be sent")
