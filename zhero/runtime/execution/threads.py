"""A small pool of daemon threads for jobs that are plain functions.

Python cannot kill a thread, so a thread can stay busy after its job has been reported. The pool then starts a
replacement. `ThreadPoolExecutor` is not used, because it cannot shrink again, wakes a thread for each item, and waits
for hanging threads at exit.

The pool grows on demand. Its size is limited by the number of worker slots, plus the bound in `stopping.py`.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Generic, TypeVar

from ...concurrency.program_exit import start_thread
from .forks import is_child_of_job

T = TypeVar("T")
R = TypeVar("R")

JOIN_MAX_S = 1.0
"""How long `close` waits for idle threads to exit. They normally exit within microseconds."""
SLOW_START_S = 0.02
"""The duration of a thread's start from which the pool starts no further thread in the same loop iteration.

A start waits for the new thread, and then for the GIL. In a busy process, several would block the loop for seconds.
"""
START_RETRY_S = 1.0
"""Time between attempts to start a thread for an item that is already queued."""


class JobThreadPool(Generic[T, R]):
    """The pool of threads that run jobs for one executor. Call its methods only on that executor's event loop.

    Args:
        work: The function that a thread calls with each item. It must not raise an exception.
        deliver: The function that the thread then calls with the result. From then on, `close` waits for the thread.

    Attributes:
        queue: The items that no thread has taken yet.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, work: Callable[[T], R], deliver: Callable[[R], None]) -> None:
        self.queue: deque[T] = deque()
        self._loop = loop
        self._work = work
        self._deliver = deliver
        self._wakeups: SimpleQueue[bool] = SimpleQueue()  # False stops the thread that receives it
        self._is_waking = False
        self._threads: set[threading.Thread] = set()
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
            self._thread_count -= 1
            self._wakeups.put(False)

    def close(self) -> None:
        """Stop the idle threads, without waiting for busy ones. Those exit with their job or with the process."""
        if self._next_growth is not None:
            self._next_growth.cancel()
        self.queue.clear()
        for _ in range(len(self._threads)):
            self._wakeups.put(False)
        deadline = time.monotonic() + JOIN_MAX_S
        for thread in self._threads - self._serving:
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

    def _add_thread(self) -> None:
        self._created_count += 1
        thread = threading.Thread(target=self._serve, name=f"zhero-thread-{self._created_count}", daemon=True)
        start_thread(thread)
        self._threads.add(thread)
        self._thread_count += 1

    # --- in the pool threads too --------------------------------------------------------------------------------------

    def _wake_one(self) -> None:
        # Only one thread is woken at a time, and it wakes the next before it begins an item. The next one needs the
        # GIL, so it joins in at once if the item blocks, and finds nothing left if the first thread keeps up.
        if not self._is_waking:
            self._is_waking = True
            self._wakeups.put(True)

    def _serve(self) -> None:
        thread = threading.current_thread()
        try:
            while self._wakeups.get():
                self._is_waking = False  # before reading the queue, so that a later item wakes another thread
                while self._serve_item(thread):
                    if is_child_of_job():  # The job has forked, and the other items belong to the parent process.
                        return
        finally:
            self._threads.discard(thread)

    def _serve_item(self, thread: threading.Thread) -> bool:
        """Take an item and deliver its result. Return False if there is none."""
        try:
            item = self.queue.popleft()
        except IndexError:
            return False
        self._serving.add(thread)  # before `work` checks the item, so that `close` never waits for a running job
        if self.queue:
            self._wake_one()
        result = self._work(item)
        self._serving.discard(thread)
        self._deliver(result)
        return True
