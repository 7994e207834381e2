"""The authenticator: it authenticates incoming connections, counts denied ones, and limits unauthenticated ones.

libzmq asks the authenticator whether to admit a client's key, using the ZeroMQ authentication protocol (ZAP).
Handshakes that fail before that point are reported through socket monitors. The authenticator runs in the heartbeat
thread, so handshakes complete even while a job blocks the event loop. No connection is admitted without a reply from
the authenticator.

Denied connections are counted by reason for `zhero stats`, and each reason is logged at most every `LOG_INTERVAL_S`:

    wrong secret            the peer used CURVE with the keys of another secret
    not encrypted           the peer used NULL or PLAIN (libzmq does not report which)
    bad handshake           the handshake was malformed
    unfinished handshake    the peer disconnected or timed out during the handshake; this includes port checks, and
                            peers that were the first to notice a mismatch
    no ZMTP                 the peer used another protocol
    turned away             there were too many unauthenticated connections
    message without end     an authenticated peer did not finish a message (see `inflow.py`)

An unauthenticated connection holds a file descriptor for up to `HANDSHAKE_MS`. If there are too many such connections,
or no descriptor is left, the authenticator blocks new connections (see `listening.py`). It allows new connections again
when the count has fallen to half of the limit and descriptors are free. Established connections are not affected.
"""

import contextlib
import errno
import logging
import math
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Generator
from functools import partial

import zmq

from ..discovery.secrets import DOMAIN, Keyring
from .descriptors import descriptor_limit
from .inflow import Inflow, close_inherited
from .listening import DescriptorReserve, PausableListener, has_free_descriptors
from .nonblocking import CALLS, Socket
from .sockets import HANDSHAKE_FAILED, HANDSHAKE_MS, ZmqContext, open_monitor, read_parts

LOG_INTERVAL_S = 60.0
HANDSHAKE_WINDOW_S = HANDSHAKE_MS / 1000 + 1
"""Maximum time from accepting a connection until the connection is either authenticated or closed."""
UNAUTHENTICATED_MAX_COUNT = 1_024
"""Maximum number of unauthenticated connections, unless a quarter of the file descriptor limit is lower."""
UNAUTHENTICATED_MIN_COUNT = 16
RESUME_CHECK_INTERVAL_S = 0.25
"""Interval between checks of whether the node can accept new connections again after a flood of connections."""
INFLOW_CHECK_INTERVAL_S, INFLOW_RECHECK_INTERVAL_S = 0.5, 0.05
"""The normal interval and the short interval between checks for peers that send data but never finish a message.

The short interval applies while any connection has received many bytes without a complete message.
"""
INFLOW_CHECK_CPU_S, INFLOW_IDLE_INTERVAL_S = 0.02, 5.0
"""A routine check waits until the process has used this much CPU time since the last one, or for this long.

Receiving bytes takes CPU time, so a process that has used almost none cannot have received many.
"""
INFLOW_CHECK_TIME_SHARE = 1 / 200
"""Maximum fraction of the heartbeat thread's time that is used to check for peers that never finish a message."""
READ_BATCH_MAX_COUNT = 100
"""Maximum number of authentication requests or connection events that are read from one socket in a row."""
_ZAP = "inproc://zeromq.zap.01"
_WRONG_SECRET, _NOT_ENCRYPTED, _BAD_HANDSHAKE = "denied: wrong secret", "denied: not encrypted", "denied: bad handshake"
_UNFINISHED, _NO_ZMTP = "denied: unfinished handshake", "denied: no ZMTP"
_TURNED_AWAY, _PAUSED, _NO_DESCRIPTOR = "denied: turned away", "listener paused", "no descriptor left"
_LIMIT_ADVICE = "; raise the limit with `ulimit -n`, or with LimitNOFILE= in a systemd service"
_ENDLESS_MESSAGE = "denied: message without end"
_EVENTS = zmq.EVENT_LISTENING | zmq.EVENT_ACCEPTED | zmq.EVENT_ACCEPT_FAILED | zmq.EVENT_HANDSHAKE_SUCCEEDED
_TABLE_FULL = (errno.EMFILE, errno.ENFILE)


