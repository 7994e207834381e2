"""The sockets that publish this node's heartbeats and receive the heartbeats of all other members.

Heartbeats are sent on a PUB socket, which drops messages if a subscriber is slow or not yet connected. Such a loss is
harmless, because heartbeats are repeated twice a second. No other messages use this socket.

A SUB socket receives the heartbeats. When a member is killed, this socket reports the lost connection within
milliseconds. A lost connection does not prove that the member has died: a proxy, a network fault or a lack of file
descriptors can also cause it.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from functools import partial
from random import Random

import zmq

from zhero._model.codec import frames as wire
from zhero._model.schema.gossip import Heartbeat
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame

from ..discovery.secrets import Keyring
from .authenticator import Authenticator
from .inflow import SUBSCRIBER_MAX_BYTES, Inflow
from .nonblocking import CALLS, Socket
from .sockets import (
    WRONG_IDENTITY,
    DropCounter,
    MessageReader,
    ZmqContext,
    bind,
    connect,
    monitor,
    new_socket,
    read_parts,
)
from .watched import WatchedSocket

LOSS_REPORT_INTERVAL_S = 0.25
"""Minimum time between two "connection lost" reports for one endpoint. A report that comes sooner is delayed."""
# A wake-up costs several times as much as reading a heartbeat.
BATCH_INTERVAL_S = 0.1
"""Maximum time for which a heartbeat waits, so that the node can read it together with others."""
BATCH_MAX_COUNT = 1_000
"""Maximum number of heartbeats that are read in one batch. The rest are read later."""
SENDER_PREFIX_BYTES = 47
"""Length of the prefix that identifies the sender of a heartbeat. All heartbeats of one node have the same prefix."""
_SUBSCRIBER_BACKLOG_MAX_COUNT = 8
"""Maximum number of queued messages to or from one subscriber. libzmq drops further heartbeats for that subscriber."""
_QUEUED_HEARTBEATS_MAX_COUNT = 10_000
"""Maximum number of unread heartbeats. libzmq drops further ones."""


class HeartbeatPublisher:
    """The PUB socket for heartbeats. One thread creates it, and a single other thread then uses and closes it.

    Args:
        tag: The bytes that identify the cluster in every frame.
        keyring: The keys with which subscribers may connect.
        authenticator: Authenticates the subscribers, and counts the denied connections.

    Attributes:
        endpoint: The bound address, with the actual port.

    Raises:
        BindFailed: The address is in use.
    """

    def __init__(
        self, context: ZmqContext, tag: bytes, endpoint: str, keyring: Keyring, authenticator: Authenticator
    ) -> None:
        self._tag = tag
        self._socket = new_socket(
            context,
            zmq.PUB,
            send_max=_SUBSCRIBER_BACKLOG_MAX_COUNT,
            receive_max=_SUBSCRIBER_BACKLOG_MAX_COUNT,
            linger_ms=0,
        )
        keyring.configure_server(self._socket)
        error_prefix = (
            "a node needs a second port for heartbeats (the configured port plus 1, or else any free port), but "
            "can't publish heartbeats at"
        )
        try:
            with authenticator.watching(self._socket, Inflow(SUBSCRIBER_MAX_BYTES)):
                self.endpoint = bind(self._socket, endpoint, error_prefix)
        except BaseException:
            self._socket.close(0)
            raise

    def publish(self, frame: Frame) -> None:
        """Send a frame to all subscribers without blocking."""
        with contextlib.suppress(zmq.Again):
            CALLS.send(self._socket, wire.encode(frame, self._tag))

    def close(self) -> None:
        self._socket.close(0)


class HeartbeatSubscriber:
    """The SUB socket that receives the heartbeats of other members, on the running event loop.

    Args:
        tag: The bytes that identify the cluster in every frame.
        keyring: The keys for connecting to members.
        on_frame: Called with each heartbeat frame and a flag that is true if more frames follow.
        on_lost: Called with a member's incarnation when the connection to that member is lost.
        key_id: The socket accepts heartbeats only from the holder of this key. It is "" if all nodes share a secret.
    """

    def __init__(
        self,
        context: ZmqContext,
        tag: bytes,
        keyring: Keyring,
        rng: Random,
        drop: DropCounter,
        on_frame: Callable[[Frame, bool], None],
        on_lost: Callable[[Incarnation], None],
        key_id: str = "",
    ) -> None:
        self._key_id = key_id
        self._tag = tag
        self._keyring = keyring
        self._rng = rng
        self._drop = drop
        self._on_frame = on_frame
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        self._endpoint_of: dict[Incarnation, str] = {}
        # Several incarnations share an endpoint after a restart on the same port.
        self._incarnations_at: dict[str, list[Incarnation]] = {}
        self._loss_reported_at: dict[str, float] = {}
        self._loss_timers: dict[str, asyncio.TimerHandle] = {}
        self._reader = MessageReader(1)
        self._read_at = self._catch_up_at = -math.inf  # the last read, and the next call of `catch_up`
        socket = new_socket(context, zmq.SUB, send_max=0, receive_max=_QUEUED_HEARTBEATS_MAX_COUNT, linger_ms=0)
        socket.setsockopt(zmq.SUBSCRIBE, b"")
        self._socket = WatchedSocket(socket, self._read, delay_s=self._batch_delay_s)
        # The monitor's queue has no limit, so that libzmq never waits for a blocked event loop. The queue holds one
        # event per lost connection.
        self._monitor = monitor(context, self._socket, zmq.EVENT_DISCONNECTED, self._read_event)
        self._socket.start()

    def connect(self, incarnation: Incarnation, endpoint: str, key: str = "") -> None:
        """Subscribe to a member's heartbeats, or update its endpoint. `key` is its `MemberInfo.secret_id`."""
        if self._endpoint_of.get(incarnation) == endpoint:
            return
        self.disconnect(incarnation)
        with self._socket.access() as socket:
            if endpoint in self._incarnations_at:
                # A new process may listen there, and the next automatic reconnect may be seconds away.
                socket.disconnect(endpoint)
            self._keyring.configure_client(socket, key)
            if not connect(socket, endpoint, self._rng):
                self._drop("bad endpoint")
                return
        self._endpoint_of[incarnation] = endpoint
        self._incarnations_at.setdefault(endpoint, []).append(incarnation)

    def disconnect(self, incarnation: Incarnation) -> None:
        endpoint = self._endpoint_of.pop(incarnation, None)
        if endpoint is None:
            return
        incarnations = self._incarnations_at[endpoint]
        incarnations.remove(incarnation)
        # Keep the connection open while another incarnation at the same endpoint still needs it.
        if not incarnations:
            del self._incarnations_at[endpoint]
            self._loss_reported_at.pop(endpoint, None)
            timer = self._loss_timers.pop(endpoint, None)
            if timer is not None:
                timer.cancel()
            with self._socket.access() as socket:
                socket.disconnect(endpoint)

    def catch_up(self, next_in_s: float | None = None) -> None:
        """Read all waiting heartbeats immediately. `next_in_s` is the time until the next call, if that is known."""
        if next_in_s is not None:
            self._catch_up_at = self._loop.time() + next_in_s
        self._socket.drain()

    def _batch_delay_s(self) -> float:
        now = self._loop.time()
        if now - BATCH_INTERVAL_S < self._catch_up_at < now + BATCH_INTERVAL_S:
            return BATCH_INTERVAL_S  # `catch_up` comes first
        return self._read_at + BATCH_INTERVAL_S - now

    def close(self) -> None:
        for timer in self._loss_timers.values():
            timer.cancel()
        with self._socket.access() as socket:
            socket.disable_monitor()
        self._monitor.close()
        self._socket.close()
        self._endpoint_of.clear()
        self._incarnations_at.clear()

    def _read(self, socket: Socket) -> None:
        """Read the heartbeats that have arrived, and deliver only the latest heartbeat from each member."""
        # After this process has stalled, the TCP buffers hold many old heartbeats. Acting on them would make the node
        # send queries about cluster changes that are long over.
        latest_by_sender: dict[bytes, bytes] = {}
        try:
            for _ in range(BATCH_MAX_COUNT):
                parts = self._reader.read(socket)
                if len(parts) == 1:
                    latest_by_sender[parts[0][:SENDER_PREFIX_BYTES]] = parts[0]
                elif parts:
                    self._drop("extra parts")
        except zmq.Again:
            if not latest_by_sender:
                raise
        self._read_at = self._loop.time()
        for number, data in enumerate(latest_by_sender.values(), 1):
            self._deliver(data, number < len(latest_by_sender))

    def _deliver(self, data: bytes, more: bool) -> None:
        try:
            frame = wire.decode(data, self._tag)
        except wire.WireError as error:
            self._drop(type(error).__name__)
            return
        if not self._keyring.is_authorized(frame.sender.node, self._key_id):
            self._drop(WRONG_IDENTITY)
        elif (
            frame.to is None
            and not frame.reliable
            and all(isinstance(message, Heartbeat) for message in frame.messages)
        ):
            self._on_frame(frame, more)
        else:
            self._drop("no beat")

    def _read_event(self, socket: Socket) -> None:
        """Read one disconnect event from the socket monitor, and report the lost connection through `on_lost`."""
        endpoint = read_parts(socket, 2)[-1].decode(errors="replace")
        if endpoint not in self._incarnations_at or endpoint in self._loss_timers:
            return
        wait_s = self._loss_reported_at.get(endpoint, 0.0) + LOSS_REPORT_INTERVAL_S - self._loop.time()
        if wait_s <= 0:
            self._report_loss(endpoint)
        else:
            self._loss_timers[endpoint] = self._loop.call_later(wait_s, partial(self._report_loss, endpoint))

    def _report_loss(self, endpoint: str) -> None:
        self._loss_timers.pop(endpoint, None)
        self._loss_reported_at[endpoint] = self._loop.time()
        self._socket.drain()  # heartbeats from before the loss must not count as signs that the member is still alive
        for incarnation in list(self._incarnations_at.get(endpoint, ())):
            self._on_lost(incarnation)


