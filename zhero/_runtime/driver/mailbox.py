"""Pass calls from other threads to the node's event loop.

Threads append their calls to a deque. The loop is woken once, and then handles all calls that have arrived.

Code on the loop uses the mailbox too, for calls that it does not await. A call that it does await bypasses the mailbox,
and must first call `Mailbox.deliver_own`, so that the calls of one caller keep their order.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future

from zhero._model.schema.requests import Answer, Call
from zhero._system.concurrency.futures import SignalSafeFuture
from zhero._system.concurrency.loops import call_on_loop
from zhero._system.errors import NotRunning


class ThreadCall(SignalSafeFuture[Answer]):
    """A call to the engine from another thread. The same object serves as the future that receives the answer.

    The thread can cancel the future at any time. An answer that arrives after that is dropped.
    """

    call: Call
    is_delivered = False

    def on_cancel(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
        """Run `callback` on the event loop when this call is cancelled, even if that has already happened."""

        def on_done(thread_call: Future[Answer]) -> None:
            if thread_call.cancelled():
                call_on_loop(loop, callback)

        self.add_done_callback(on_done)


class Mailbox:
    """A queue that accepts calls from any thread between `open` and `close`.

    Args:
        handler: Receives the calls on the loop, in order. It must give each one an answer or an exception.
        not_running_error: Creates the error for a call that arrives before `open` or after `close`.

    Attributes:
        own: The undelivered calls that the loop's own thread has made, in order.
    """

    def __init__(
        self, handler: Callable[[list[ThreadCall]], None], not_running_error: Callable[[], NotRunning]
    ) -> None:
        self._handler = handler
        self._not_running_error = not_running_error
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_thread = 0
        self.own: dict[ThreadCall, None] = {}
        self.incoming: deque[ThreadCall] = deque()
        self._collected: deque[list[ThreadCall]] = deque()  # held until the next loop iteration
        self._is_wakeup_pending = False

    def open(self) -> None:
        """Start accepting calls on the running loop."""
        self._loop_thread = threading.get_ident()
        self._loop = asyncio.get_running_loop()

    def close(self) -> None:
        """Fail all calls that have not reached the engine. Call this on the event loop, or after it was closed."""
        self._loop = None
        self.own.clear()
        while self._collected:
            self._refuse(self._collected.popleft())
        self._collect()

    def put(self, call: Call) -> Future[Answer]:
        """Submit a call from any thread, and return a future for the answer. Cancel the future to stop waiting."""
        thread_call = ThreadCall()
        thread_call.call = call
        loop = self._loop
        if loop is None:
            self._refuse([thread_call])
            return thread_call
        self.incoming.append(thread_call)
        if threading.get_ident() == self._loop_thread:
            self.own[thread_call] = None
        if not self._is_wakeup_pending:
            try:
                self._is_wakeup_pending = True
                loop.call_soon_threadsafe(self._collect, thread_call)
            except BaseException as error:
                self._is_wakeup_pending = False
                if not (isinstance(error, RuntimeError) and loop.is_closed()):
                    # A signal handler has raised. Other threads may have relied on this wakeup.
                    call_on_loop(loop, self._collect)
                    raise
                self._loop = None
        if self._loop is None:  # `close` may have missed this call, and the loop may never run again
            self._collect()
        return thread_call

    def deliver_own(self) -> None:
        """Deliver the calls in `own` now. Those of other threads must wait for their turn; see `_collect`."""
        self._hand_over([*self.own])

    def _take_incoming(self) -> list[ThreadCall]:
        thread_calls: list[ThreadCall] = []
        try:
            while self.incoming:
                thread_calls.append(self.incoming.popleft())
        except IndexError:  # after `close` several threads may collect
            pass
        return thread_calls

    def _collect(self, waking_call: ThreadCall | None = None) -> None:
        self._is_wakeup_pending = False
        thread_calls = self._take_incoming()
        if self._loop is None:
            self._refuse(thread_calls)
        elif thread_calls == [waking_call] and not self._collected:
            self._hand_over(thread_calls)
        elif thread_calls:
            self._collected.append(thread_calls)
            # Deliver one iteration later. The wakeup may be older than some of these calls, and whatever their threads
            # scheduled on the loop before them (tasks, event listeners) must run first.
            self._loop.call_soon(self._deliver)

    def _deliver(self) -> None:
        if self._loop is not None and self._collected:  # Otherwise the mailbox was closed meanwhile.
            self._hand_over(self._collected.popleft())

    def _hand_over(self, thread_calls: list[ThreadCall]) -> None:
        if undelivered := [thread_call for thread_call in thread_calls if not thread_call.is_delivered]:
            for thread_call in undelivered:
                thread_call.is_delivered = True
                self.own.pop(thread_call, None)
            self._handler(undelivered)

    def _refuse(self, thread_calls: list[ThreadCall]) -> None:
        for thread_call in thread_calls:
            thread_call.set_exception(self._not_running_error())
