"""Calls from other threads: left in a deque, taken on the loop; the bell is rung once for all that have come.

A call is a `Letter`, which is also the future of its answer. Who gives up cancels that.

Letters are handed over one turn of the loop after they were collected: whatever else a thread had asked of the loop
before it left a letter (other tasks, a listener for events) has happened by then, though the bell was rung earlier.

Bound: one call per caller.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError

from ..core.schema.requests import Answer, Call
from ..errors import NotRunning


class Letter(Future[Answer]):
    """A call and its answer. Its thread may cancel it at any moment, so an answer that comes too late is dropped."""

    call: Call

    def set_result(self, result: Answer) -> None:
        try:
            super().set_result(result)
        except InvalidStateError:
            pass

    def set_exception(self, exception: BaseException | None) -> None:
        with contextlib.suppress(InvalidStateError):
            super().set_exception(exception)

    def when_cancelled(self, loop: asyncio.AbstractEventLoop, act: Callable[[], object]) -> None:
        """Have that done on the loop if the caller gives up, or has."""

        def on_done(letter: Future[Answer]) -> None:
            if letter.cancelled():
                with contextlib.suppress(RuntimeError):  # the loop is closed, and nobody waits any more
                    loop.call_soon_threadsafe(act)

        self.add_done_callback(on_done)


class Mailbox:
    """Takes calls from any thread, between `open` and `close`.

    Args:
        take: is given letters on the loop, in their order, and owes each an answer or an exception.
        not_running: makes the error of who comes too early or too late.
    """

    def __init__(self, take: Callable[[list[Letter]], None], not_running: Callable[[], NotRunning]) -> None:
        self._take = take
        self._not_running = not_running
        self._loop: asyncio.AbstractEventLoop | None = None
        self._letters: deque[Letter] = deque()
        self._collected: deque[list[Letter]] = deque()  # until the next turn
        self._rung = False

    def open(self) -> None:
        """Begin to take calls, on the running loop."""
        self._loop = asyncio.get_running_loop()

    def close(self) -> None:
        """What has not been handed over is refused; on the loop, or when that is closed."""
        self._loop = None
        while self._collected:
            self._refuse(self._collected.popleft())
        self._collect()

    def put(self, call: Call) -> Future[Answer]:
        """From any thread; the future has the answer, and cancelling it is giving up."""
        letter = Letter()
        letter.call = call
        loop = self._loop
        if loop is None:
            self._refuse([letter])
            return letter
        self._letters.append(letter)
        if not self._rung:
            self._rung = True
            try:
                loop.call_soon_threadsafe(self._collect)
            except RuntimeError:  # the loop was closed between our look and now
                self._loop = None
        if self._loop is None:  # `close` may have looked before this call was there, and its loop may not turn again
            self._collect()
        return letter

    def _collect(self) -> None:
        self._rung = False
        letters: list[Letter] = []
        try:
            while self._letters:
                letters.append(self._letters.popleft())
        except IndexError:  # after `close` several threads may collect
            pass
        if self._loop is None:
            self._refuse(letters)
        elif letters:
            self._collected.append(letters)
            self._loop.call_soon(self._hand_over)

    def _hand_over(self) -> None:
        if self._collected:  # else it was closed meanwhile
            self._take(self._collected.popleft())

    def _refuse(self, letters: list[Letter]) -> None:
        for letter in letters:
            letter.set_exception(self._not_running())
