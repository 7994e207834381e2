"""Block new connections to a libzmq listening socket during a flood of connections.

libzmq accepts every connection, and each connection uses a file descriptor until its handshake times out. A flood can
use up all descriptors. libzmq then retries `accept` in a busy loop.

To prevent this, a socket filter drops the packets that would start new connections. The peer's TCP stack retries a
second later. Established connections are not affected. Connections that are already in the accept queue are closed.

Socket filters exist only on Linux. On other systems, the only defence is to empty the accept queue repeatedly. See
Linux's Documentation/networking/filter.rst and accept(2).
"""

import contextlib
import errno
import os
import socket

from zhero._system.os.sockets import drop_connection_attempts

RESERVE_COUNT = 16
"""Number of file descriptors that a node reserves, so that it can still work during a flood of connections."""
FREE_COUNT = 2 * RESERVE_COUNT
"""Number of file descriptors that must be free before a paused listening socket accepts connections again."""
_REJECT_BATCH_MAX_COUNT = 10_000
"""Maximum number of connections that one `reject_pending` call closes: more than the kernel's accept queue holds."""


class PausableListener:
    """An object that can temporarily block new connections to a libzmq listening socket.

    It works on a duplicate of the socket's file descriptor.

    Attributes:
        descriptor: libzmq's file descriptor, not the duplicate.

    Raises:
        OSError: No descriptor is left for the duplicate.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._socket = socket.socket(fileno=socket.dup(descriptor))
        self.port: int = self._socket.getsockname()[1]
        self._socket.setblocking(False)  # also affects libzmq, which must not block on a connection rejected here
        self._spare = DescriptorReserve(1)  # released to accept and reject connections when no descriptor is left

    def pause(self) -> None:
        """Drop all new connection attempts. This works only on Linux."""
        # Drop the packets instead of refusing the connection. Members take a refusal as proof that this node is dead.
        drop_connection_attempts(self._socket, True)

    def resume(self) -> None:
        drop_connection_attempts(self._socket, False)

    def reject_pending(self) -> int:
        """Close and count the connections that wait to be accepted, so that libzmq stops trying to accept them."""
        count = 0
        self._spare.release()
        while count < _REJECT_BATCH_MAX_COUNT:
            try:
                connection, _ = self._socket.accept()
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    # libzmq has taken the spare descriptor. No connection can be closed until the first handshakes time
                    # out.
                    break
                continue  # the connection is already gone
            connection.close()
            count += 1
        self._spare.fill()
        return count

    def close(self) -> None:
        """Close this object's duplicate of the listening socket's file descriptor.

        Call this before libzmq closes the socket. The port stays open for as long as the duplicate exists.
        """
        self._socket.close()
        self._spare.release()


class DescriptorReserve:
    """Spare file descriptors. They are released when a flood of connections has used up all other descriptors."""

    def __init__(self, count: int = RESERVE_COUNT) -> None:
        self._count = count
        self._descriptors: list[int] = []
        self.fill()

    @property
    def is_full(self) -> bool:
        return len(self._descriptors) == self._count

    def fill(self) -> None:
        """Open spare file descriptors until the reserve is full, or the process cannot open more."""
        with contextlib.suppress(OSError):
            while not self.is_full:
                self._descriptors.append(os.open(os.devnull, os.O_RDONLY))

    def release(self) -> None:
        """Close the reserved descriptors, so that the process can use them."""
        while self._descriptors:
            os.close(self._descriptors.pop())


def has_free_descriptors() -> bool:
    """Return whether the process can open `FREE_COUNT` more descriptors."""
    probe = DescriptorReserve(FREE_COUNT)
    is_full = probe.is_full
    probe.release()
    return is_full
