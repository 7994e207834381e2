"""A simulated network that carries frames like ZeroMQ, but loses slightly more of them.

An endpoint belongs to an address, and several processes may use an address one after another.

A `SimChannel` carries one process's frames to an endpoint. While no process listens there, the channel queues the
frames, and it delivers them to the next listener even if that is a different process. When the connection breaks, some
frames in flight are lost and the rest are resent over the next connection.

A `SimSubscription` carries the heartbeats published at an endpoint. It takes a while to connect, and it drops
heartbeats before it is connected, when too many are in flight, and at random.

Every frame passes through the real codec. Bytes that do not decode are counted and dropped, as on a real node.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import Protocol

from zhero._model.codec import frames as wire
from zhero._model.schema.members import Incarnation, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._system.errors import ZheroError

from ..trace import InvariantViolation
from .routes import SimPipe, SimRoutes, WirePayload

CHANNEL_MAX_COUNT = 1_000
"""The maximum number of frames queued or in flight on one channel. Further frames are dropped."""
HEARTBEATS_MAX_COUNT = 30
"""The maximum number of heartbeats in flight to one subscriber. Further heartbeats are dropped.

The limit is low on purpose, so that simulations of long network outages also test dropped heartbeats.
"""
LINGER_US = 200_000
_DIAL_US = (200, 10_000)
_REDIAL_US = (100_000, 400_000)
_SLOW_JOIN_US = 300_000
_FIRST_PORT = 7040
_PROBE_US = 1_000_000
_HINT_US = (100, 50_000)
_LATE_HINT_US = 5_000_000


class SimProcess(Protocol):
    """The interface of a simulated process that the simulated network uses."""

    @property
    def address(self) -> str:
        """The host name of the process in the simulated network, such as "web-1"."""
        ...

    @property
    def is_paused(self) -> bool:
        """Whether the whole process is suspended, so that it cannot even complete a handshake."""
        ...

    def receive(self, frame: Frame) -> None: ...


def endpoint_of(address: str, machine: int | None = None, *, is_heartbeat: bool = False) -> str:
    """Return an endpoint of an address such as "web-1".

    With `machine`, the engines see that the addresses on that machine have one host, and tell them apart by the port.
    """
    if machine is None:
        return f"tcp://{address}:{_FIRST_PORT + is_heartbeat}"
    return f"tcp://machine-{machine}:{_FIRST_PORT + 2 * int(address.removeprefix('web-')) + is_heartbeat}"


def address_of(endpoint: str) -> str:
    """Return the address that has an endpoint, such as "web-1" for "tcp://web-1:7040"."""
    host, _, port = endpoint.removeprefix("tcp://").partition(":")
    return f"web-{(int(port) - _FIRST_PORT) // 2}" if host.startswith("machine-") else host


class SimNetwork:
    """All listeners and connections of one simulation."""

    def __init__(self, routes: SimRoutes, cluster: str, coverage: Counter[str]) -> None:
        self.routes = routes
        self.coverage = coverage
        self.garbage_count = 0
        self.lost_count = 0
        self.advertised: dict[str, None] = {}  # endpoints behind proxies, where a refused connection proves nothing
        self.hosts: dict[str, int] = {}  # address -> host number
        self.broken_at_us: dict[tuple[str, str], list[int]] = {}  # sorted address pair -> times of broken connections
        self._tag = wire.cluster_tag(cluster)
        self._listeners: dict[str, SimProcess] = {}
        self._channels: list[SimChannel] = []
        self._subscriptions: list[SimSubscription] = []
        # Id of a process -> sender -> channel last used.
        self._reply_channels: dict[int, dict[Incarnation, SimChannel]] = {}

    # --- processes ------------------------------------------------------------------------------------------------

    def listen(self, endpoint: str, process: SimProcess) -> None:
        self._listeners[endpoint] = process

    def listener(self, endpoint: str) -> SimProcess | None:
        return self._listeners.get(endpoint)

    def remove_process(self, process: SimProcess, *, killed: bool) -> None:
        """Disconnect a process from the simulated network after the process has exited.

        Frames that the process has already sent can still arrive. If the process was killed, some of them are lost.
        """
        for endpoint in [endpoint for endpoint, listener in self._listeners.items() if listener is process]:
            del self._listeners[endpoint]
        self._reply_channels.pop(id(process), None)
        for channel in self._channels[:]:
            if channel.owner is process:
                channel.on_owner_exit(killed=killed)
            elif channel.listener is process:
                channel.break_connection()
        for subscription in self._subscriptions[:]:
            if subscription.owner is process:
                subscription.close()
            elif subscription.publisher is process:
                subscription.break_connection()

    def break_connections(self, first: str, second: str) -> None:
        """Break each connection between the two addresses with a probability of 70 %."""
        pair = (min(first, second), max(first, second))
        self.broken_at_us.setdefault(pair, []).append(self.routes.now_us())
        links: list[SimChannel | SimSubscription] = [*self._channels, *self._subscriptions]
        for link in links:
            if link.connects(first, second) and self.routes.rng.random() < 0.7:
                link.break_connection()

    # --- sending ------------------------------------------------------------------------------------------------------

    def open(
        self,
        owner: SimProcess,
        endpoint: str,
        on_lost: Callable[[], None],
        on_frame: Callable[[Frame], None] | None = None,
    ) -> SimChannel:
        """Open a simulated connection to an endpoint. If `on_frame` is given, it receives the replies."""
        channel = SimChannel(self, owner, endpoint, on_lost, on_frame)
        self._channels.append(channel)
        return channel

    def subscribe(
        self, owner: SimProcess, endpoint: str, on_lost: Callable[[], None], on_frame: Callable[[Frame], None]
    ) -> SimSubscription:
        """Subscribe to the heartbeats published at an endpoint. The subscription takes effect after a delay."""
        subscription = SimSubscription(self, owner, endpoint, on_lost, on_frame)
        self._subscriptions.append(subscription)
        return subscription

    def publish(self, process: SimProcess, frame: Frame) -> None:
        """Send a frame to all subscribers of a process."""
        sent: Frame | None = None
        for subscription in self._subscriptions:
            if subscription.publisher is process:
                sent = self.through_codec(frame) if sent is None else sent
                subscription.write(sent)

    def reply_to_client(self, process: SimProcess, to: Incarnation, frame: Frame) -> None:
        """Send a frame to a client over the channel that the client last used."""
        channel = self._reply_channels.get(id(process), {}).get(to)
        if channel is None or channel.reply_pipe is None:
            self.lost_count += 1
        else:
            channel.reply_pipe.write(self.through_codec(frame))

    def probe(self, owner: SimProcess, endpoint: str, on_result: Callable[[ProbeResult], None]) -> None:
        """Try a plain TCP connect to an endpoint, and pass the result to `on_result`."""
        routes = self.routes
        address = address_of(endpoint)
        if (owner.address, address) in routes.refused:
            self.coverage["probe refused by a firewall"] += 1
            routes.call_later(routes.delay_us(), lambda: on_result(ProbeResult.REFUSED))
            return
        if not routes.reaches_both_ways(owner.address, address):
            self.coverage["probe without an answer"] += 1
            routes.call_later(routes.rng.randint(_PROBE_US // 2, _PROBE_US), lambda: on_result(ProbeResult.UNKNOWN))
            return

        def arrive() -> None:
            refused = endpoint not in self._listeners
            if endpoint in self.advertised:
                refused = routes.rng.random() < 0.5
            self.coverage["probe refused" if refused else "probe accepted"] += 1
            is_same_host = self.hosts.get(owner.address) == self.hosts.get(address)
            on_result(ProbeResult.UNKNOWN if not refused else ProbeResult.GONE if is_same_host else ProbeResult.REFUSED)

        routes.call_later(min(_PROBE_US, 2 * routes.delay_us()), arrive)

    # --- support for channels -----------------------------------------------------------------------------------------

    def through_codec(self, frame: Frame) -> Frame:
        """Encode and decode a frame, and check that the result equals the original."""
        decoded = wire.decode(wire.encode(frame, self._tag), self._tag)
        if decoded != frame:
            raise InvariantViolation(f"encoding and then decoding a frame changed its contents: {frame}")
        return decoded

    def corrupt(self, frame: Frame) -> bytes:
        """Encode a frame, then change, remove or add some bytes."""
        rng = self.routes.rng
        data = bytearray(wire.encode(frame, self._tag))
        offset = rng.randrange(len(data))
        method = rng.randrange(4)
        if method == 0:
            data[offset] ^= 1 << rng.randrange(8)
        elif method == 1:
            del data[offset:]
        elif method == 2:
            data += rng.randbytes(5)
        else:
            data = bytearray(rng.randbytes(offset))
        return bytes(data)

    def arrive(self, channel: SimChannel, listener: SimProcess, payload: WirePayload) -> None:
        """Deliver a frame to the listening process. Raw bytes that cannot be decoded are counted and dropped."""
        frame = payload if isinstance(payload, Frame) else self._read(payload)
        if frame is not None:
            channels = self._reply_channels.setdefault(id(listener), {})
            channels[frame.sender] = channel
            listener.receive(frame)

    def _read(self, data: bytes) -> Frame | None:
        try:
            return wire.decode(data, self._tag)
        except ZheroError:
            self.garbage_count += 1
            return None

    def report_disconnect(self, source: str, target: str, on_lost: Callable[[], None]) -> None:
        """Notify a process that one of its connections has broken. The notification may be prompt, late or lost."""
        rng = self.routes.rng
        chance = rng.random()
        if not self.routes.reaches(source, target) or chance < 0.05:
            self.coverage["disconnect never reported"] += 1
        elif chance < 0.15:
            self.coverage["disconnect reported late"] += 1
            self.routes.call_later(rng.randint(_HINT_US[1], _LATE_HINT_US), on_lost)
        else:
            self.routes.call_later(rng.randint(*_HINT_US), on_lost)

    def forget(self, link: SimChannel | SimSubscription) -> None:
        if isinstance(link, SimChannel):
            self._channels.remove(link)
        else:
            self._subscriptions.remove(link)


class SimChannel:
    """A simulated outgoing socket from one process to an endpoint. It reconnects automatically.

    Attributes:
        listener: The process at the other end of the current connection, or None if there is no connection.
        reply_pipe: The reverse direction of the current connection.
    """

    def __init__(
        self,
        network: SimNetwork,
        owner: SimProcess,
        endpoint: str,
        on_lost: Callable[[], None],
        on_frame: Callable[[Frame], None] | None,
    ) -> None:
        self.owner = owner
        self.endpoint = endpoint
        self.listener: SimProcess | None = None
        self.reply_pipe: SimPipe | None = None
        self._network = network
        self._routes = network.routes
        self._on_lost = on_lost
        self._on_frame = on_frame
        self._waiting: deque[WirePayload] = deque()
        self._pipe: SimPipe | None = None
        self._closed = False
        self._was_up = False
        self._dial_later(_DIAL_US)

    def send(self, frame: Frame) -> None:
        """Send a frame now, or queue it until a process listens at the endpoint."""
        self.send_bytes(self._network.through_codec(frame))

    def send_bytes(self, payload: WirePayload) -> None:
        """Send a frame or raw bytes, or queue them if there is no connection. The payload is not validated."""
        pending_count = len(self._waiting) + (len(self._pipe.in_flight) if self._pipe is not None else 0)
        if self._closed:
            self._network.lost_count += 1
        elif pending_count >= CHANNEL_MAX_COUNT:
            self._network.lost_count += 1
            self._network.coverage["channel full"] += 1
        elif self._pipe is not None:
            self._pipe.write(payload)
        else:
            self._waiting.append(payload)

    def break_connection(self) -> None:
        """Break the connection. Some or all frames in flight are lost, and the rest are queued again."""
        pipe, listener = self._pipe, self.listener
        if pipe is None or listener is None:
            return
        undelivered = pipe.close()
        if self.reply_pipe is not None:
            self.reply_pipe.close()
        lost_count = (
            len(undelivered) if self._routes.rng.random() < 0.5 else self._routes.rng.randint(0, len(undelivered))
        )
        self._network.lost_count += lost_count
        self._waiting.extend(undelivered[lost_count:])
        self._pipe, self.reply_pipe, self.listener = None, None, None
        if not self._closed:
            self._network.report_disconnect(listener.address, self.owner.address, self._on_lost)
            self._dial_later(_REDIAL_US)

    def on_owner_exit(self, *, killed: bool) -> None:
        """Close the channel because its process has exited.

        The channel closes immediately if the process was killed, and after a short delay otherwise.
        """
        if killed:
            self.close()
        else:
            self.linger()

    def linger(self) -> None:
        """Close the channel after a short delay, during which queued frames can still be sent."""
        self._routes.call_later(LINGER_US, self.close)

    def close(self) -> None:
        """Close the channel now. Some frames in flight still arrive."""
        if self._closed:
            return
        self._closed = True
        if self._pipe is not None:
            self._network.lost_count += len(self._pipe.close(self._routes.rng.randint(0, len(self._pipe.in_flight))))
        if self.reply_pipe is not None:
            self.reply_pipe.close()
        self._waiting.clear()
        self._network.forget(self)

    def connects(self, first: str, second: str) -> bool:
        """Return whether the channel currently connects the two addresses."""
        return self.listener is not None and {self.owner.address, self.listener.address} == {first, second}

    def _dial_later(self, range_us: tuple[int, int]) -> None:
        self._routes.call_later(self._routes.rng.randint(*range_us), self._dial)

    def _dial(self) -> None:
        if self._closed or self._pipe is not None:
            return
        listener = self._network.listener(self.endpoint)
        if listener is None or not _can_connect(self._routes, self.owner, listener):
            self._dial_later(_REDIAL_US)
            return
        if self._waiting and self._was_up:
            self._network.coverage["resent after a reconnect"] += 1
        self._was_up = True
        self.listener = listener
        self._pipe = SimPipe(
            self._routes,
            self.owner.address,
            listener.address,
            lambda payload: self._network.arrive(self, listener, payload),
        )
        if self._on_frame is not None:
            self.reply_pipe = SimPipe(self._routes, listener.address, self.owner.address, self._receive_reply)
        while self._waiting:
            self._pipe.write(self._waiting.popleft())

    def _receive_reply(self, payload: WirePayload) -> None:
        if self._on_frame is not None and isinstance(payload, Frame):
            self._on_frame(payload)


class SimSubscription:
    """One process's subscription to the heartbeats published at an endpoint."""

    def __init__(
        self,
        network: SimNetwork,
        owner: SimProcess,
        endpoint: str,
        on_lost: Callable[[], None],
        on_frame: Callable[[Frame], None],
    ) -> None:
        self.owner = owner
        self.endpoint = endpoint
        self.publisher: SimProcess | None = None
        self._network = network
        self._routes = network.routes
        self._on_lost = on_lost
        self._on_frame = on_frame
        self._pipe: SimPipe | None = None
        self._closed = False
        self._dial_later(_DIAL_US)

    def write(self, frame: Frame) -> None:
        """Forward a published heartbeat to the subscriber.

        The heartbeat is dropped if too many heartbeats are in flight. Some heartbeats are also dropped at random.
        """
        if self._pipe is None:
            return
        if len(self._pipe.in_flight) >= HEARTBEATS_MAX_COUNT:
            self._network.coverage["heartbeat queue overflow"] += 1
        elif self._routes.rng.random() < self._routes.network_quality.drop_share:
            self._network.coverage["heartbeat dropped"] += 1
        else:
            self._pipe.write(frame)

    def break_connection(self) -> None:
        """Break the connection, losing some of the heartbeats in flight, and reconnect later."""
        publisher = self.publisher
        if self._pipe is None or publisher is None:
            return
        self._pipe.close(self._routes.rng.randint(0, len(self._pipe.in_flight)))
        self._pipe, self.publisher = None, None
        self._network.report_disconnect(publisher.address, self.owner.address, self._on_lost)
        self._dial_later(_REDIAL_US)

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        if self._pipe is not None:
            self._pipe.close()
        self.publisher = None
        self._network.forget(self)

    def connects(self, first: str, second: str) -> bool:
        """Return whether the subscription currently connects the two addresses."""
        return self.publisher is not None and {self.owner.address, self.publisher.address} == {first, second}

    def _dial_later(self, range_us: tuple[int, int]) -> None:
        self._routes.call_later(self._routes.rng.randint(*range_us), self._dial)

    def _dial(self) -> None:
        """Connect to the publisher. The subscription takes effect after a further delay."""
        if self._closed or self._pipe is not None:
            return
        publisher = self._network.listener(self.endpoint)
        if publisher is None or not _can_connect(self._routes, self.owner, publisher):
            self._dial_later(_REDIAL_US)
            return
        rng = self._routes.rng
        slow_us = rng.randint(0, _SLOW_JOIN_US) if rng.random() < 0.3 else rng.randint(*_DIAL_US)
        self._routes.call_later(slow_us, lambda: self._join(publisher))

    def _join(self, publisher: SimProcess) -> None:
        if self._closed or self._pipe is not None:
            return
        if self._network.listener(self.endpoint) is not publisher:
            self._dial_later(_REDIAL_US)
            return
        self.publisher = publisher
        self._pipe = SimPipe(self._routes, publisher.address, self.owner.address, self._arrive)

    def _arrive(self, payload: WirePayload) -> None:
        if isinstance(payload, Frame):
            self._on_frame(payload)


def _can_connect(routes: SimRoutes, first: SimProcess, second: SimProcess) -> bool:
    """Return whether two processes can complete a handshake now."""
    return not (first.is_paused or second.is_paused) and routes.reaches_both_ways(first.address, second.address)