class Authenticator:
    """The component that authenticates the incoming connections of one ZeroMQ context.

    One thread creates the authenticator. After that, a single other thread calls `wait` and `close`. Any thread may
    call `wake` and `counts`.
    """

    def __init__(self, context: ZmqContext, keyring: Keyring, logger: logging.Logger) -> None:
        self._context = context
        self._allowed = keyring.allowed
        self._log = logger
        self._counts: dict[str, int] = {}
        self._logged_at: dict[str, float] = {}
        self._accepted = self._succeeded = self._failed = 0
        # One sample per second of (time, accepted connections, ended handshakes), kept for `HANDSHAKE_WINDOW_S`.
        self._accept_samples: deque[tuple[float, int, int]] = deque()
        self._last_accepted_at = 0.0
        self._unauthenticated_max = max(
            UNAUTHENTICATED_MIN_COUNT, min(UNAUTHENTICATED_MAX_COUNT, descriptor_limit() // 4)
        )
        self._listeners: list[PausableListener] = []
        self._reserve = DescriptorReserve()
        self._is_paused = False
        self._resume_check_at = 0.0  # used only while paused
        self._monitors: dict[Socket, Inflow] = {}
        self._ports: dict[Inflow, int] = {}
        self._inflow_check_at = self._inflow_checked_at = self._inflow_checked_cpu_s = 0.0
        self._has_suspicious_inflow = False
        self._poller = zmq.Poller()
        self._wake_reader, self._wake_writer = socket.socketpair()
        for end in (self._wake_reader, self._wake_writer):
            end.setblocking(False)
        self._poller.register(self._wake_reader.fileno(), zmq.POLLIN)
        self._zap: Socket | None = None
        if keyring.keys:
            self._zap = context.socket(zmq.ROUTER)
            self._zap.setsockopt(zmq.LINGER, 0)
            self._zap.bind(_ZAP)
            self._poller.register(self._zap, zmq.POLLIN)

    @contextlib.contextmanager
    def watching(self, listening: Socket, inflow: Inflow) -> Generator[None]:
        """Start monitoring a listening socket and its inflow. Bind the socket inside the `with` block."""
        monitor = open_monitor(self._context, listening, _EVENTS | HANDSHAKE_FAILED)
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
        if now - self._last_accepted_at > HANDSHAKE_WINDOW_S:
            resolved_count = self._accepted
        else:
            resolved_count = next(
                (count for at, count, _ in list(self._accept_samples)[:1] if now - at > HANDSHAKE_WINDOW_S), 0
            )
        if resolved_count > self._succeeded + self._failed:
            counts[_NO_ZMTP] = resolved_count - self._succeeded - self._failed
        return counts

    def wake(self) -> None:
        """Make `wait` return soon. Any thread may call this."""
        with contextlib.suppress(OSError):  # a wake-up is already pending, or the authenticator is closed
            self._wake_writer.send(b"!")

    def wait(self, seconds: float, *, interruptible: bool = True) -> None:
        """Handle authentication requests and connection events for `seconds`, or until `wake` if `interruptible`."""
        until = time.monotonic() + seconds
        while True:
            if self._is_paused and time.monotonic() >= self._resume_check_at:
                self._try_resume()
            if time.monotonic() >= self._inflow_check_at:
                self._check_inflows()
            left_s = until - time.monotonic()
            if self._has_suspicious_inflow:
                left_s = min(left_s, self._inflow_check_at - time.monotonic())
            if self._is_paused:
                left_s = min(left_s, self._resume_check_at - time.monotonic())
            ready = dict(self._poller.poll(max(0, math.ceil(left_s * 1000))))
            if self._zap is not None and self._zap in ready:
                self._read_batch(self._zap, self._authenticate)
            for monitor, inflow in self._monitors.items():
                if monitor in ready:
                    self._read_batch(monitor, partial(self._handle_event, inflow))
            is_woken = self._wake_reader.fileno() in ready
            if is_woken:
                with contextlib.suppress(BlockingIOError):
                    self._wake_reader.recv(4096)
            if (is_woken and interruptible) or time.monotonic() >= until:
                return

    def close(self) -> None:
        """Close the authenticator. Connections that are still waiting for authentication are not admitted."""
        for zmq_socket in (self._zap, *self._monitors):
            if zmq_socket is not None:
                zmq_socket.close(0)
        self._zap = None
        self._monitors.clear()
        for listener in self._listeners:
            listener.close()
        self._listeners.clear()
        self._reserve.release()
        self._wake_reader.close()
        self._wake_writer.close()

    def close_in_child(self) -> None:
        """In a forked child process, close the inherited listening sockets and accepted connections.

        If they stayed open, peers could still connect after the parent process has died, and would consider the node
        alive.
        """
        # libzmq's internal state stays unchanged, because the child process never uses libzmq's copy of the sockets.
        for listener in self._listeners:
            listener.close()
            close_inherited(listener.descriptor, listener.port)
        self._listeners.clear()
        for inflow, port in self._ports.items():
            inflow.close_in_child(port)

    @staticmethod
    def _read_batch(source: Socket, handle: Callable[[list[bytes]], None]) -> None:
        with contextlib.suppress(zmq.Again):
            for _ in range(READ_BATCH_MAX_COUNT):
                handle(read_parts(source, 16))

    # --- authentication -----------------------------------------------------------------------------------------------

    def _authenticate(self, parts: list[bytes]) -> None:
        """Answer one ZAP request (RFC 27) from libzmq: admit the connection if the client's key is allowed."""
        if b"" not in parts or self._zap is None:
            return
        # The parts are the routing envelope, an empty delimiter, version, request id, domain, address, identity,
        # mechanism and credentials.
        body_start = parts.index(b"") + 1
        envelope, request = parts[:body_start], parts[body_start:]
        if len(request) < 6:
            return
        _, request_id, domain, address, _, mechanism, *credentials = request
        user = None
        if domain == DOMAIN.encode() and mechanism == b"CURVE" and len(credentials) == 1:
            user = self._allowed.get(credentials[0])
        if user is None:
            self._log_denial(_WRONG_SECRET, address.decode("ascii", "replace"))
        status = (b"400", b"not a member's key", b"") if user is None else (b"200", b"OK", user.encode())
        with contextlib.suppress(zmq.ZMQError):  # the connection is already gone
            for part in (*envelope, b"1.0", request_id, *status):
                CALLS.send(self._zap, part, has_more=True)
            CALLS.send(self._zap, b"")

    # --- connection events --------------------------------------------------------------------------------------------

    def _handle_event(self, inflow: Inflow, parts: list[bytes]) -> None:
        event, value = struct.unpack("=hi", parts[0])
        if event == zmq.EVENT_ACCEPTED:
            inflow.add_connection(value)
            self._record_accept()
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._succeeded += 1
        elif event == zmq.EVENT_LISTENING:
            with contextlib.suppress(OSError):  # without a spare descriptor the listener cannot be paused
                listening = PausableListener(value)
                self._listeners.append(listening)
                self._ports[inflow] = listening.port
        elif event == zmq.EVENT_ACCEPT_FAILED:
            if value in _TABLE_FULL:
                self._count(_NO_DESCRIPTOR)
                self._pause()
        elif event & HANDSHAKE_FAILED:
            self._failed += 1
            self._count(_denial_reason(event, value))

    def _record_accept(self) -> None:
        self._accepted += 1
        self._last_accepted_at = now = time.monotonic()
        if not self._accept_samples or now - self._accept_samples[-1][0] >= 1:
            self._accept_samples.append((now, self._accepted, self._succeeded + self._failed))
        self._drop_old_samples(now)
        if self._count_unauthenticated() >= self._unauthenticated_max:
            self._pause()

    def _drop_old_samples(self, now: float) -> None:
        while len(self._accept_samples) > 1 and now - self._accept_samples[1][0] > HANDSHAKE_WINDOW_S:
            self._accept_samples.popleft()

    def _count_unauthenticated(self) -> int:
        """Estimate the number of connections whose handshake is still in progress. The estimate may be too high."""
        if not self._accept_samples:
            return 0
        at, accepted, ended = self._accept_samples[0]
        if time.monotonic() - at > HANDSHAKE_WINDOW_S and len(self._accept_samples) == 1:
            return 0
        return max(0, self._accepted - accepted + 1 - (self._succeeded + self._failed - ended))

    # --- pausing the listeners ----------------------------------------------------------------------------------------

    def _pause(self) -> None:
        if not self._is_paused:
            self._is_paused = True
            self._count(_PAUSED)
            for listener in self._listeners:
                listener.pause()
        self._try_resume()

    def _try_resume(self) -> None:
        """Close the connections that are waiting to be accepted, and allow new ones if the flood is over."""
        now = time.monotonic()
        self._resume_check_at = now + RESUME_CHECK_INTERVAL_S
        self._drop_old_samples(now)
        for listener in self._listeners:
            count = listener.reject_pending()
            if count:
                self._counts[_TURNED_AWAY] = self._counts.get(_TURNED_AWAY, 0) + count
        self._reserve.release()  # only now, or the waiting connections would use up the reserve too
        if self._count_unauthenticated() <= self._unauthenticated_max // 2 and has_free_descriptors():
            self._is_paused = False
            self._reserve.fill()
            for listener in self._listeners:
                listener.resume()

    # --- unfinished messages ------------------------------------------------------------------------------------------

    def _check_inflows(self) -> None:
        started_at, cpu_s = time.monotonic(), time.process_time()
        is_idle = cpu_s - self._inflow_checked_cpu_s < INFLOW_CHECK_CPU_S and not self._has_suspicious_inflow
        if is_idle and started_at - self._inflow_checked_at < INFLOW_IDLE_INTERVAL_S:
            return
        self._inflow_checked_at, self._inflow_checked_cpu_s = started_at, cpu_s
        for inflow, port in self._ports.items():
            for address in inflow.enforce_limits(port):
                self._count(_ENDLESS_MESSAGE, address)
        now = time.monotonic()
        self._has_suspicious_inflow = any(inflow.has_suspicious for inflow in self._ports)
        pause_s = INFLOW_RECHECK_INTERVAL_S if self._has_suspicious_inflow else INFLOW_CHECK_INTERVAL_S
        # A routine check runs when the thread wakes up for a heartbeat, and must not just miss the next wake-up.
        self._inflow_check_at = now + max(0.9 * pause_s, (now - started_at) / INFLOW_CHECK_TIME_SHARE)

    def _count(self, reason: str, address: str = "") -> None:
        self._counts[reason] = self._counts.get(reason, 0) + 1
        if reason != _UNFINISHED:  # every port check causes one, so it is not logged
            self._log_denial(reason, address)

    def _log_denial(self, reason: str, address: str) -> None:
        now = time.monotonic()
        if now - self._logged_at.get(reason, -LOG_INTERVAL_S) >= LOG_INTERVAL_S:
            self._logged_at[reason] = now
            source = f" from={address}" if address else ""
            advice = _LIMIT_ADVICE if reason == _NO_DESCRIPTOR else ""
            self._log.warning("! %s%s%s; see `zhero stats` for counts", reason, source, advice)


def _denial_reason(event: int, value: int) -> str:
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH or value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
        return _WRONG_SECRET
    if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
        return _UNFINISHED
    return _NOT_ENCRYPTED if value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH else _BAD_HANDSHAKE
