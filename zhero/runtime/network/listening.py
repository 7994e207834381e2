"""A listening socket of libzmq's that can be told to take nobody for a while.

libzmq takes whoever connects. Where the process has no descriptor left it can't, and tries again at once, for ever: the
connection waits, so the socket stays ready. And each connection of a stranger is a descriptor for as long as its
handshake may last. So the gate counts, and pauses what it watches:

    pause     the system drops each packet that would begin a connection (a filter of one instruction, "keep 0 bytes");
              whoever connects tries again by itself, a second later. It is not refused: others would take the node
              for dead. Who has been taken in by the system and not by libzmq is sent away (`turn_away`); where libzmq
              has the last descriptor, it tries on until the first handshakes have run out of time
    resume    the filter is taken off

The connections that are open notice nothing of it. Where the system has no such filters (macOS), nobody can be kept
from knocking, and whoever waits is sent away again and again.

Meanwhile the node itself needs descriptors, and the strangers have them all until their time is over: so some are kept
(`Reserve`) from the start, and given up when the listeners are paused.

What names the socket is its descriptor, which libzmq tells when it begins to listen; here is a copy of it, which has to
be closed when the node ends, or the port would seem to be open.

Source: Linux's Documentation/networking/filter.rst; accept(2).
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from array import array

RESERVE_COUNT = 16
"""Descriptors that a node keeps for itself."""
FREE_COUNT = 2 * RESERVE_COUNT
"""So many descriptors have to be free before connections are taken again."""
_ATTACH_FILTER, _DETACH_FILTER = 26, 27
"""Of Linux's `setsockopt`; Python does not name them."""
_DROP_ALL = struct.pack("HBBI", 0x06, 0, 0, 0)
"""BPF: return 0."""
_TURNED_AWAY_MAX = 10_000
"""In one go; the system keeps fewer waiting."""


class Listening:
    """One socket that listens.

    Args:
        descriptor: of libzmq's.

    Attributes:
        descriptor: the same.
        port: where it does.

    Raises:
        OSError: there is none left for the copy.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._socket = socket.socket(fileno=os.dup(descriptor))
        self.port: int = self._socket.getsockname()[1]
        self._socket.setblocking(False)  # both: libzmq must not wait for somebody who was turned away
        self._spare: int | None = None  # a descriptor that is kept, so that there is one to send people away with
        self._keep_spare()

    def pause(self) -> None:
        """Let nobody in from now on; who waits is sent away."""
        if sys.platform == "linux":
            kept = array("B", _DROP_ALL)
            address, _ = kept.buffer_info()
            program = struct.pack("HL", 1, address)
            try:
                self._socket.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, program)
            except OSError:  # a system that has no filters
                pass

    def resume(self) -> None:
        """Let people in again."""
        if sys.platform == "linux":
            try:
                self._socket.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)
            except OSError:  # there was none
                pass

    def turn_away(self) -> int:
        """Take whoever waits, and close at once; how many. They would keep libzmq trying."""
        count = 0
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None
        while count < _TURNED_AWAY_MAX:
            try:
                taken, _ = self._socket.accept()
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    break  # libzmq was quicker, and has the last one
                continue  # gone already
            taken.close()
            count += 1
        self._keep_spare()
        return count

    def close(self) -> None:
        """Before libzmq closes its own."""
        self._socket.close()
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None

    def _keep_spare(self) -> None:
        if self._spare is None:
            try:
                self._spare = os.dup(self._socket.fileno())
            except OSError:
                pass


class Reserve:
    """Descriptors that are kept for bad times."""

    def __init__(self) -> None:
        self._kept: list[int] = []
        self.fill()

    def fill(self) -> None:
        """Keep as many as there should be, as far as there are any."""
        try:
            while len(self._kept) < RESERVE_COUNT:
                self._kept.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
        except OSError:
            pass

    def release(self) -> None:
        """Let the process have them."""
        while self._kept:
            os.close(self._kept.pop())


def has_room(count: int = FREE_COUNT) -> bool:
    """Whether so many descriptors are free, of the process and of the system."""
    taken: list[int] = []
    try:
        for _ in range(count):
            taken.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
        return True
    except OSError:
        return False
    finally:
        for descriptor in taken:
            os.close(descriptor)
