"""The door: who is let in, and who was turned away.

libzmq asks here (ZAP) about each connection that has proved to hold a client key, and tells (monitors) of each that
failed before. One thread, the heart's, answers: a loop that a job blocks would let handshakes of members run out.
While nobody has answered, nobody is in.

What was turned away is counted by name, for `stats`, and told in the log at most every `TELL_S` seconds:

    wrong secret            it spoke CURVE, with keys of another secret
    not encrypted           it spoke NULL or PLAIN; which, libzmq does not tell
    bad handshake           its handshake makes no sense
    unfinished handshake    it went away, or was silent, in the middle; also who found out first that the two do not
                            speak alike, and a probe of somebody's that only asked whether the port is open
    no ZMTP                 its bytes are of another protocol
    turned away             there were too many of the others
    message without end     it was let in, and is cut off (`inflow`)

Whoever has connected and not proved itself takes a descriptor for up to `HANDSHAKE_MS`. With `strangers_max` of them,
or with no descriptor left, the listeners are paused (`listening`) until half of them are gone and descriptors are free:
who is in notices nothing, and the node keeps what it needs for itself.

State: counts by these names; who was taken in each of the last seconds. Bound: those seven; `SETTLED_S`. Events wait
without limit, as libzmq would wait in them for us.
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
"""After so long a connection is in, or it has ended."""
STRANGERS_MAX_COUNT = 1_024
"""Connections that have not proved themselves; a quarter of the descriptors, if that is less."""
STRANGERS_MIN_COUNT = 16
LOOK_AGAIN_S = 0.25
"""Between two looks whether a paused listener can be resumed."""
LOOK_S, LOOK_SOON_S = 0.5, 0.05
"""Between two looks for messages without end; while one may be there. A look may take a `LOOK_SHARE` of the time."""
LOOK_SHARE = 1 / 200
TURN_MAX_COUNT = 100
"""Questions and events that are read from one socket before the clock is looked at."""
_ZAP = "inproc://zeromq.zap.01"
_WRONG_SECRET, _NOT_ENCRYPTED, _BAD = "denied: wrong secret", "denied: not encrypted", "denied: bad handshake"
_UNFINISHED, _NO_ZMTP = "denied: unfinished handshake", "denied: no ZMTP"
_TURNED_AWAY, _PAUSED, _FULL = "denied: turned away", "listener paused", "no descriptor left"
_UNENDED = "denied: message without end"
_FAILED = zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
_EVENTS = zmq.EVENT_LISTENING | zmq.EVENT_ACCEPTED | zmq.EVENT_ACCEPT_FAILED | zmq.EVENT_HANDSHAKE_SUCCEEDED | _FAILED
_TABLE_FULL = (errno.EMFILE, errno.ENFILE)


class Gate:
    """The door of one context. Made by one thread, then waited in and closed by one other; `ring` from any.

    Args:
        keyring: who is let in.
    """

    def __init__(self, context: Context, keyring: Keyring, logger: logging.Logger) -> None:
        self._context = context
        self._allowed = keyring.allowed
        self._log = logger
        self._counts: dict[str, int] = {}
        self._told_at: dict[str, float] = {}
        self._accepted = self._succeeded = self._failed = 0
        # Accepted, and ended one way or the other: once a second, for `SETTLED_S`.
        self._accepted_at: deque[tuple[float, int, int]] = deque()
        self._last_at = 0.0
        self._strangers_max = max(STRANGERS_MIN_COUNT, min(STRANGERS_MAX_COUNT, limit() // 4))
        self._listeners: list[Listening] = []
        self._reserve = Reserve()
        self._paused = False
        self._look_at = 0.0  # while paused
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
        """Around its bind: count who is turned away by this socket, and pause it when there are too many.

        Args:
            inflow: what comes in there.
        """
        endpoint = f"inproc://zhero-gate-{len(self._monitors)}"
        listening.monitor(endpoint, _EVENTS)
        monitor = self._context.socket(zmq.PAIR)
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
        """Why -> how many were turned away. Any thread."""
        counts = dict(self._counts)
        # What was taken so long ago is in, or has failed, or ended without a word about it.
        now = time.monotonic()
        if now - self._last_at > SETTLED_S:
            settled = self._accepted
        else:
            settled = next((count for at, count, _ in list(self._accepted_at)[:1] if now - at > SETTLED_S), 0)
        if settled > self._succeeded + self._failed:
            counts[_NO_ZMTP] = settled - self._succeeded - self._failed
        return counts

    def ring(self) -> None:
        """Have `wait` return soon. Any thread."""
        try:
            self._rope.send(b"!")
        except OSError:  # it rings already, or nobody waits any more
            pass

    def wait(self, seconds: float, *, rung: bool = True) -> None:
        """Answer at the door for so long.

        Args:
            rung: return when somebody rings.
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
        """Answer nobody any more: who has no answer yet stays out."""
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
        """In a child that was forked: close what it has of listeners and of connections that were taken.

        Others would reach them when the parent is dead, and take it for alive. Of libzmq's state nothing is touched: in
        the child it is never used again.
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

    # --- who may come in ------------------------------------------------------------------------------------------

    def _answer(self, parts: list[bytes]) -> None:
        """One question of libzmq's: the way back, an empty part, then version, id, domain, address, identity,
        mechanism and credentials (rfc 27)."""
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
        except zmq.ZMQError:  # it has not waited
            pass

    # --- who was turned away --------------------------------------------------------------------------------------

    def _note(self, inflow: Inflow, parts: list[bytes]) -> None:
        event, value = struct.unpack("=hi", parts[0])
        if event == zmq.EVENT_ACCEPTED:
            inflow.opened(value)
            self._note_accepted()
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._succeeded += 1
        elif event == zmq.EVENT_LISTENING:
            with contextlib.suppress(OSError):  # none left so early: it can't be paused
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
        """How many have connected, and neither proved themselves nor failed nor run out of time; rather too many."""
        if not self._accepted_at:
            return 0
        at, accepted, ended = self._accepted_at[0]
        if time.monotonic() - at > SETTLED_S and len(self._accepted_at) == 1:
            return 0
        return max(0, self._accepted - accepted + 1 - (self._succeeded + self._failed - ended))

    # --- too many of them -----------------------------------------------------------------------------------------

    def _pause(self) -> None:
        if not self._paused:
            self._paused = True
            self._count(_PAUSED)
            for listener in self._listeners:
                listener.pause()
        self._look_after_paused()

    def _look_after_paused(self) -> None:
        """Send away who waits, and see whether it is over."""
        self._look_at = now = time.monotonic()
        self._look_at += LOOK_AGAIN_S
        self._forget(now)
        for listener in self._listeners:
            count = listener.turn_away()
            if count:
                self._counts[_TURNED_AWAY] = self._counts.get(_TURNED_AWAY, 0) + count
        self._reserve.release()  # after that, or they would have these too
        if self._strangers() <= self._strangers_max // 2 and has_room():
            self._paused = False
            self._reserve.fill()
            for listener in self._listeners:
                listener.resume()

    # --- messages that do not end -----------------------------------------------------------------------------------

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
        if why != _UNFINISHED:  # anybody who looks whether the port is open
            self._tell(why, address)

    def _tell(self, why: str, address: str) -> None:
        now = time.monotonic()
        if now - self._told_at.get(why, -TELL_S) >= TELL_S:
            self._told_at[why] = now
            self._log.warning("! %s%s; `zhero stats` counts them", why, f", from {address}" if address else "")


def _name_of(event: int, value: int) -> str:
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH or value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
        return _WRONG_SECRET
    if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
        return _UNFINISHED
    return _NOT_ENCRYPTED if value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH else _BAD
