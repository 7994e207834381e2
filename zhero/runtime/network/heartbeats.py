"""Beats: what every member publishes, and hears of all others.

A PUB socket drops what a subscriber does not take in time, and all that is published before it has subscribed: right
for what is said again half a second later, and wrong for anything else. A queue of `_BEHIND_MAX` beats a subscriber
bounds what is kept here; the buffers of TCP hold more, so after a long stop a member first hears old beats, and of each
other member only the last one.

Each member hears each other one twice a second, so in a large cluster most of what an idle node does is to wake up for
beats. Those that arrive within `REST_S` after others are read together, which halves its CPU time with 50 members; a
hint is given only after all beats that came before it.

One SUB socket hears all members. Several lives may have one endpoint (a restart on the same port), so connections are
counted. Its monitor tells of connections that were up and are lost: a hint that those lives may be over, told within
milliseconds of a kill. It is no more than a hint (a proxy, a network, a full table of descriptors may be the cause), so
it is given at most every `HINT_S` per endpoint; one that comes sooner waits, since it may be the one that matters.

State: life -> endpoint of its beats, and back; endpoint -> the hint that waits. Bound: the lives that the engine
connects to. The monitor's queue has no limit, as libzmq would wait in it for a loop that is blocked; it holds one event
per lost connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from random import Random

import zmq

from ...cluster.secrets import PLAIN, Keyring
from ...codec import frames as wire
from ...core.schema.gossip import Heartbeat
from ...core.schema.messages import Frame
from ...core.schema.values import Life
from .gate import Gate
from .inflow import SUBSCRIBER_MAX_BYTES, Inflow
from .sockets import ANOTHERS_NAME, Context, Drops, Messages, bind, connect, monitor, new_socket, read_parts
from .watched import Socket, WatchedSocket

HINT_S = 0.25
REST_S = 0.1
"""Beats that arrive within this span after others are read together."""
READ_TOGETHER_COUNT = 1_000
SENDER_BYTES = 47
"""A frame with a beat says within so many bytes who its sender is, and nothing else that changes."""
_BEHIND_MAX = 8
_QUEUED_BEATS_MAX = 10_000
_MONITOR = "inproc://zhero-beats"


class Publisher:
    """The PUB socket. Made by one thread, then used and closed by one other.

    Args:
        tag: of the cluster.
        endpoint: where to publish.
        keyring: who may listen.
        gate: counts who may not.

    Attributes:
        endpoint: with the port that the system chose.

    Raises:
        BindFailed: it is in use.
    """

    def __init__(
        self, context: Context, tag: bytes, endpoint: str, keyring: Keyring = PLAIN, gate: Gate | None = None
    ) -> None:
        self._tag = tag
        self._socket = new_socket(context, zmq.PUB, send_max=_BEHIND_MAX, receive_max=_BEHIND_MAX, linger_ms=0)
        keyring.serve(self._socket)
        what = "can't publish beats (they need a port besides that of the inbox, one above it where that is set) at"
        try:
            with nullcontext() if gate is None else gate.watching(self._socket, Inflow(SUBSCRIBER_MAX_BYTES)):
                self.endpoint = bind(self._socket, endpoint, what)
        except BaseException:
            self._socket.close(0)
            raise

    def publish(self, frame: Frame) -> None:
        """To all who listen. Never blocks."""
        try:
            self._socket.send(wire.encode(frame, self._tag), zmq.NOBLOCK)
        except zmq.Again:
            pass

    def close(self) -> None:
        self._socket.close(0)


class Listener:
    """The SUB socket, on the running loop.

    Args:
        tag: of the cluster.
        keyring: what members are spoken to with.
        receive: called with each frame that holds a beat.
        lost: called with each life whose connection was up and is lost.
        mark: of the one key that may be heard here, where keys are of one node each.
    """

    def __init__(
        self,
        context: Context,
        tag: bytes,
        keyring: Keyring,
        rng: Random,
        drop: Drops,
        receive: Callable[[Frame, bool], None],
        lost: Callable[[Life], None],
        mark: str = "",
    ) -> None:
        self._mark = mark
        self._tag = tag
        self._keyring = keyring
        self._rng = rng
        self._drop = drop
        self._receive = receive
        self._lost = lost
        self._loop = asyncio.get_running_loop()
        self._endpoint_of: dict[Life, str] = {}
        self._lives_at: dict[str, list[Life]] = {}
        self._hinted_at: dict[str, float] = {}
        self._hints: dict[str, asyncio.TimerHandle] = {}
        self._messages = Messages(1)
        socket = new_socket(context, zmq.SUB, send_max=0, receive_max=_QUEUED_BEATS_MAX, linger_ms=0)
        socket.setsockopt(zmq.SUBSCRIBE, b"")
        self._beats = WatchedSocket(socket, self._read, batch_s=REST_S)
        self._monitor = monitor(context, self._beats, _MONITOR + mark, zmq.EVENT_DISCONNECTED, self._read_event)
        self._beats.start()

    def connect(self, life: Life, endpoint: str, key: str = "") -> None:
        """Hear this life; again: it has moved, if the endpoint is another. `key`: see `Member`."""
        if self._endpoint_of.get(life) == endpoint:
            return
        self.disconnect(life)
        with self._beats.access() as socket:
            if endpoint in self._lives_at:
                # Another process may listen there by now, and the next reconnect may be seconds away.
                socket.disconnect(endpoint)
            self._keyring.speak(socket, key)
            if not connect(socket, endpoint, self._rng):
                self._drop("bad endpoint")
                return
        self._endpoint_of[life] = endpoint
        self._lives_at.setdefault(endpoint, []).append(life)

    def disconnect(self, life: Life) -> None:
        """Do not hear it any more, unless another life is there."""
        endpoint = self._endpoint_of.pop(life, None)
        if endpoint is None:
            return
        lives = self._lives_at[endpoint]
        lives.remove(life)
        if not lives:
            del self._lives_at[endpoint]
            self._hinted_at.pop(endpoint, None)
            hint = self._hints.pop(endpoint, None)
            if hint is not None:
                hint.cancel()
            with self._beats.access() as socket:
                socket.disconnect(endpoint)

    def catch_up(self) -> None:
        """Read at once what has arrived."""
        self._beats.drain()

    def close(self) -> None:
        """Hear nothing any more."""
        for hint in self._hints.values():
            hint.cancel()
        with self._beats.access() as socket:
            socket.disable_monitor()
        self._monitor.close()
        self._beats.close()
        self._endpoint_of.clear()
        self._lives_at.clear()

    def _read(self, socket: Socket) -> None:
        """All that has arrived, of each member only the last: a loop that is late would else hear old news for as long
        as it takes to catch up, and ask others about what is long settled.
        """
        last: dict[bytes, bytes] = {}
        try:
            for _ in range(READ_TOGETHER_COUNT):
                parts = self._messages.read(socket)
                if len(parts) == 1:
                    last[parts[0][:SENDER_BYTES]] = parts[0]
                elif parts:
                    self._drop("extra parts")
        except zmq.Again:
            if not last:
                raise
        for number, data in enumerate(last.values(), 1):
            self._take(data, number < len(last))

    def _take(self, data: bytes, more: bool) -> None:
        try:
            frame = wire.decode(data, self._tag)
        except wire.WireError as error:
            self._drop(type(error).__name__)
            return
        if not self._keyring.vouches(frame.sender.node, self._mark):
            self._drop(ANOTHERS_NAME)
        elif frame.to is None and not frame.numbered and all(isinstance(it, Heartbeat) for it in frame.messages):
            self._receive(frame, more)
        else:
            self._drop("no beat")

    def _read_event(self, socket: Socket) -> None:
        """Only one kind of event is asked for, so its endpoint is all there is to know."""
        endpoint = read_parts(socket, 2)[-1].decode(errors="replace")
        if endpoint not in self._lives_at or endpoint in self._hints:
            return
        wait_s = self._hinted_at.get(endpoint, 0.0) + HINT_S - self._loop.time()
        if wait_s <= 0:
            self._hint(endpoint)
        else:
            self._hints[endpoint] = self._loop.call_later(wait_s, partial(self._hint, endpoint))

    def _hint(self, endpoint: str) -> None:
        self._hints.pop(endpoint, None)
        self._hinted_at[endpoint] = self._loop.time()
        self._beats.drain()  # what was said before the loss must not be taken for what was said after it
        for life in list(self._lives_at.get(endpoint, ())):
            self._lost(life)
