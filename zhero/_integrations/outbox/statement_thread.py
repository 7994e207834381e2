"""The thread that runs the statements of an outbox, so that no caller waits for ever.

A driver can block without a limit on a connection whose peer has vanished, and offers no way to interrupt it. The
caller therefore leaves such a thread behind, and the next statement gets a new thread and another connection.
"""

import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from typing import Any

STATEMENT_TIMEOUT_S = 10.0
"""How long a caller waits for a statement, including the time to get a connection."""
ABANDONED_MAX_COUNT = 32
"""How many threads can be left behind in their statements. Further statements fail until one of these returns."""
IDLE_S = 60.0
"""The time without work after which a thread of the outbox ends."""
CLOSE_TIMEOUT_S = 2.0
"""How long `close`, and thus the exit of a program, waits for a thread of the outbox."""


class StatementThread:
    """Runs functions one at a time in a thread that starts on demand. The thread calls `on_end` before it ends."""

    def __init__(self, on_end: Callable[[], None]) -> None:
        self._on_end = on_end
        self._by_process: dict[int, _Threads] = {}  # Neither a thread nor a held lock survives a fork.

    def run[T](self, function: Callable[[], T]) -> T:
        """Return the result of the function, or raise its error.

        Raises:
            TimeoutError: The function has not returned in time. It may still take effect.
        """
        return self._threads().run(function)

    @property
    def is_running(self) -> bool:
        return self._threads().current is not None

    def close(self) -> None:
        """Let the thread end as soon as it has no work, and wait for that for a limited time."""
        self._threads().close()

    def _threads(self) -> _Threads:
        pid = os.getpid()
        return self._by_process.get(pid) or self._by_process.setdefault(pid, _Threads(self._on_end))


_Calls = deque[tuple[Callable[[], Any], Future[Any]]]


class _Threads:
    """The current thread of one process, and those that were left behind."""

    def __init__(self, on_end: Callable[[], None]) -> None:
        self.current: threading.Thread | None = None
        self._on_end = on_end
        self._calls = _Calls()  # of the current thread
        self._abandoned: list[threading.Thread] = []
        self._changed = threading.Condition()

    def run[T](self, function: Callable[[], T]) -> T:
        future = Future[T]()
        with self._changed:
            thread = self.current or self._start()
            self._calls.append((function, future))
            self._changed.notify_all()
        try:
            future.exception(STATEMENT_TIMEOUT_S)
        except TimeoutError:
            future.cancel()
            with self._changed:
                if thread is self.current:
                    self._abandoned.append(thread)
                    self._retire()
            raise no_reply() from None
        return future.result()

    def close(self) -> None:
        with self._changed:
            thread = self.current
            self._retire()
        if thread is not None:
            thread.join(CLOSE_TIMEOUT_S)

    def _start(self) -> threading.Thread:
        self._abandoned = [thread for thread in self._abandoned if thread.is_alive()]
        if len(self._abandoned) >= ABANDONED_MAX_COUNT:
            raise TimeoutError(
                f"{ABANDONED_MAX_COUNT} statements still wait for the database, so no further one is sent"
            )
        # An empty context, because the application's listeners may choose a tenant by a context variable.
        thread = threading.Thread(target=Context().run, args=(self._work, self._calls), name="zhero-outbox-sql")
        thread.daemon = True
        thread.start()
        self.current = thread
        return thread

    def _retire(self) -> None:
        """Let the current thread end after the calls that it already has."""
        self.current, self._calls = None, _Calls()
        self._changed.notify_all()

    def _work(self, calls: _Calls) -> None:
        while self._wait_for(calls):
            _call(*calls.popleft())
        with suppress(Exception):  # The connection may be broken.
            self._on_end()

    def _wait_for(self, calls: _Calls) -> bool:
        with self._changed:
            if not self._changed.wait_for(lambda: calls or calls is not self._calls, IDLE_S):
                self._retire()
            return bool(calls)


def _call[T](function: Callable[[], T], future: Future[T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)


def no_reply() -> TimeoutError:
    return TimeoutError(f"no reply from the database, or no free connection, within {STATEMENT_TIMEOUT_S:g} s")
