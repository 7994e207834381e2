"""Call a function on an event loop whenever a socket is readable, even if the loop has no `add_reader`.

The default event loop of Windows has none. For such a loop, one thread waits in `select`, and the loop calls the
functions. The two take turns, so the thread never reports a socket that the loop is about to read.
"""

import asyncio
import contextlib
import contextvars
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue

_CLOSED_CHECK_S = 1.0
"""How often the thread checks whether its loop was closed while it still had readers."""
_POLL_S = 0.01


def add_reader(loop: asyncio.AbstractEventLoop, descriptor: int, callback: Callable[[], object]) -> None:
    """Do what `loop.add_reader` does, for a socket. The callback must tolerate a call when nothing can be read."""
    try:
        loop.add_reader(descriptor, callback)
    except NotImplementedError:
        if loop not in _threads:
            _threads[loop] = _SelectThread(loop)
        _threads[loop].add(descriptor, callback)


def remove_reader(loop: asyncio.AbstractEventLoop, descriptor: int) -> None:
    """Stop calling the socket's callback. The socket may be closed immediately afterwards."""
    try:
        loop.remove_reader(descriptor)
    except NotImplementedError:
        if (thread := _threads.get(loop)) is not None:
            thread.remove(descriptor)


class _SelectThread:
    """The thread that waits for the sockets of one loop. It ends with the last reader, or with the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: dict[int, Callable[[], object]] = {}
        self._turns: SimpleQueue[list[int]] = SimpleQueue()  # the sockets to wait for next; none ends the thread
        self._is_threads_turn = False
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_writer.setblocking(False)
        if self._wake_writer.family in (socket.AF_INET, socket.AF_INET6):  # On Windows, the pair is a TCP connection.
            self._wake_writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=self._run, name="zhero-select", daemon=True).start()
        loop.call_soon(self._finish_turn, ())

    def add(self, descriptor: int, callback: Callable[[], object]) -> None:
        self._callbacks[descriptor] = partial(contextvars.copy_context().run, callback)
        self._interrupt()

    def remove(self, descriptor: int) -> None:
        self._callbacks.pop(descriptor, None)
        if not self._callbacks:
            _threads.pop(self._loop, None)
            self._turns.put([])  # now, because the loop may never run again
        self._interrupt()

    def _interrupt(self) -> None:
        """End the thread's turn, because it waits for an outdated list of sockets."""
        if self._is_threads_turn:
            self._is_threads_turn = False
            with contextlib.suppress(OSError):  # The thread has ended.
                self._wake_writer.send(b"!")

    def _finish_turn(self, readable: Sequence[int]) -> None:
        self._is_threads_turn = False
        try:
            for descriptor in readable:
                if (callback := self._callbacks.get(descriptor)) is not None:
                    callback()
        finally:  # If a callback has raised, the sockets after it are reported again.
            self._is_threads_turn = True
            self._turns.put([*self._callbacks])

    # --- in the thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        with self._wake_reader, self._wake_writer:
            while descriptors := self._next_turn():
                readable = self._wait(descriptors)
                with contextlib.suppress(RuntimeError):  # The loop is closed.
                    self._loop.call_soon_threadsafe(self._finish_turn, readable)
        if self._loop.is_closed():
            _threads.pop(self._loop, None)

    def _next_turn(self) -> list[int]:
        while not self._loop.is_closed():
            with contextlib.suppress(Empty):
                return self._turns.get(timeout=_CLOSED_CHECK_S)
        return []

    def _wait(self, descriptors: list[int]) -> list[int]:
        wake = self._wake_reader.fileno()
        readable: list[int] = []
        while not (readable or self._loop.is_closed()):
            try:
                readable, _, _ = select.select([wake, *descriptors], [], [], _CLOSED_CHECK_S)
            except OSError:  # A socket has been removed and closed since the turn began.
                return []
            except ValueError:  # Windows cannot wait for more than 512 sockets, so let the loop try all of them.
                time.sleep(_POLL_S)
                return descriptors
        if wake in readable:
            self._wake_reader.recv(4096)
        return readable


_threads: dict[asyncio.AbstractEventLoop, _SelectThread] = {}