# --- heartbeat times --------------------------------------------------------------------------------------------------
# When nodes publish and read heartbeats.
#
# Waking up is most of the cost of an idle node. All nodes therefore publish at the same wall clock times, which are the
# multiples of the heartbeat interval. A moment later, each node wakes up once to read all heartbeats and to do its
# other periodic work.
#
# No guarantee depends on the wall clock. A heartbeat that arrives at another time costs one more wake-up, and a clock
# that jumps does not lengthen the interval.

READ_DELAY_S = 0.04
"""The time between publishing heartbeats and reading them."""
EARLY_S = max(0.005, 2 * time.get_clock_info("monotonic").resolution)
"""How much too early a timer may fire and still count as punctual.

asyncio fires a timer up to one step of its clock early, and the wall clock can be another step behind.
"""


def seconds_until_publish(interval_s: float) -> float:
    """Return the time until all nodes next publish their heartbeats."""
    return _seconds_until_multiple(time.time(), interval_s)


def seconds_until_read(interval_s: float) -> float:
    """Return the time until an idle node next wakes up, for work that repeats every `interval_s`."""
    return _seconds_until_multiple(time.time() - READ_DELAY_S, interval_s)


def _seconds_until_multiple(now_s: float, interval_s: float) -> float:
    return interval_s - (now_s + EARLY_S) % interval_s + EARLY_S
