"""A client's connection to one node. Requests and replies use the same DEALER socket.

libzmq connects in the background and reconnects after a loss. Frames that are sent in the meantime are queued or lost,
so only a reply proves that a frame has arrived.

Incoming data never raises an exception: invalid bytes, and frames from or for another process, are dropped. A frame
is limited to `FRAME_MAX_BYTES`, and larger payloads travel in chunks (see `exchange.py`). libzmq's queues are limited
by high-water marks.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable
from typing import Any

import zmq

from zhero._model.codec import frames as wire
from zhero._model.codec import packets
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, Message
from zhero._model.schema.requests import Answer, Enqueue, Hello
from zhero._system.errors import NotReached
from zhero._version import __version__

from ..discovery.secrets import PLAIN, Keyring
from ..payload_registry import PayloadRegistry
from .exchange import PayloadExchange
from .large_messages import large_params, shard_name_of
from .nonblocking import CALLS, Socket
from .sockets import HandshakeMonitor, ZmqContext, new_socket
from .watched import WatchedSocket

_RECONNECT_MS = 50
_RECONNECT_MAX_MS = 1_000
_QUEUED_FRAMES_MAX = 10_000
_BATCH_MAX_COUNT = 100
"""Maximum number of messages that `send_soon` puts into one frame."""
HELLO = Hello(can_fetch_payloads=True, release=__version__)


class ClientConnection:
    """A DEALER socket that is connected to one node and read on the running event loop.

    Args:
        local: The client's own incarnation, used as the sender of frames.
        tag: The bytes that identify the cluster in every frame.
        key: The id of the encryption key that the node uses.

    Attributes:
        peer: The node's latest incarnation. While it is None, frames from any node at the endpoint are accepted.

    Raises:
        NotReached: The endpoint is invalid.
    """

    def __init__(
        self,
        context: ZmqContext,
        endpoint: str,
        local: Incarnation,
        tag: bytes,
        keyring: Keyring = PLAIN,
        key: str = "",
    ) -> None:
        self.peer: Incarnation | None = None
        self.endpoint = endpoint
        self._local = local
        self._tag = tag
        self._loop = asyncio.get_running_loop()
        self._batch: list[Message] = []  # sent in the next loop iteration
        self._is_closed = False
        self._on_lost: Callable[[], None] | None = None
        self._on_rejoined: Callable[[], None] | None = None
        self._keyring, self._key = keyring, key
        self._exchange = PayloadExchange(
            tag,
            local,
            PayloadRegistry(),
            lambda peer, data: self._send_encoded(data),
            lambda frame: self._on_frame(frame),
            lambda reason: None,
        )
        self._uploads: dict[str, asyncio.Lock] = {}  # by task, while it has enqueue calls that wait for an upload
        self._upload_counts = Counter[str]()
        socket = new_socket(
            context, zmq.DEALER, send_max=_QUEUED_FRAMES_MAX, receive_max=_QUEUED_FRAMES_MAX, linger_ms=0
        )
        socket.setsockopt(zmq.RECONNECT_IVL, _RECONNECT_MS)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, _RECONNECT_MAX_MS)
        socket.setsockopt(zmq.IPV6, 1 if "[" in endpoint else 0)
        keyring.configure_client(socket, key)
        self._socket = WatchedSocket(socket, self._read)
        self._monitor = HandshakeMonitor(
            context, self._socket, lambda reason: self._on_rejected(reason), self._handle_disconnect
        )
        try:
            with self._socket.access() as socket:
                socket.connect(endpoint)
        except zmq.ZMQError as error:
            self._monitor.close()
            self._socket.close(0)
            raise NotReached(f"{endpoint}: {error.strerror or error}") from error

    def open(
        self,
        on_frame: Callable[[Frame], None],
        on_rejected: Callable[[str], None],
        on_lost: Callable[[], None] | None = None,
        on_rejoined: Callable[[], None] | None = None,
    ) -> None:
        """Start reading from the socket.

        Args:
            on_frame: Called with each frame from the node.
            on_rejected: Called with the reason if the node has another cluster name, version or secret.
            on_lost: Called when an established connection is lost. libzmq keeps trying to reconnect.
            on_rejoined: Called when the node has a new incarnation. It has ignored the frames for the old one since.
        """
        self._on_frame, self._on_rejected, self._on_lost = on_frame, on_rejected, on_lost
        self._on_rejoined = on_rejoined
        self._socket.start()

    def close(self, linger_ms: int) -> None:
        """Close the connection, and give queued frames up to `linger_ms` to be sent."""
        self._send_batch()
        self._is_closed = True
        self._exchange.close()
        self._monitor.close()
        self._socket.close(linger_ms)

    def send(self, messages: list[Message]) -> None:
        """Send messages in one frame. If the queue is full the frame is dropped, and the caller has to retry.

        Raises:
            WireInvalid: The messages are too large for a frame.
        """
        if self._batch:
            self._send_batch()
        for data in self._exchange.encode(Frame(self._local, self.peer, messages)):
            self._send_encoded(data)

    def _send_encoded(self, data: bytes) -> None:
        if not self._is_closed:
            with contextlib.suppress(zmq.Again):
                self._socket.send(data)

    async def upload(self, call: Enqueue, answer: asyncio.Future[Answer]) -> None:
        """Copy the large arguments of a call to the node, so that the call's time limit need not cover the transfer.

        The calls of one task return in the order in which they were made, even if only some have large arguments.

        Args:
            answer: The future of the call. The upload ends early if this future is done.
        """
        values, task = large_params(call), call.task
        if self.peer is None or not (values or task in self._uploads):
            return
        self._upload_counts[task] += 1
        try:
            async with self._uploads.setdefault(task, asyncio.Lock()):
                for value in values:
                    if self._is_closed or answer.done():
                        break
                    self.send([HELLO])  # A stopping node notifies only the clients that have recently sent a message.
                    preload = asyncio.ensure_future(self._exchange.preload(self.peer, value, shard_name_of(call), task))
                    try:
                        endings: list[asyncio.Future[Any]] = [preload, answer]
                        await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
                    finally:
                        preload.cancel()
        finally:
            self._upload_counts[task] -= 1
            if not self._upload_counts[task]:
                del self._upload_counts[task], self._uploads[task]

    def send_soon(self, message: Message) -> None:
        """Queue a small message. All messages that are queued in one event loop iteration are sent in a single frame.

        Messages keep their order, even if calls to `send` and `send_soon` are mixed.
        """
        if not self._batch:
            self._loop.call_soon(self._send_batch)
        self._batch.append(message)
        if len(self._batch) == _BATCH_MAX_COUNT:
            self._send_batch()

    def _send_batch(self) -> None:
        batch, self._batch = self._batch, []
        if batch:
            with contextlib.suppress(wire.WireInvalid):  # the batch is lost, and each message is retried separately
                self.send(batch)

    def _handle_disconnect(self) -> None:
        if self._on_lost is not None and not self._is_closed:
            self._on_lost()

    def _read(self, socket: Socket) -> None:
        data, _ = CALLS.receive(socket)
        try:
            item = (packets.decode if data.startswith(packets.HEADER) else wire.decode)(data, self._tag)
        except wire.WireInvalid:
            return
        except wire.WireError as error:
            self._on_rejected(str(error))
            return
        if not self._keyring.is_authorized(item.sender.node, self._key):
            return
        if (peer := self.peer) is not None and peer != item.sender:
            if not peer.is_same_process(item.sender) or item.sender < peer:
                return
            self.peer = item.sender
            if self._on_rejoined is not None:
                self._on_rejoined()
        if isinstance(item, packets.Packet):
            self._exchange.handle(item)
        elif item.to in (None, self._local) and (frame := self._exchange.admit(item, len(data))) is not None:
            self._on_frame(frame)
