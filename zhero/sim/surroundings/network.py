"""A simulated network that carries frames like ZeroMQ, but loses slightly more of them.

An endpoint belongs to an address, and several processes may use an address one after another.

A `SimChannel` carries one process's frames to an endpoint. While no process listens there, the channel queues the
frames, and it delivers them to the next listener even if that is a different process. When the connection breaks, some
frames in flight are lost and the rest are resent over the next connection.

A `SimSubscription` carries the heartbeats published at an endpoint. It takes a while to connect, and it drops
heartbeats before it is connected, when too many are in flight, and at random.

Every frame passes through the real codec. Bytes that do not decode are counted and dropped, as on a real node.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Protocol

from ...codec import frames as wire
from ...core.schema.messages import Frame
from ...core.schema.values import Incarnation, ProbeResult
from ...errors import ZheroError
from ..story import BrokenPromise
from .wires import Load, Pipe, Ways

CHANNEL_MAX_COUNT = 1_000
"""The maximum number of frames queued or in flight on one channel. Further frames are dropped."""
BEATS_MAX_COUNT = 30
"""The maximum number of heartbeats in flight to one subscriber. It is low, so that a long cut reaches it."""
LINGER_US = 200_000
_DIAL_US = (200, 10_000)
_REDIAL_US = (100_000, 400_000)
_SLOW_JOIN_US = 300_000
_PROBE_US = 1_000_000
_HINT_US = (100, 50_000)
_LATE_HINT_US = 5_000_000


class Process(Protocol):
    """A simulated process, as the network sees it."""

    @property
    def place(self) -> str:
        """The name of the address at which the process runs."""
        ...

    @property
    def is_stopped(self) -> bool:
        """Whether the process is paused, so that it cannot even complete a handshake."""
        ...

    def receive(self, frame: Frame) -> None:
        """Handle an incoming frame."""
        ...


def place_of(endpoint: str) -> str:
    """Return the name of the address that an endpoint belongs to."""
    return endpoint.removeprefix("tcp://").partition(":")[0]


class Network:
    """All listeners and connections of one simulation."""

    def __init__(self, ways: Ways, cluster: str, seen: Counter[str]) -> None:
        self.ways = ways
        self.seen = seen
        self.garbage_count = 0
        self.lost_count = 0
        self.advertised: dict[str, None] = {}  # endpoints behind proxies, where a refused connection proves nothing
        self.hosts: dict[str, int] = {}  # address -> host number
        self.losses: dict[tuple[str, str], list[int]] = {}  # sorted address pair -> times of broken connections
        self._tag = wire.cluster_tag(cluster)
        self._listeners: dict[str, Process] = {}
        self._channels: list[Channel] = []
        self._subscriptions: list[Subscription] = []
        self._heard: dict[int, dict[Incarnation, Channel]] = {}  # id of a process -> sender -> channel last used

    # --- processes ------------------------------------------------------------------------------------------------

    def listen(self, endpoint: str, process: Process) -> None:
        """Register a process as the listener at an endpoint."""
        self._listeners[endpoint] = process

    def listener(self, endpoint: str) -> Process | None:
        return self._listeners.get(endpoint)

    def end(self, process: Process, *, killed: bool) -> None:
        """Remove an exited process. Its frames in flight may still arrive, but a kill loses some of them."""
        for endpoint in [endpoint for endpoint, one in self._listeners.items() if one is process]:
            del self._listeners[endpoint]
        self._heard.pop(id(process), None)
        for channel in self._channels[:]:
            if channel.owner is process:
                channel.end(killed=killed)
            elif channel.listener is process:
                channel.lose()
        for subscription in self._subscriptions[:]:
            if subscription.owner is process:
                subscription.close()
            elif subscription.publisher is process:
                subscription.lose()

    def lose(self, one: str, other: str) -> None:
        """Break most connections between two addresses."""
        pair = (min(one, other), max(one, other))
        self.losses.setdefault(pair, []).append(self.ways.now_us())
        links: list[Channel | Subscription] = [*self._channels, *self._subscriptions]
        for link in links:
            if link.joins(one, other) and self.ways.rng.random() < 0.7:
                link.lose()

    # --- sending ------------------------------------------------------------------------------------------------------

    def open(
        self,
        owner: Process,
        endpoint: str,
        on_lost: Callable[[], None],
        hear: Callable[[Frame], None] | None = None,
    ) -> Channel:
        """Open a channel to an endpoint. If `on_frame` is given, it receives the frames sent back on the channel."""
        channel = Channel(self, owner, endpoint, on_lost, hear)
        self._channels.append(channel)
        return channel

    def subscribe(
        self, owner: Process, endpoint: str, on_lost: Callable[[], None], hear: Callable[[Frame], None]
    ) -> Subscription:
        """Subscribe to the heartbeats published at an endpoint. The subscription takes effect after a delay."""
        subscription = Subscription(self, owner, endpoint, on_lost, hear)
        self._subscriptions.append(subscription)
        return subscription

    def publish(self, process: Process, frame: Frame) -> None:
        """Send a frame to all subscribers of a process."""
        sent: Frame | None = None
        for subscription in self._subscriptions:
            if subscription.publisher is process:
                sent = self.through_codec(frame) if sent is None else sent
                subscription.write(sent)

    def answer(self, process: Process, to: Incarnation, frame: Frame) -> None:
        """Send a frame to a client over the channel that the client last used."""
        channel = self._heard.get(id(process), {}).get(to)
        if channel is None or channel.back is None:
            self.lost_count += 1
        else:
            channel.back.write(self.through_codec(frame))

    def probe(self, owner: Process, endpoint: str, tell: Callable[[ProbeResult], None]) -> None:
        """Try a plain TCP connect to an endpoint, and pass the result to `on_result`."""
        ways = self.ways
        place = place_of(endpoint)
        if (owner.place, place) in ways.refused:
            self.seen["probe refused by a firewall"] += 1
            ways.later(ways.delay_us(), lambda: tell(ProbeResult.REFUSED))
            return
        if not ways.reaches_and_back(owner.place, place):
            self.seen["probe without an answer"] += 1
            ways.later(ways.rng.randint(_PROBE_US // 2, _PROBE_US), lambda: tell(ProbeResult.UNKNOWN))
            return

        def arrive() -> None:
            refused = endpoint not in self._listeners
            if endpoint in self.advertised:
                refused = ways.rng.random() < 0.5
            self.seen["probe refused" if refused else "probe accepted"] += 1
            near = self.hosts.get(owner.place) == self.hosts.get(place)
            tell(ProbeResult.UNKNOWN if not refused else ProbeResult.GONE if near else ProbeResult.REFUSED)

        ways.later(min(_PROBE_US, 2 * ways.delay_us()), arrive)

    # --- support for channels -----------------------------------------------------------------------------------------

    def through_codec(self, frame: Frame) -> Frame:
        """Encode and decode a frame, and check that the result equals the original."""
        read = wire.decode(wire.encode(frame, self._tag), self._tag)
        if read != frame:
            raise BrokenPromise(f"frame changed in a codec round trip: {frame}")
        return read

    def spoil(self, frame: Frame) -> bytes:
        """Encode a frame, then change, remove or add some bytes."""
        rng = self.ways.rng
        data = bytearray(wire.encode(frame, self._tag))
        place = rng.randrange(len(data))
        how = rng.randrange(4)
        if how == 0:
            data[place] ^= 1 << rng.randrange(8)
        elif how == 1:
            del data[place:]
        elif how == 2:
            data += rng.randbytes(5)
        else:
            data = bytearray(rng.randbytes(place))
        return bytes(data)

    def arrive(self, channel: Channel, listener: Process, load: Load) -> None:
        """Deliver a payload to a listener, unless it fails to decode."""
        frame = load if isinstance(load, Frame) else self._read(load)
        if frame is not None:
            heard = self._heard.setdefault(id(listener), {})
            heard[frame.sender] = channel
            listener.receive(frame)

    def _read(self, data: bytes) -> Frame | None:
        try:
            return wire.decode(data, self._tag)
        except ZheroError:
            self.garbage_count += 1
            return None

    def hint(self, source: str, target: str, on_lost: Callable[[], None]) -> None:
        """Notify the other end that its connection broke. The notification may be prompt, late or lost."""
        rng = self.ways.rng
        chance = rng.random()
        if not self.ways.reaches(source, target) or chance < 0.05:
            self.seen["disconnect never reported"] += 1
        elif chance < 0.15:
            self.seen["disconnect reported late"] += 1
            self.ways.later(rng.randint(_HINT_US[1], _LATE_HINT_US), on_lost)
        else:
            self.ways.later(rng.randint(*_HINT_US), on_lost)

    def forget(self, link: Channel | Subscription) -> None:
        if isinstance(link, Channel):
            self._channels.remove(link)
        else:
            self._subscriptions.remove(link)


class Channel:
    """An outgoing channel from one process to an endpoint, which reconnects automatically.

    Attributes:
        listener: The process at the other end of the current connection, or None if there is no connection.
        reply_pipe: The reverse direction of the current connection.
    """

    def __init__(
        self,
        network: Network,
        owner: Process,
        endpoint: str,
        on_lost: Callable[[], None],
        hear: Callable[[Frame], None] | None,
    ) -> None:
        self.owner = owner
        self.endpoint = endpoint
        self.listener: Process | None = None
        self.back: Pipe | None = None
        self._network = network
        self._ways = network.ways
        self._on_lost = on_lost
        self._hear = hear
        self._waiting: deque[Load] = deque()
        self._pipe: Pipe | None = None
        self._closed = False
        self._was_up = False
        self._dial_later(_DIAL_US)

    def send(self, frame: Frame) -> None:
        """Send a frame now, or queue it until a process listens at the endpoint."""
        self.send_bytes(self._network.through_codec(frame))

    def send_bytes(self, load: Load) -> None:
        """Send or queue a payload without passing it through the codec."""
        under_way = len(self._waiting) + (len(self._pipe.flying) if self._pipe is not None else 0)
        if self._closed:
            self._network.lost_count += 1
        elif under_way >= CHANNEL_MAX_COUNT:
            self._network.lost_count += 1
            self._network.seen["channel full"] += 1
        elif self._pipe is not None:
            self._pipe.write(load)
        else:
            self._waiting.append(load)

    def lose(self) -> None:
        """Break the connection. Some or all frames in flight are lost, and the rest are queued again."""
        pipe, listener = self._pipe, self.listener
        if pipe is None or listener is None:
            return
        rest = pipe.shut()
        if self.back is not None:
            self.back.shut()
        lost_count = len(rest) if self._ways.rng.random() < 0.5 else self._ways.rng.randint(0, len(rest))
        self._network.lost_count += lost_count
        self._waiting.extend(rest[lost_count:])
        self._pipe, self.back, self.listener = None, None, None
        if not self._closed:
            self._network.hint(listener.place, self.owner.place, self._on_lost)
            self._dial_later(_REDIAL_US)

    def end(self, *, killed: bool) -> None:
        """Close the channel because its process has exited: at once after a kill, otherwise after a linger period."""
        if killed:
            self.close()
        else:
            self.linger()

    def linger(self) -> None:
        """Close the channel after a short delay that lets queued frames leave."""
        self._ways.later(LINGER_US, self.close)

    def close(self) -> None:
        """Close the channel now. Some frames in flight still arrive."""
        if self._closed:
            return
        self._closed = True
        if self._pipe is not None:
            self._network.lost_count += len(self._pipe.shut(self._ways.rng.randint(0, len(self._pipe.flying))))
        if self.back is not None:
            self.back.shut()
        self._waiting.clear()
        self._network.forget(self)

    def joins(self, one: str, other: str) -> bool:
        """Return whether the channel currently connects the two addresses."""
        return self.listener is not None and {self.owner.place, self.listener.place} == {one, other}

    def _dial_later(self, span_us: tuple[int, int]) -> None:
        self._ways.later(self._ways.rng.randint(*span_us), self._dial)

    def _dial(self) -> None:
        if self._closed or self._pipe is not None:
            return
        listener = self._network.listener(self.endpoint)
        if listener is None or not _can_meet(self._ways, self.owner, listener):
            self._dial_later(_REDIAL_US)
            return
        if self._waiting and self._was_up:
            self._network.seen["resent after a reconnect"] += 1
        self._was_up = True
        self.listener = listener
        self._pipe = Pipe(
            self._ways, self.owner.place, listener.place, lambda load: self._network.arrive(self, listener, load)
        )
        if self._hear is not None:
            self.back = Pipe(self._ways, listener.place, self.owner.place, self._come_back)
        while self._waiting:
            self._pipe.write(self._waiting.popleft())

    def _come_back(self, load: Load) -> None:
        if self._hear is not None and isinstance(load, Frame):
            self._hear(load)


class Subscription:
    """One process's subscription to the heartbeats published at an endpoint."""

    def __init__(
        self,
        network: Network,
        owner: Process,
        endpoint: str,
        on_lost: Callable[[], None],
        hear: Callable[[Frame], None],
    ) -> None:
        self.owner = owner
        self.endpoint = endpoint
        self.publisher: Process | None = None
        self._network = network
        self._ways = network.ways
        self._on_lost = on_lost
        self._hear = hear
        self._pipe: Pipe | None = None
        self._closed = False
        self._dial_later(_DIAL_US)

    def write(self, frame: Frame) -> None:
        """Forward a published heartbeat to the subscriber, or drop it."""
        if self._pipe is None:
            return
        if len(self._pipe.flying) >= BEATS_MAX_COUNT:
            self._network.seen["heartbeat queue overflow"] += 1
        elif self._ways.rng.random() < self._ways.weather.drop_share:
            self._network.seen["heartbeat dropped"] += 1
        else:
            self._pipe.write(frame)

    def lose(self) -> None:
        """Break the connection, losing some of the heartbeats in flight, and reconnect later."""
        publisher = self.publisher
        if self._pipe is None or publisher is None:
            return
        self._pipe.shut(self._ways.rng.randint(0, len(self._pipe.flying)))
        self._pipe, self.publisher = None, None
        self._network.hint(publisher.place, self.owner.place, self._on_lost)
        self._dial_later(_REDIAL_US)

    def close(self) -> None:
        """Cancel the subscription."""
        if self._closed:
            return
        self._closed = True
        if self._pipe is not None:
            self._pipe.shut()
        self.publisher = None
        self._network.forget(self)

    def joins(self, one: str, other: str) -> bool:
        """Return whether the subscription currently connects the two addresses."""
        return self.publisher is not None and {self.owner.place, self.publisher.place} == {one, other}

    def _dial_later(self, span_us: tuple[int, int]) -> None:
        self._ways.later(self._ways.rng.randint(*span_us), self._dial)

    def _dial(self) -> None:
        """Connect to the publisher. The subscription takes effect after a further delay."""
        if self._closed or self._pipe is not None:
            return
        publisher = self._network.listener(self.endpoint)
        if publisher is None or not _can_meet(self._ways, self.owner, publisher):
            self._dial_later(_REDIAL_US)
            return
        rng = self._ways.rng
        slow_us = rng.randint(0, _SLOW_JOIN_US) if rng.random() < 0.3 else rng.randint(*_DIAL_US)
        self._ways.later(slow_us, lambda: self._join(publisher))

    def _join(self, publisher: Process) -> None:
        if self._closed or self._pipe is not None:
            return
        if self._network.listener(self.endpoint) is not publisher:
            self._dial_later(_REDIAL_US)
            return
        self.publisher = publisher
        self._pipe = Pipe(self._ways, publisher.place, self.owner.place, self._arrive)

    def _arrive(self, load: Load) -> None:
        if isinstance(load, Frame):
            self._hear(load)


def _can_meet(ways: Ways, one: Process, other: Process) -> bool:
    """Return whether two processes can complete a handshake now."""
    return not (one.is_stopped or other.is_stopped) and ways.reaches_and_back(one.place, other.place)
