"""The connection on which the threads of callers exchange records with a witness (see `_core/calls/witness.py`).

One thread at a time uses the socket, and sends the records of all waiting callers. Most of the others then find their
records confirmed. The event loop takes no part.
"""

import math
import threading
import time
from collections.abc import Callable
from random import Random

import zmq

from zhero._model.codec import frames as wire
from zhero._model.schema.members import Incarnation

from ..discovery.secrets import Keyring
from ..intake_queue import SILENCE_MS, Queued, UnconfirmedRecords
from .nonblocking import CALLS, Socket
from .sockets import ZmqContext, connect, new_socket

CLOSE_WAIT_S = 1.0
"""How long `close` waits for the thread that uses the socket. A signal handler may have interrupted that thread."""
_POLLIN = int(zmq.POLLIN)


class WitnessConnection:
    """A DEALER socket to the current witness, which is opened on first use. Any thread may call the methods.

    Args:
        address_of: Returns the endpoint and the key of a member, or None.
    """

    def __init__(
        self,
        context: ZmqContext,
        tag: bytes,
        keyring: Keyring,
        address_of: Callable[[Incarnation], tuple[str, str] | None],
    ) -> None:
        self._context = context
        self._tag = tag
        self._keyring = keyring
        self._address_of = address_of
        self._lock = threading.RLock()  # A signal handler or a finalizer may enqueue a job too.
        self._is_in_use = self._is_closed = False
        self._socket: Socket | None = None
        self._witness: Incarnation | None = None  # the socket's peer, while no reply is outstanding
        self._descriptor = -1

    def confirm(self, queued: Queued, records: UnconfirmedRecords) -> bool:
        """Block until the witness has stored the records of a call. Return False after a refusal or a silence."""
        until_s = time.monotonic() + SILENCE_MS / 1000
        try:
            if not self._lock.acquire(timeout=SILENCE_MS / 1000) or self._is_in_use:
                return queued.is_confirmed
            try:
                self._is_in_use = True
                while not queued.is_confirmed:
                    if not self._exchange(records, until_s):
                        return False
                return True
            except zmq.ZMQError, wire.WireError:
                return False
            finally:
                self._is_in_use = False
        finally:
            try:  # A signal handler could raise inside `suppress`, and the lock would stay held.
                self._lock.release()
            except RuntimeError:
                pass

    def _exchange(self, records: UnconfirmedRecords, until_s: float) -> bool:
        """Send the unconfirmed records, and return whether the witness has stored them in time."""
        witness = records.witness.incarnation
        socket = self._socket if self._witness == witness else self._reconnect(witness)
        if socket is None:
            return False
        frame, position = records.request()
        self._witness = None  # After an interruption, a late reply must not count as that of the next request.
        CALLS.send(socket, wire.encode(frame, self._tag))
        # Wait for the descriptor. A wait for the socket would crash if a signal handler stops the node meanwhile.
        while not int(socket.getsockopt(zmq.EVENTS)) & _POLLIN:
            if (left_s := until_s - time.monotonic()) <= 0:
                return False
            zmq.zmq_poll([(self._descriptor, _POLLIN)], math.ceil(left_s * 1000))
        data, has_more = CALLS.receive(socket)
        self._witness = None if has_more else witness
        records.handle_reply(wire.decode(data, self._tag))
        return records.confirmed_position >= position

    def _reconnect(self, witness: Incarnation) -> Socket | None:
        self._close_socket()
        if self._is_closed or (address := self._address_of(witness)) is None:
            return None
        socket = self._socket = new_socket(self._context, zmq.DEALER, send_max=1, receive_max=1, linger_ms=0)
        self._descriptor = int(socket.getsockopt(zmq.FD))
        self._keyring.configure_client(socket, address[1])
        return socket if connect(socket, address[0], Random()) else None

    def _close_socket(self) -> None:
        self._witness = None
        if self._socket is not None:
            self._socket.close()

    def close(self) -> None:
        """Close the socket for good. This method blocks while a caller waits for a reply."""
        self._is_closed = True
        is_locked = self._lock.acquire(timeout=CLOSE_WAIT_S)
        self._close_socket()
        if is_locked:
            self._lock.release()
