"""Protection against peers that never finish a multipart message.

libzmq limits the size of a part and the number of queued messages, but it buffers the parts of an unfinished message
without any limit. An authenticated peer could therefore fill the memory. The node cannot see those parts, so it reads
from the kernel how many bytes each connection has received (`TCP_INFO`). Only Linux reports that number.

The *pending* bytes of a connection are those received since its last complete message was read. They count as an
*unfinished message* if they exceed `SUSPICIOUS_BYTES` and the event loop has since had a chance to read them.

A connection is shut down, which makes libzmq discard its buffer, in these cases:

- Its unfinished message exceeds `UNFINISHED_MAX_BYTES`.
- All unfinished messages together exceed `UNFINISHED_TOTAL_MAX_BYTES`. The largest are closed first.
- It has more than `PENDING_MAX_BYTES` pending while the event loop reads nothing.
- It has sent a complete message with very many parts.
- It is a heartbeat subscriber and has sent more than `SUBSCRIBER_MAX_BYTES` in total.

The state has at most one entry per file descriptor.
"""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Generator

from zhero._model.schema.limits import FRAME_MAX_BYTES, MIB
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.sockets import received_bytes

SUSPICIOUS_BYTES = 4 * FRAME_MAX_BYTES
UNFINISHED_MAX_BYTES = 32 * MIB
"""Maximum size of one unfinished message. A valid message has at most `FRAME_MAX_BYTES`."""
UNFINISHED_TOTAL_MAX_BYTES = 256 * MIB
"""Maximum size of all unfinished messages together."""
PENDING_MAX_BYTES = 512 * MIB
"""Maximum number of pending bytes on one connection while the event loop is blocked."""
SUBSCRIBER_MAX_BYTES = 16 * 1024
"""Maximum total number of bytes that a heartbeat subscriber is allowed to send to this node.

The limit is needed because libzmq keeps these bytes in memory. A normal subscriber sends about 700 bytes.
"""


@dataclass(slots=True)
class _ConnectionUsage:
    """The counts of bytes and messages that one connection has received.

    Attributes:
        received_bytes: Total bytes received, as of the last check.
        message_count: Complete messages read, as of the last check.
        base_bytes: The value of `received_bytes` when `message_count` last increased.
        suspicious_since: None until the connection has received over `SUSPICIOUS_BYTES` without completing a message.
            From then on, it holds the socket's `drain_count` and message count at that moment.
    """

    received_bytes: int = 0
    message_count: int = 0
    base_bytes: int = 0
    suspicious_since: tuple[int, int] | None = None

    @property
    def pending_bytes(self) -> int:
        return self.received_bytes - self.base_bytes


