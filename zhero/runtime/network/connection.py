"""Speaking to one node: frames out, and frames back on the same connection.

A DEALER, living on the loop of its owner: watched by its descriptor and drained with plain non-blocking calls, as the
inbox of a node is (`transport`), and for the same reasons. libzmq connects in the background and again after a loss;
what is sent meanwhile waits, or is lost. So nothing here says that a frame has arrived: the answer does.

Nothing that arrives can raise: bytes that are no frame, and frames of or for another life, are dropped.

Bounds: `FRAME_MAX_BYTES` a frame; libzmq's own queues by high-water marks.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import zmq

from ...cluster.secrets import PLAIN, Keyring
from ...codec import frames as wire
from ...core.schema.messages import Frame, Message
from ...core.schema.values import Life
from ...errors import NotReached
from .sockets import MESSAGE_MAX_BYTES, Complaints, Context
from .watched import Socket, WatchedSocket

_HANDSHAKE_MS = 5_000
_RECONNECT_MS = 50
_RECONNECT_MAX_MS = 1_000
_QUEUED_FRAMES_MAX = 10_000
_GATHERED_MAX = 100
"""Messages of `send_soon` in one frame; the next ones are another."""


class Connection:
    """A DEALER to one node, on the running loop.

    Args:
        context: that the socket belongs to.
        endpoint: of the node.
        me: who speaks.
        tag: of the cluster.
        keyring: what nodes are spoken to with.
        key: names the one of it that this node listens with.

    Attributes:
        peer: whom to speak to and hear; None: not known yet, so anybody at that endpoint.

    Raises:
        NotReached: there can be no such endpoint.
    """

    def __init__(
        self, context: Context, endpoint: str, me: Life, tag: bytes, keyring: Keyring = PLAIN, key: str = ""
    ) -> None:
        self.peer: Life | None = None
        self.endpoint = endpoint
        self._me = me
        self._tag = tag
        self._loop = asyncio.get_running_loop()
        self._gathered: list[Message] = []  # until the next turn of the loop
        self._closed = False
        self._lost: Callable[[], None] | None = None
        self._keyring, self._key = keyring, key
        socket = context.socket(zmq.DEALER)
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.MAXMSGSIZE, MESSAGE_MAX_BYTES),
            (zmq.HANDSHAKE_IVL, _HANDSHAKE_MS),
            (zmq.RECONNECT_IVL, _RECONNECT_MS),
            (zmq.RECONNECT_IVL_MAX, _RECONNECT_MAX_MS),
            (zmq.SNDHWM, _QUEUED_FRAMES_MAX),
            (zmq.RCVHWM, _QUEUED_FRAMES_MAX),
            (zmq.TCP_KEEPALIVE, 1),
            (zmq.IPV6, 1 if "[" in endpoint else 0),
        ):
            socket.setsockopt(option, value)
        keyring.speak(socket, key)
        self._socket = WatchedSocket(socket, self._read)
        self._complaints = Complaints(context, self._socket, lambda why: self._refuse(why), self._on_lost)
        try:
            with self._socket.access() as socket:
                socket.connect(endpoint)
        except zmq.ZMQError as error:
            self._complaints.close()
            self._socket.close(0)
            raise NotReached(f"{endpoint}: {error.strerror or error}") from error

    def open(
        self,
        hear: Callable[[Frame], None],
        refuse: Callable[[str], None],
        lost: Callable[[], None] | None = None,
    ) -> None:
        """Call `hear` with each frame of the peer, `refuse` when it speaks for another cluster or version, `lost` when
        a connection was up and is not any more; it is tried again all the while.
        """
        self._hear, self._refuse, self._lost = hear, refuse, lost
        self._socket.start()

    def close(self, linger_ms: int) -> None:
        """End it; what has been said gets that long to leave."""
        self._send_gathered()
        self._closed = True
        self._complaints.close()
        self._socket.close(linger_ms)

    def send(self, messages: list[Message]) -> None:
        """Say something; what does not leave at once is lost, and repeated by whoever needs it.

        Raises:
            WireInvalid: it is too large for a frame.
        """
        if self._gathered:
            self._send_gathered()
        data = wire.encode(Frame(self._me, self.peer, messages), self._tag)
        with contextlib.suppress(zmq.Again):
            self._socket.send(data)

    def send_soon(self, message: Message) -> None:
        """The same for a small message, in one frame with others of this turn, and before all later ones."""
        if not self._gathered:
            self._loop.call_soon(self._send_gathered)
        self._gathered.append(message)
        if len(self._gathered) == _GATHERED_MAX:
            self._send_gathered()

    def _send_gathered(self) -> None:
        gathered, self._gathered = self._gathered, []
        if gathered:
            with contextlib.suppress(wire.WireInvalid):  # they are lost, and each is repeated alone
                self.send(gathered)

    def _on_lost(self) -> None:
        if self._lost is not None and not self._closed:
            self._lost()

    def _read(self, socket: Socket) -> None:
        data = socket.recv(zmq.NOBLOCK)
        try:
            frame = wire.decode(data, self._tag)
        except wire.WireInvalid:
            return
        except wire.WireError as error:
            self._refuse(str(error))
            return
        vouched = self._keyring.vouches(frame.sender.node, self._key)
        if vouched and frame.to in (None, self._me) and self.peer in (None, frame.sender):
            self._hear(frame)
