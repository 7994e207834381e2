"""The gate: it authenticates incoming connections, counts denied ones, and limits unauthenticated ones.

libzmq sends a ZAP request for each connection that has proved to hold a client key, and reports earlier failures
through socket monitors. The heartbeat thread handles both, so that a job that blocks the event loop does not make
handshakes time out. No connection is admitted without a reply from the gate.

Denied connections are counted by reason for `zhero stats`, and each reason is logged at most every `LOG_INTERVAL_S`:

    wrong secret            the peer used CURVE with the keys of another secret
    not encrypted           the peer used NULL or PLAIN (libzmq does not report which)
    bad handshake           the handshake was malformed
    unfinished handshake    the peer disconnected or timed out during the handshake; this includes port checks, and
                            peers that were the first to notice a mismatch
    no ZMTP                 the peer used another protocol
    turned away             there were too many unauthenticated connections
    message without end     an authenticated peer did not finish a message (see `inflow.py`)

An unauthenticated connection holds a file descriptor for up to `HANDSHAKE_MS`. If there are too many of them, or no
descriptor is left, the gate pauses the listeners (see `listening.py`) until half of them are gone and descriptors are
free. Established connections are not affected.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Generator
from functools import partial

import zmq

from ...cluster.secrets import DOMAIN, Keyring
from .descriptors import limit
from .inflow import Inflow, close_inherited
from .listening import Listening, Reserve, has_room
from .sockets import HANDSHAKE_MS, Context, read_parts
from .watched import Socket

TELL_S = 60.0
SETTLED_S = HANDSHAKE_MS / 1000 + 1
"""Time after which an accepted connection has either authenticated or ended."""
STRANGERS_MAX_COUNT = 1_024
"""Maximum number of unauthenticated connections. A quarter of the descriptor limit applies if that is less."""
STRANGERS_MIN_COUNT = 16
LOOK_AGAIN_S = 0.25
"""Interval between attempts to resume paused listeners."""
LOOK_S, LOOK_SOON_S = 0.5, 0.05
"""Interval between checks for unfinished messages: normally, and while a connection is suspicious."""
LOOK_SHARE = 1 / 200
"""Maximum fraction of the time that the checks for unfinished messages may take."""
TURN_MAX_COUNT = 100
"""Maximum number of requests or events that are read from one socket before the clock is checked."""
_ZAP = "inproc://zeromq.zap.01"
_WRONG_SECRET, _NOT_ENCRYPTED, _BAD = "denied: wrong secret", "denied: not encrypted", "denied: bad handshake"
_UNFINISHED, _NO_ZMTP = "denied: unfinished handshake", "denied: no ZMTP"
_TURNED_AWAY, _PAUSED, _FULL = "denied: turned away", "listener paused", "no descriptor left"
_UNENDED = "denied: message without end"
_FAILED = zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
_EVENTS = zmq.EVENT_LISTENING | zmq.EVENT_ACCEPTED | zmq.EVENT_ACCEPT_FAILED | zmq.EVENT_HANDSHAKE_SUCCEEDED | _FAILED
_TABLE_FULL = (errno.EMFILE, errno.ENFILE)


class Gate:
    """Authenticates the incoming connections of one ZeroMQ context.

    One thread creates the gate. After that, a single other thread calls `wait` and `close`. Any thread may call `wake`
    and `counts`.

    Args:
        keyring: The keys that are admitted.
    """

    def __init__(self, context: Context, keyring: Keyring, logger: logging.Logger) -> None:
        self._context = context
        self._allowed = keyring.allowed
        self._log = logger
        self._counts: dict[str, int] = {}
        self._told_at: dict[str, float] = {}
        self._accepted = self._succeeded = self._failed = 0
        # One sample per second of (time, accepted connections, ended handshakes), kept for `HANDSHAKE_WINDOW_S`.
        self._accepted_at: deque[tuple[float, int, int]] = deque()
        self._last_at = 0.0
        self._strangers_max = max(STRANGERS_MIN_COUNT, min(STRANGERS_MAX_COUNT, limit() // 4))
        self._listeners: list[Listening] = []
        self._reserve = Reserve()
        self._paused = False
        self._look_at = 0.0  # used only while paused
        self._monitors: dict[Socket, Inflow] = {}
        self._ports: dict[Inflow, int] = {}
        self._inflows_at = 0.0
        self._poller = zmq.Poller()
        self._bell, self._rope = socket.socketpair()
        for end in (self._bell, self._rope):
            end.setblocking(False)
        self._poller.register(self._bell.fileno(), zmq.POLLIN)
        self._zap: Socket | None = None
        if keyring.keys:
            self._zap = context.socket(zmq.ROUTER)
            self._zap.setsockopt(zmq.LINGER, 0)
            self._zap.bind(_ZAP)
            self._poller.register(self._zap, zmq.POLLIN)

    @contextlib.contextmanager
    def watching(self, listening: Socket, inflow: Inflow) -> Generator[None]:
        """Start monitoring a listening socket. Bind the socket inside the `with` block.

        Args:
            inflow: Tracks the bytes that the socket's connections receive.
        """
        endpoint = f"inproc://zhero-gate-{len(self._monitors)}"
        listening.monitor(endpoint, _EVENTS)
        monitor = self._context.socket(zmq.PAIR)
        # With a limit, libzmq's I/O thread would block until the events are read.
        monitor.setsockopt(zmq.RCVHWM, 0)
        monitor.setsockopt(zmq.LINGER, 0)
        monitor.connect(endpoint)
        try:
            yield
        except BaseException:
            listening.disable_monitor()
            monitor.close(0)
            raise
        self._monitors[monitor] = inflow
        self._poller.register(monitor, zmq.POLLIN)

    def counts(self) -> dict[str, int]:
        """Return the number of denied connections by reason. Any thread may call this."""
        counts = dict(self._counts)
        # An old connection with neither a success nor a failure event did not use the ZeroMQ protocol.
        now = time.monotonic()
        if now - self._last_at > SETTLED_S:
            settled = self._accepted
        else:
            settled = next((count for at, count, _ in list(self._accepted_at)[:1] if now - at > SETTLED_S), 0)
        if settled > self._succeeded + self._failed:
            counts[_NO_ZMTP] = settled - self._succeeded - self._failed
        return counts

    def ring(self) -> None:
        """Make `wait` return soon. Any thread may call this."""
        try:
            self._rope.send(b"!")
        except OSError:  # a wake-up is already pending, or the gate is closed
            pass

    def wait(self, seconds: float, *, rung: bool = True) -> None:
        """Handle authentication requests and connection events for the given time.

        Args:
            interruptible: Whether to return early when `wake` is called.
        """
        until = time.monotonic() + seconds
        while True:
            if self._paused and time.monotonic() >= self._look_at:
                self._look_after_paused()
            if time.monotonic() >= self._inflows_at:
                self._look_at_inflows()
            left_s = until - time.monotonic()
            if any(inflow.is_odd for inflow in self._ports):
                left_s = min(left_s, self._inflows_at - time.monotonic())
            if self._paused:
                left_s = min(left_s, self._look_at - time.monotonic())
            ready = dict(self._poller.poll(max(0, round(left_s * 1000))))
            if self._zap is not None and self._zap in ready:
                self._take(self._zap, self._answer)
            for monitor, inflow in self._monitors.items():
                if monitor in ready:
                    self._take(monitor, partial(self._note, inflow))
            if rung and self._bell.fileno() in ready:
                self._quiet()
                return
            if time.monotonic() >= until:
                return
            if not rung and self._bell.fileno() in ready:
                self._quiet()

    def close(self) -> None:
        """Close the gate. Connections that are still waiting for authentication are not admitted."""
        for it in (self._zap, *self._monitors):
            if it is not None:
                it.close(0)
        self._zap = None
        self._monitors.clear()
        for listener in self._listeners:
            listener.close()
        self._listeners.clear()
        self._reserve.release()
        self._bell.close()
        self._rope.close()

    def let_go(self) -> None:
        """Close the inherited listeners and accepted connections in a forked child process.

        Otherwise peers could still connect after the parent has died, and would consider it alive. libzmq's own state
        is not touched, because the child never uses it.
        """
        for listener in self._listeners:
            listener.close()
            close_inherited(listener.descriptor, listener.port)
        self._listeners.clear()
        for inflow, port in self._ports.items():
            inflow.let_go(port)

    def _quiet(self) -> None:
        try:
            self._bell.recv(4096)
        except BlockingIOError:
            pass

    @staticmethod
    def _take(asked: Socket, handle: Callable[[list[bytes]], None]) -> None:
        try:
            for _ in range(TURN_MAX_COUNT):
                handle(read_parts(asked, 16))
        except zmq.Again:
            pass

    # --- authentication -----------------------------------------------------------------------------------------------

    def _answer(self, parts: list[bytes]) -> None:
        """Answer one ZAP request (ZeroMQ RFC 27).

        Its parts are the routing envelope, an empty delimiter, version, request id, domain, address, identity,
        mechanism and credentials.
        """
        if b"" not in parts or self._zap is None:
            return
        middle = parts.index(b"") + 1
        way, asked = parts[:middle], parts[middle:]
        if len(asked) < 6:
            return
        _, number, domain, address, _, mechanism, *credentials = asked
        user = None
        if domain == DOMAIN.encode() and mechanism == b"CURVE" and len(credentials) == 1:
            user = self._allowed.get(credentials[0])
        if user is None:
            self._tell(_WRONG_SECRET, address.decode("ascii", "replace"))
        status = (b"400", b"not a member's key", b"") if user is None else (b"200", b"OK", user.encode())
        try:
            self._zap.send_multipart([*way, b"1.0", number, *status, b""], zmq.NOBLOCK)
        except zmq.ZMQError:  # the connection is already gone
            pass

    # --- connection events --------------------------------------------------------------------------------------------

    def _note(self, inflow: Inflow, parts: list[bytes]) -> None:
        event, value = struct.unpack("=hi", parts[0])
        if event == zmq.EVENT_ACCEPTED:
            inflow.opened(value)
            self._note_accepted()
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._succeeded += 1
        elif event == zmq.EVENT_LISTENING:
            with contextlib.suppress(OSError):  # without a spare descriptor the listener cannot be paused
                listening = Listening(value)
                self._listeners.append(listening)
                self._ports[inflow] = listening.port
        elif event == zmq.EVENT_ACCEPT_FAILED:
            if value in _TABLE_FULL:
                self._count(_FULL)
                self._pause()
        elif event & _FAILED:
            self._failed += 1
            self._count(_name_of(event, value))

    def _note_accepted(self) -> None:
        self._accepted += 1
        self._last_at = now = time.monotonic()
        if not self._accepted_at or now - self._accepted_at[-1][0] >= 1:
            self._accepted_at.append((now, self._accepted, self._succeeded + self._failed))
        self._forget(now)
        if self._strangers() >= self._strangers_max:
            self._pause()

    def _forget(self, now: float) -> None:
        while len(self._accepted_at) > 1 and now - self._accepted_at[1][0] > SETTLED_S:
            self._accepted_at.popleft()

    def _strangers(self) -> int:
        """Estimate the number of connections whose handshake is still in progress. The estimate may be too high."""
        if not self._accepted_at:
            return 0
        at, accepted, ended = self._accepted_at[0]
        if time.monotonic() - at > SETTLED_S and len(self._accepted_at) == 1:
            return 0
        return max(0, self._accepted - accepted + 1 - (self._succeeded + self._failed - ended))

    # --- pausing the listeners ----------------------------------------------------------------------------------------

    def _pause(self) -> None:
        if not self._paused:
            self._paused = True
            self._count(_PAUSED)
            for listener in self._listeners:
                listener.pause()
        self._look_after_paused()

    def _look_after_paused(self) -> None:
        """Reject waiting connections, and resume the listeners if the flood is over."""
        self._look_at = now = time.monotonic()
        self._look_at += LOOK_AGAIN_S
        self._forget(now)
        for listener in self._listeners:
            count = listener.turn_away()
            if count:
                self._counts[_TURNED_AWAY] = self._counts.get(_TURNED_AWAY, 0) + count
        self._reserve.release()  # only now, or the waiting connections would use up the reserve too
        if self._strangers() <= self._strangers_max // 2 and has_room():
            self._paused = False
            self._reserve.fill()
            for listener in self._listeners:
                listener.resume()

    # --- unfinished messages ------------------------------------------------------------------------------------------

    def _look_at_inflows(self) -> None:
        began = time.monotonic()
        for inflow, port in self._ports.items():
            for address in inflow.look(port):
                self._count(_UNENDED, address)
        now = time.monotonic()
        pause_s = LOOK_SOON_S if any(inflow.is_odd for inflow in self._ports) else LOOK_S
        self._inflows_at = now + max(pause_s, (now - began) / LOOK_SHARE)

    def _count(self, why: str, address: str = "") -> None:
        self._counts[why] = self._counts.get(why, 0) + 1
        if why != _UNFINISHED:  # every port check causes one, so it is not logged
            self._tell(why, address)

    def _tell(self, why: str, address: str) -> None:
        now = time.monotonic()
        if now - self._told_at.get(why, -TELL_S) >= TELL_S:
            self._told_at[why] = now
            source = f" from={address}" if address else ""
            self._log.warning("! %s%s; see `zhero stats` for counts", why, source)


def _name_of(event: int, value: int) -> str:
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH or value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
        return _WRONG_SECRET
    if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
        return _UNFINISHED
    return _NOT_ENCRYPTED if value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH else _BAD