class Inflow:
    """A tracker that limits how many bytes each connection of a listening socket can send to this node.

    The event loop records the messages that it reads, and the heartbeat thread enforces the limits.

    Args:
        max_bytes: Maximum total bytes per connection. If 0, only the size of incomplete messages is limited.

    Attributes:
        drain_count: The number of times that the event loop has read all waiting messages from the socket.
    """

    def __init__(self, max_bytes: int = 0) -> None:
        self._max_bytes = max_bytes
        self.drain_count = 0
        self._message_count = 0
        self._message_counts: dict[int, int] = {}
        self._marked: set[int] = set()
        self._connections: dict[int, _ConnectionUsage] = {}

    # --- called on the event loop -------------------------------------------------------------------------------------

    def record_message(self, descriptor: int) -> None:
        """Record that a complete message was read from a connection."""
        self._message_count += 1
        self._message_counts[descriptor] = self._message_counts.get(descriptor, 0) + 1

    def mark_for_disconnect(self, descriptor: int) -> None:
        """Mark a connection to be shut down by the next call of `enforce_limits`."""
        self._marked.add(descriptor)

    # --- called in the heartbeat thread -------------------------------------------------------------------------------

    @property
    def has_suspicious(self) -> bool:
        """Whether some connection has received many bytes but no complete message, and should be checked again soon."""
        return any(usage.suspicious_since is not None for usage in self._connections.values())

    def add_connection(self, descriptor: int) -> None:
        self._connections[descriptor] = _ConnectionUsage(message_count=self._message_counts.get(descriptor, 0))

    def close_in_child(self, port: int) -> None:
        """Close the inherited connections in a forked child process."""
        for descriptor in self._connections:
            close_inherited(descriptor, port)
        self._connections.clear()

    def enforce_limits(self, port: int) -> list[str]:
        """Shut down the connections to `port` that exceed a limit, and return the addresses of their peers."""
        unfinished: list[tuple[int, int]] = []
        marked, self._marked = self._marked, set()
        for descriptor, usage in list(self._connections.items()):
            with _borrowed(descriptor, port) as connection:
                received = None if connection is None else received_bytes(connection)
            # A lower count belongs to a new connection with the same descriptor, which is reported separately.
            if connection is None or (received is not None and received < usage.received_bytes):
                del self._connections[descriptor]
            elif descriptor in marked:
                unfinished.append((sys.maxsize, descriptor))
            elif received is not None:
                usage.received_bytes = received
                if self._max_bytes:
                    if received > self._max_bytes:
                        unfinished.append((received, descriptor))
                elif self._has_unfinished_message(descriptor, usage):
                    unfinished.append((usage.pending_bytes, descriptor))
        return self._disconnect_largest(sorted(unfinished, reverse=True), port)

    def _has_unfinished_message(self, descriptor: int, usage: _ConnectionUsage) -> bool:
        message_count = self._message_counts.get(descriptor, 0)
        if message_count != usage.message_count:
            usage.message_count, usage.base_bytes, usage.suspicious_since = message_count, usage.received_bytes, None
        if usage.pending_bytes <= SUSPICIOUS_BYTES:
            return False
        if usage.suspicious_since is None:
            usage.suspicious_since = self.drain_count, self._message_count
            return False
        drain_count, total_messages = usage.suspicious_since
        # libzmq reads connections round robin, so a complete message would have been read by now.
        read_count = self._message_count - total_messages
        had_chance_to_be_read = self.drain_count > drain_count or read_count > 2 * len(self._connections)
        return had_chance_to_be_read or usage.pending_bytes > PENDING_MAX_BYTES

    def _disconnect_largest(self, unfinished: list[tuple[int, int]], port: int) -> list[str]:
        """Shut down the connections with the largest unfinished messages, until the size limits are met.

        `unfinished` has one `(size, descriptor)` pair for each connection, largest first.
        """
        addresses: list[str] = []
        remaining_bytes = sum(size for size, _ in unfinished if size < sys.maxsize)
        for size, descriptor in unfinished:
            if not self._max_bytes and size <= UNFINISHED_MAX_BYTES and remaining_bytes <= UNFINISHED_TOTAL_MAX_BYTES:
                break
            if size < sys.maxsize:
                remaining_bytes -= size
            del self._connections[descriptor]
            address = _shut_down(descriptor, port)
            if address is not None:
                addresses.append(address)
        return addresses


@contextlib.contextmanager
def _borrowed(descriptor: int, port: int) -> Generator[socket.socket | None]:
    """Wrap one of libzmq's file descriptors in a socket object, for use in a `with` block.

    Yield None if the descriptor is no longer a socket on `port`. Leaving the block does not close the descriptor.
    """
    try:
        connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fileno=descriptor)
    except OSError:
        yield None
        return
    try:
        # libzmq can close the descriptor at any time, and another file can then reuse the number.
        yield connection if _port_of(connection) == port else None
    finally:
        connection.detach()


def close_inherited(descriptor: int, port: int) -> None:
    """In a forked child process, close an inherited libzmq descriptor if it is still a socket on this port."""
    with _borrowed(descriptor, port) as connection:
        if connection is not None:
            connection.close()


def _port_of(connection: socket.socket) -> int:
    """Return the socket's local port, or 0 if it has none."""
    try:
        return int(connection.getsockname()[1])
    except OSError, IndexError, ValueError, TypeError:
        return 0


def _shut_down(descriptor: int, port: int) -> str | None:
    """Shut down a connection so that libzmq closes it. Return the peer's address, or None if it was already closed."""
    with _borrowed(descriptor, port) as connection:
        if connection is None:
            return None
        try:
            address = str(connection.getpeername()[0])
            connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            return None
    return address
