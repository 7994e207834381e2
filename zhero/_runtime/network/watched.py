"""A ZeroMQ socket that is read on an event loop and never misses a wake-up.

The descriptor of a ZeroMQ socket is edge-triggered. Any call on the socket (send, bind, connect, disconnect, even
reading an option) can consume the edge that announces an incoming message, and no further edge comes until that message
has been read. `WatchedSocket` therefore owns its socket, and checks for input after every use. Keep no other reference
to the socket. Sockets that are read through `zmq.Poller` (the authenticator) or never read (the publisher) do not need
this.

See `ZMQ_FD` in zmq_getsockopt(3).
"""

import asyncio
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager

import zmq

from zhero._model.schema.limits import DRAIN_TURN_MAX_MS, DRAIN_TURN_MS
from zhero._system.os.readers import add_reader, remove_reader

from .inflow import Inflow
from .nonblocking import CALLS, Socket

# A plain integer: an operation on an enum flag costs as much as reading a small frame.
_POLLIN = int(zmq.POLLIN)

_BACKLOG_SHARE = 0.1
"""The length of a turn of reading, as a fraction of the time for which the socket has not been empty."""
_ASSURED_CPU_MAX_MS = 15
"""The longest part of a turn that is measured in CPU time. A busy process grants the loop only 5 ms of it at once."""


class WatchedSocket:
    """A wrapper that owns a ZeroMQ socket. After `start`, it reads each arriving message on the running event loop.

    Args:
        read: Reads and handles one message. It raises `zmq.Again` if no message is waiting.
        delay_s: Returns how long to wait when a message arrives, so that later messages are read together with it.
        inflow: A tracker whose `drain_count` is increased each time all waiting messages have been read.
    """

    def __init__(
        self,
        socket: Socket,
        read: Callable[[Socket], None],
        *,
        delay_s: Callable[[], float] | None = None,
        inflow: Inflow | None = None,
    ) -> None:
        self._socket = socket
        self._read = read
        self._delay_s = delay_s
        self._inflow = inflow
        self._descriptor = int(socket.getsockopt(zmq.FD))
        self._scheduled: asyncio.Handle | None = None
        self._is_reading = False
        self._delay: asyncio.TimerHandle | None = None  # the descriptor is not watched during the delay
        self._more: bool | None = None  # cached result of `has_more` for the current message
        self._backlog_since_s: float | None = None  # None if the last turn has emptied the socket

    def start(self) -> None:
        """Start reading on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._is_reading = True
        add_reader(self._loop, self._descriptor, self.drain if self._delay_s is None else self._drain_after_delay)
        self._check()

    def close(self, linger_ms: int | None = None) -> None:
        """Stop reading and close the socket. `linger_ms` overrides how long queued messages may still be sent."""
        if self._is_reading:
            self._is_reading = False
            remove_reader(self._loop, self._descriptor)
            for handle in (self._scheduled, self._delay):
                if handle is not None:
                    handle.cancel()
        self._socket.close(linger_ms)

    @contextmanager
    def access(self) -> Generator[Socket]:
        """Yield the underlying ZeroMQ socket, so that a `with` block can bind it, connect it or set its options."""
        try:
            yield self._socket
        finally:
            self._check()

    def send(self, data: bytes, routing_id: bytes | None = None) -> None:
        """Send one message without blocking. A ROUTER socket needs the `routing_id` of the connection.

        Raises:
            zmq.Again: the queue is full.
            zmq.ZMQError: the connection no longer exists.
        """
        try:
            if routing_id is not None:
                CALLS.send(self._socket, routing_id, has_more=True)
            CALLS.send(self._socket, data)
        finally:
            self._check()

    def drain(self) -> None:
        """Read the waiting messages for a limited time. The remaining messages are read in the next loop iteration."""
        if self._delay is not None and self._is_reading:
            self._delay.cancel()
            self._delay = None
            add_reader(self._loop, self._descriptor, self._drain_after_delay)
        until, cpu_until = self._begin_turn()
        while self._is_reading:
            self._more = None
            try:
                self._read(self._socket)
            except zmq.Again:
                break
            except BaseException:
                # No edge will announce the messages behind the one whose handler failed.
                self._schedule()
                raise
            if not (self._is_reading and self.has_more()):  # half the cost of a read that raises `Again`
                break
            # Time in which another thread had the GIL must not use up the turn, or each turn would read few messages.
            if time.monotonic() >= until and time.thread_time() >= cpu_until:
                self._schedule()
                return
        self._backlog_since_s = None
        if self._inflow is not None:
            self._inflow.drain_count += 1

    def _begin_turn(self) -> tuple[float, float]:
        """Return the time and the thread's CPU time that must both have passed before `drain` yields to the loop."""
        now_s = time.monotonic()
        if self._backlog_since_s is None:
            self._backlog_since_s = now_s
        # The engine runs a step after each turn. A process that gets little CPU time reads only a few messages in a
        # short turn, so it would spend its time on steps and never catch up.
        turn_ms = max((now_s - self._backlog_since_s) * 1000 * _BACKLOG_SHARE, DRAIN_TURN_MS)
        cpu_until_s = time.thread_time() + min(turn_ms, _ASSURED_CPU_MAX_MS) / 1000
        return now_s + min(turn_ms, DRAIN_TURN_MAX_MS) / 1000, cpu_until_s

    def has_more(self) -> bool:
        """Return whether another message is waiting after the message that is being handled."""
        if self._more is None:
            self._more = self._is_readable()
        return self._more

    def _is_readable(self) -> bool:
        return bool(int(self._socket.getsockopt(zmq.EVENTS)) & _POLLIN)

    def _check(self) -> None:
        if self._scheduled is None and self._is_reading and self._is_readable():
            self._schedule()

    def _schedule(self) -> None:
        if self._scheduled is None and self._is_reading and not self._loop.is_closed():
            self._scheduled = self._loop.call_soon(self._drain_scheduled)

    def _drain_scheduled(self) -> None:
        self._scheduled = None
        self.drain()

    def _drain_after_delay(self) -> None:
        delay_s = 0.0 if self._delay_s is None else self._delay_s()
        if delay_s <= 0:
            self.drain()
        else:
            remove_reader(self._loop, self._descriptor)
            self._delay = self._loop.call_later(delay_s, self.drain)
