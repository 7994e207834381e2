"""A small pool of daemon threads for jobs that are plain functions.

Python cannot kill a thread, so a thread can stay busy after its job's timeout. The pool then starts a
replacement. `ThreadPoolExecutor` is not used, because it cannot shrink again, wakes a thread for each item, and waits
for hanging threads at exit.

The pool grows on demand. Its size is limited by the number of worker slots, plus `ABANDONED_MAX_COUNT`.

An item goes to the most recently used thread. The C library keeps freed memory for each thread, so jobs that took turns
on all threads would multiply the memory of the largest job.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue

from .forks import is_child_of_job

_Wakeups = SimpleQueue[bool]
"""The queue on which one thread sleeps. False stops the thread."""

ABANDONED_MAX_COUNT = 32
"""The maximum number of abandoned threads on one node. Each further thread that times out keeps its worker slot."""
JOIN_MAX_S = 1.0
"""How long `close` waits for idle threads to exit. They normally exit within microseconds."""
SLOW_START_S = 0.02
"""The duration of a thread's start from which the pool starts no further thread in the same loop iteration.

A start waits for the new thread, and then for the GIL. In a busy process, several would block the loop for seconds.
"""
START_RETRY_S = 1.0
"""Time between attempts to start a thread for an item that is already queued."""


class JobThreadPool[T, R]:
    """The pool of threads that run jobs for one executor. Call its methods only on that executor's event loop.

    Args:
        work: The function that a thread calls with each item. It must not raise an exception.
        deliver: The function that the thread then calls with the result. From then on, `close` waits for the thread.
        before_exit: The function that a thread calls last.

    Attributes:
        queue: The items that no thread has taken yet.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Callable[[T], R],
        deliver: Callable[[R], None],
        before_exit: Callable[[], None] = lambda: None,
    ) -> None:
        self.queue: deque[T] = deque()
        self._loop = loop
        self._work = work
        self._deliver = deliver
        self._before_exit = before_exit
        self._idle: deque[_Wakeups] = deque()  # The last one belongs to the most recently used thread.
        self._is_waking = False
        self._threads: dict[threading.Thread, _Wakeups] = {}
        self._serving: set[threading.Thread] = set()  # threads that are inside `work`
        # All counters are updated on the event loop, so they need no lock.
        self._thread_count = 0  # without those that have been asked to exit
        self._busy_count = 0
        self._created_count = 0
        self._next_growth: asyncio.Handle | None = None  # set while further threads must wait for a later iteration

    def submit(self, item: T) -> None:
        """Pass an item to a thread, which counts as busy until `release`.

        Raises:
            RuntimeError: The item needs a new thread, and none can be started.
        """
        self._busy_count += 1
        try:
            self._grow()
        except RuntimeError:
            self._busy_count -= 1
            raise
        self.queue.append(item)
        self._wake_one()

    def release(self, *, was_replaced: bool = False) -> None:
        """Record that an item's result has arrived. With `was_replaced`, also stop a thread if one is idle."""
        self._busy_count -= 1
        if was_replaced and self._thread_count > self._busy_count:
            with suppress(IndexError):
                self._idle.popleft().put(False)
                self._thread_count -= 1

    def close(self) -> None:
        """Stop the idle threads, without waiting for busy ones. Those exit with their job or with the process."""
        if self._next_growth is not None:
            self._next_growth.cancel()
        self.queue.clear()
        threads = self._threads.copy()
        for wakeups in threads.values():
            wakeups.put(False)
        deadline = time.monotonic() + JOIN_MAX_S
        for thread in threads.keys() - self._serving:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _grow(self) -> None:
        """Start threads until each item has one, or until a start is slow. The existing threads take items too."""
        while self._busy_count > self._thread_count and self._next_growth is None:
            started_at = time.monotonic()
            self._add_thread()
            if time.monotonic() - started_at >= SLOW_START_S:
                self._next_growth = self._loop.call_soon(self._resume_growth)

    def _resume_growth(self) -> None:
        self._next_growth = None
        try:
            self._grow()
        except RuntimeError:  # No thread can be started now.
            self._next_growth = self._loop.call_later(START_RETRY_S, self._resume_growth)
        self._wake_one()

    def _add_thread(self) -> None:
        self._created_count += 1
        wakeups, name = _Wakeups(), f"zhero-thread-{self._created_count}"
        thread = threading.Thread(target=self._serve, args=[wakeups], name=name, daemon=True)
        thread.start()
        self._threads[thread] = wakeups
        self._idle.append(wakeups)
        self._thread_count += 1

    # --- in the pool threads too --------------------------------------------------------------------------------------

    def _wake_one(self) -> None:
        # Only one thread is woken at a time, and it wakes the next before it begins an item. The next one needs the
        # GIL, so it joins in at once if the item blocks, and finds nothing left if the first thread keeps up.
        if self._is_waking or not self.queue:
            return
        try:
            wakeups = self._idle.pop()
        except IndexError:  # Each thread calls this method again after it has become idle.
            return
        self._is_waking = True
        wakeups.put(True)

    def _serve(self, wakeups: _Wakeups) -> None:
        thread = threading.current_thread()
        try:
            while wakeups.get():
                self._is_waking = False  # before reading the queue, so that a later item wakes another thread
                is_idle = False
                while not is_idle:
                    is_idle = self._serve_item(thread, wakeups)
                    if is_child_of_job():  # The job has forked, and the other items belong to the parent process.
                        return
                self._wake_one()
            self._before_exit()
        finally:
            self._threads.pop(thread, None)

    def _serve_item(self, thread: threading.Thread, wakeups: _Wakeups) -> bool:
        """Take an item, if there is one, and deliver its result. Return whether the thread has become idle."""
        try:
            item = self.queue.popleft()
        except IndexError:
            self._idle.append(wakeups)
            return True
        self._serving.add(thread)  # before `work` checks the item, so that `close` never waits for a running job
        self._wake_one()
        result = self._work(item)
        self._serving.discard(thread)
        if is_idle := not self.queue:  # before the result, to which the loop may reply with the next item
            self._idle.append(wakeups)
        self._deliver(result)
        return is_idle
