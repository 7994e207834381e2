"""A future that a signal handler cannot leave locked.

A signal handler runs between any two instructions of the main thread. It may raise, as a request timeout and Ctrl-C do,
or block, as `Node.stop` does. If it interrupts a method of `concurrent.futures.Future`, the future's lock stays held,
and the event loop that completes the future then waits for that lock for ever.
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Any

from ..os import interrupts
from .loops import call_on_loop

_LOG = logging.getLogger("concurrent.futures")  # where the base class reports a failed callback


def _take(right: list[bool]) -> bool:
    try:
        return right.pop()
    except IndexError:
        return False


class SignalSafeFuture[T](Future[T]):
    """A future whose callers take no lock. The first outcome or cancellation wins, and later ones are dropped.

    Only the winner updates the state of the base class, which asyncio and `concurrent.futures.wait` may read.
    """

    def __init__(self) -> None:
        super().__init__()
        # `list.pop` is atomic, so exactly one thread gets the item of each list, and may finish or start the future.
        self._right_to_finish, self._right_to_start = [True], [True]
        self._callbacks: deque[Callable[[Future[T]], object]] = deque()
        self._is_done = self._is_cancelled = False
        self._value: T
        self._error: BaseException | None = None

    def set_result(self, result: T) -> None:
        if _take(self._right_to_finish):
            self._value = result
            super().set_result(result)
            self._finish()

    def set_exception(self, exception: BaseException | None) -> None:
        if _take(self._right_to_finish):
            self._error = exception
            super().set_exception(exception)
            self._finish()

    def cancel(self) -> bool:
        if not (_take(self._right_to_start) and _take(self._right_to_finish)):
            return self._is_cancelled
        try:
            self._is_cancelled = True
            super().cancel()
            super().set_running_or_notify_cancel()
        finally:
            self._finish()
        return True

    def set_running_or_notify_cancel(self) -> bool:
        return _take(self._right_to_start)

    def done(self) -> bool:
        return self._is_done

    def cancelled(self) -> bool:
        return self._is_done and self._is_cancelled

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        self._callbacks.append(fn)
        if self._is_done:
            self._finish()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if not self._is_done:
            self._wait(timeout)
        if self._is_cancelled:
            raise CancelledError
        return self._error

    def result(self, timeout: float | None = None) -> T:
        if (error := self.exception(timeout)) is None:
            return self._value
        try:
            raise error
        finally:
            del self, error  # The traceback would form a reference cycle with them.

    def _wait(self, timeout_s: float | None) -> None:
        (is_pending := threading.Lock()).acquire()

        def wake(_: Future[T]) -> None:
            is_pending.release()

        self.add_done_callback(wake)
        if not interrupts.acquire(is_pending, timeout_s):
            try:
                self._callbacks.remove(wake)
            except ValueError, IndexError, RuntimeError:  # Another thread is using the callbacks.
                pass
            raise TimeoutError

    def _finish(self) -> None:
        self._is_done = True
        while self._callbacks:
            try:
                callback = self._callbacks.popleft()
            except IndexError:  # Another thread has taken it.
                return
            try:
                callback(self)
            except Exception:
                _LOG.exception("exception calling callback for %r", self)


def run_for[T](future: Future[T], loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> None:
    """Like `asyncio.run_coroutine_threadsafe`, but complete the given future."""

    def copy_outcome(task: asyncio.Task[T]) -> None:
        if task.cancelled():
            future.cancel()
        elif future.set_running_or_notify_cancel():
            if (error := task.exception()) is None:
                future.set_result(task.result())
            else:
                future.set_exception(error)

    def pass_cancellation(task: asyncio.Task[T], _: Future[T]) -> None:
        if future.cancelled():
            call_on_loop(loop, task.cancel)

    def start() -> None:
        task = loop.create_task(coroutine)
        task.add_done_callback(copy_outcome)
        future.add_done_callback(partial(pass_cancellation, task))

    loop.call_soon_threadsafe(start)
