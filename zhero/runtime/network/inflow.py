"""Protection against peers that never finish a multipart message.

libzmq limits the size of a part and the number of queued messages, but it buffers the parts of an unfinished message
without any limit. An authenticated peer could therefore fill the memory. The node cannot see those parts, so it reads
from the kernel how many bytes each connection has received (`TCP_INFO`). This works only on Linux.

The *pending* bytes of a connection are those received since its last complete message was read. They count as an
*unfinished message* if they exceed `SUSPICIOUS_BYTES` and the event loop has since had a chance to read them.

A connection is shut down, which makes libzmq discard its buffer, in these cases:

- Its unfinished message exceeds `UNFINISHED_MAX_BYTES`.
- All unfinished messages together exceed `UNFINISHED_TOTAL_MAX_BYTES`. The largest are closed first.
- It has more than `PENDING_MAX_BYTES` pending while the event loop reads nothing.
- It has sent a complete message with very many parts.
- It is a heartbeat subscriber and has sent more than `SUBSCRIBER_MAX_BYTES` in total.

The state has at most one entry per file descriptor. See tcp(7) and linux/tcp.h.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import sys
from collections.abc import Generator

from ...core.lazy_dataclass import dataclass
from ...core.limits import FRAME_MAX_BYTES, MIB

NOTICED_BYTES = 4 * FRAME_MAX_BYTES
UNENDED_MAX_BYTES = 32 * MIB
"""Maximum size of one unfinished message. A valid message has at most `FRAME_MAX_BYTES`."""
UNENDED_ALL_MAX_BYTES = 256 * MIB
"""Maximum size of all unfinished messages together."""
PENDING_MAX_BYTES = 512 * MIB
"""Maximum pending bytes of one connection while the event loop reads nothing."""
SUBSCRIBER_MAX_BYTES = 16 * 1024
"""Maximum total bytes from a subscriber, whose subscriptions libzmq stores. A normal one sends about 700."""
_INFO_BYTES, _RECEIVED_AT = 136, 128
"""Size of `struct tcp_info` up to and including `tcpi_bytes_received`, and the offset of that field."""


@dataclass(slots=True)
class _Connection:
    """The input counters of one connection.

    Attributes:
        received_bytes: Total bytes received, as of the last check.
        message_count: Complete messages read, as of the last check.
        base_bytes: The value of `received_bytes` when `message_count` last increased.
        suspicious_since: The socket's drain count and message count when the pending bytes first became suspicious.
    """

    bytes: int = 0
    read: int = 0
    base: int = 0
    noticed: tuple[int, int] | None = None

    @property
    def pending(self) -> int:
        return self.bytes - self.base


class Inflow:
    """Tracks the incoming bytes of each connection of one listening socket.

    The event loop records the messages that it reads, and the heartbeat thread enforces the limits.

    Args:
        max_bytes: Maximum total bytes per connection. If 0, only unfinished messages are limited.

    Attributes:
        drain_count: How often the event loop has read the socket until it was empty. The reader increments it.
    """

    def __init__(self, bytes_max: int = 0) -> None:
        self._bytes_max = bytes_max
        self.emptied = 0
        self._messages = 0
        self._read: dict[int, int] = {}
        self._condemned: set[int] = set()
        self._connections: dict[int, _Connection] = {}

    # --- called on the event loop -------------------------------------------------------------------------------------

    def read(self, descriptor: int) -> None:
        """Record that a complete message was read from a connection."""
        self._messages += 1
        self._read[descriptor] = self._read.get(descriptor, 0) + 1

    def condemn(self, descriptor: int) -> None:
        """Mark a connection to be shut down by the next call of `enforce_limits`."""
        self._condemned.add(descriptor)

    # --- called in the heartbeat thread -------------------------------------------------------------------------------

    @property
    def is_odd(self) -> bool:
        """Whether a connection has suspiciously many pending bytes, so that the next check should come soon."""
        return any(it.noticed is not None for it in self._connections.values())

    def opened(self, descriptor: int) -> None:
        """Start tracking a newly accepted connection."""
        if sys.platform == "linux":
            self._connections[descriptor] = _Connection(read=self._read.get(descriptor, 0))

    def let_go(self, port: int) -> None:
        """Close the inherited connections in a forked child process."""
        for descriptor in self._connections:
            close_inherited(descriptor, port)
        self._connections.clear()

    def look(self, port: int) -> list[str]:
        """Shut down the connections that exceed a limit, and return the addresses of their peers.

        Args:
            port: The port on which the socket listens.
        """
        unended: list[tuple[int, int]] = []
        condemned, self._condemned = self._condemned, set()
        for descriptor, known in list(self._connections.items()):
            received = _received(descriptor, port)
            if received is None or received < known.bytes:  # closed; a new connection is reported separately
                del self._connections[descriptor]
                continue
            known.bytes = received
            if descriptor in condemned:
                unended.append((sys.maxsize, descriptor))
            elif self._bytes_max:
                if received > self._bytes_max:
                    unended.append((received, descriptor))
            elif self._is_unended(descriptor, known):
                unended.append((known.pending, descriptor))
        return self._cut(sorted(unended, reverse=True), port)

    def _is_unended(self, descriptor: int, known: _Connection) -> bool:
        read = self._read.get(descriptor, 0)
        if read != known.read:
            known.read, known.base, known.noticed = read, known.bytes, None
        if known.pending <= NOTICED_BYTES:
            return False
        if known.noticed is None:
            known.noticed = self.emptied, self._messages
            return False
        emptied, messages = known.noticed
        # libzmq reads connections round robin, so a complete message would have been read by now.
        had_its_turn = self.emptied > emptied or self._messages - messages > 2 * len(self._connections)
        return had_its_turn or known.pending > PENDING_MAX_BYTES

    def _cut(self, unended: list[tuple[int, int]], port: int) -> list[str]:
        """Shut down connections, given as (size, descriptor) from largest to smallest, until the limits are met."""
        addresses: list[str] = []
        left = sum(size for size, _ in unended if size < sys.maxsize)
        for size, descriptor in unended:
            if not self._bytes_max and size <= UNENDED_MAX_BYTES and left <= UNENDED_ALL_MAX_BYTES:
                break
            if size < sys.maxsize:
                left -= size
            del self._connections[descriptor]
            address = _shut_down(descriptor, port)
            if address is not None:
                addresses.append(address)
        return addresses


@contextlib.contextmanager
def _borrowed(descriptor: int, port: int) -> Generator[socket.socket | None]:
    """Provide a socket object for one of libzmq's descriptors, without taking ownership of it.

    libzmq may close the descriptor at any time, and another file may reuse the number. The value is None unless the
    descriptor is still a socket on this port.
    """
    try:
        it = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fileno=descriptor)
    except OSError:
        yield None
        return
    try:
        yield it if _port_of(it) == port else None
    finally:
        it.detach()


def close_inherited(descriptor: int, port: int) -> None:
    """Close an inherited libzmq socket in a forked child process, if it is still a socket on this port."""
    with _borrowed(descriptor, port) as it:
        if it is not None:
            it.close()


def _port_of(it: socket.socket) -> int:
    """Return the socket's local port, or 0 if it has none."""
    try:
        return int(it.getsockname()[1])
    except (OSError, IndexError, ValueError, TypeError):
        return 0


def _received(descriptor: int, port: int) -> int | None:
    """Return the total bytes that a connection has received, or None if it is no longer a connection on this port."""
    if sys.platform != "linux":
        return None
    with _borrowed(descriptor, port) as it:
        try:
            info = b"" if it is None else it.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
        except OSError:
            return None
    return int(struct.unpack_from("=Q", info, _RECEIVED_AT)[0]) if len(info) == _INFO_BYTES else None


def _shut_down(descriptor: int, port: int) -> str | None:
    """Shut down a connection so that libzmq closes it. Return the peer's address, or None if it was already closed."""
    with _borrowed(descriptor, port) as it:
        if it is None:
            return None
        try:
            address = str(it.getpeername()[0])
            it.shutdown(socket.SHUT_RDWR)
        except OSError:
            return None
    return address
