"""Send and receive on a ZeroMQ socket without blocking, and without releasing the GIL.

pyzmq releases the GIL for every part that it sends or receives, even if the call cannot block. If another thread of the
application is computing, regaining the GIL takes 5 ms or more. If that thread is in C code such as `json.loads`, it
takes until that call returns, and the node reads only a few frames a second. A non-blocking call only accesses a queue
in memory, because libzmq's own thread does the I/O and the encryption. So this module calls pyzmq's copy of libzmq
through `ctypes.PyDLL`, which keeps the GIL.

If pyzmq does not expose the functions of libzmq, as with a statically linked build, its own methods are used.
"""

from __future__ import annotations

import contextlib
import errno
import sys
from typing import TYPE_CHECKING, Any, NamedTuple

import zmq
import zmq.backend

from zhero._system.os.libraries import load_keeping_gil

if TYPE_CHECKING:
    import ctypes
else:
    with contextlib.suppress(ImportError):  # Python can be built without it.
        import ctypes

Socket = zmq.Socket[bytes]

# Plain integers: an operation on an enum flag costs as much as reading a small frame.
_LAST_PART = int(zmq.NOBLOCK)
_EARLIER_PART = int(zmq.NOBLOCK | zmq.SNDMORE)
_SRCFD = int(zmq.SRCFD)
_USER_ID = "User-Id"


class Source(NamedTuple):
    """The connection on which a part has arrived.

    Attributes:
        user: The authenticated user id of the sender, or "" if there is none.
    """

    descriptor: int
    user: str


class PyzmqCalls:
    """The calls as pyzmq makes them. Each releases the GIL."""

    def send(self, socket: Socket, data: bytes, has_more: bool = False) -> None:
        """Queue one part of a message. With `has_more`, another part must follow.

        Raises:
            zmq.Again: The queue is full.
            zmq.ZMQError: The socket is closed, or the connection of a ROUTER socket no longer exists.
        """
        socket.send(data, _EARLIER_PART if has_more else _LAST_PART)

    def receive(self, socket: Socket) -> tuple[bytes, bool]:
        """Return the next part, and whether its message has more parts. The parts of a message arrive together.

        Raises:
            zmq.Again: No part is waiting.
        """
        return socket.recv(zmq.NOBLOCK), bool(socket.getsockopt(zmq.RCVMORE))

    def receive_with_source(self, socket: Socket) -> tuple[bytes, bool, Source]:
        """Like `receive`, but also return the connection on which the part has arrived."""
        part, user = socket.recv(zmq.NOBLOCK, copy=False), ""
        with contextlib.suppress(zmq.ZMQError, UnicodeDecodeError):
            user = str(part.get(_USER_ID))
        return part.bytes, part.more, Source(int(part.get(zmq.SRCFD)), user)


class DirectCalls:
    """The methods of `PyzmqCalls`, as direct calls of libzmq that keep the GIL.

    Raises:
        AttributeError: The library does not expose the functions of libzmq.
    """

    def __init__(self, library: ctypes.PyDLL) -> None:
        def declare(name: str, result: type, *arguments: type) -> Any:
            function: Any = getattr(library, name)
            function.restype, function.argtypes = result, arguments
            return function

        # A `zmq_msg_t` has 64 opaque bytes in libzmq 4.2 and later, and fewer in earlier versions.
        self._new_message = ctypes.c_uint64 * 8
        integer, pointer, text = ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p
        self._send = declare("zmq_send", integer, pointer, text, ctypes.c_size_t, integer)
        self._init = declare("zmq_msg_init", integer, pointer)
        self._receive = declare("zmq_msg_recv", integer, pointer, pointer, integer)
        self._data = declare("zmq_msg_data", pointer, pointer)
        self._more = declare("zmq_msg_more", integer, pointer)
        self._get = declare("zmq_msg_get", integer, pointer, integer)
        self._get_text = declare("zmq_msg_gets", text, pointer, text)
        self._close = declare("zmq_msg_close", integer, pointer)

    def send(self, socket: Socket, data: bytes, has_more: bool = False) -> None:
        # The address of a closed socket is 0, for which libzmq reports ENOTSOCK.
        while self._send(socket.underlying, data, len(data), _EARLIER_PART if has_more else _LAST_PART) < 0:
            _raise_unless_interrupted()

    def receive(self, socket: Socket) -> tuple[bytes, bool]:
        message = self._new_message()
        self._init(message)
        try:
            return self._read(socket, message), self._more(message) == 1
        finally:
            self._close(message)

    def receive_with_source(self, socket: Socket) -> tuple[bytes, bool, Source]:
        message, user = self._new_message(), ""
        self._init(message)
        try:
            data = self._read(socket, message)
            with contextlib.suppress(UnicodeDecodeError):
                user = (self._get_text(message, _USER_ID.encode()) or b"").decode()
            return data, self._more(message) == 1, Source(self._get(message, _SRCFD), user)
        finally:
            self._close(message)

    def _read(self, socket: Socket, message: object) -> bytes:
        while (size := self._receive(message, socket.underlying, _LAST_PART)) < 0:
            _raise_unless_interrupted()
        return ctypes.string_at(self._data(message), size)


def _raise_unless_interrupted() -> None:
    number = ctypes.get_errno()
    if number == errno.EAGAIN:
        raise zmq.Again(number)
    if number == zmq.ETERM:
        raise zmq.ContextTerminated(number)
    if number != errno.EINTR:
        raise zmq.ZMQError(number)


def choose_calls() -> DirectCalls | PyzmqCalls:
    """Return the direct calls if this build of pyzmq allows them."""
    # A lookup in the extension module also searches the libraries that it links, and so finds the right libzmq.
    library = load_keeping_gil(str(sys.modules[zmq.backend.Socket.__module__].__file__))
    try:
        return PyzmqCalls() if library is None else DirectCalls(library)
    except AttributeError:
        return PyzmqCalls()


CALLS = choose_calls()
