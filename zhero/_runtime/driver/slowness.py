"""Detect that the application keeps this node from answering promptly, and find the task that is responsible.

A node is *slow* if other threads hold the GIL most of the time, or if other code often blocks its event loop. The node
reports that in its heartbeats, and the members then prefer other nodes as backups, as workers and as the owner.

Two causes of delay do not count, because moving work would not help: the node's own work, which would make its
successor just as slow, and a machine that has too few cores for its processes.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Mapping

from zhero._system.os import usage

GIL_LAG_MS = 4
"""The lateness of a timer that shows a wait for the GIL. Python makes a thread release the GIL after 5 ms."""
BLOCKED_LAG_MS = 100
"""The lateness of a timer that shows a blocked event loop. The node's own steps are shorter."""
BUSY_SHARE = 0.1
"""The share of a core from which the other threads count as busy. On a crowded machine, they never get a whole core."""
BUSY_FACTOR = 3
"""The other threads must also use this many times as much as the event loop, or they may only be serving the node."""
SLOW_AFTER_COUNT, SLOW_WINDOW_COUNT = 3, 8
"""A node becomes slow when this many of that many consecutive samples were late."""
RECOVER_AFTER_COUNT = 20
"""A node stays slow until this many consecutive samples were on time. That keeps work from moving back and forth."""


class Slowness:
    """Decides from regular samples whether this node is slow.

    Attributes:
        task: The task whose jobs have caused most of the recent late samples, or "" if other code has.
    """

    def __init__(self) -> None:
        self.is_slow = False
        self.task = ""
        self._causes: deque[str | None] = deque(maxlen=RECOVER_AFTER_COUNT)  # None for a sample that was on time

    def add_sample(self, lag_ms: int, are_threads_busy: bool, task: str) -> None:
        """Record how late a timer was, whether other threads were busy, and which task was running."""
        is_late = lag_ms >= BLOCKED_LAG_MS or (lag_ms >= GIL_LAG_MS and are_threads_busy)
        self._causes.append(task if is_late else None)
        if not (is_late or self.is_slow):
            return
        recent = [cause for cause in list(self._causes)[-SLOW_WINDOW_COUNT:] if cause is not None]
        if len(recent) >= SLOW_AFTER_COUNT:
            self.is_slow, self.task = True, Counter(recent).most_common(1)[0][0]
        elif all(cause is None for cause in self._causes):
            self.is_slow, self.task = False, ""


class CpuUsage:
    """Measures the processor time of this process's threads between two calls. Use it only on the node's event loop."""

    def __init__(self) -> None:
        self._times_s = _times_s()
        self._by_thread_s: dict[int, float] = {}
        self._starved_ms = 0

    def starved_ms(self) -> int:
        """Return how long the event loop has waited for a core since the last call. Only Linux reveals that."""
        before_ms = self._starved_ms
        if (total_ms := usage.starved_ms()) is not None:
            self._starved_ms = total_ms
        return self._starved_ms - before_ms

    def sample(self, job_threads: Mapping[int, str]) -> tuple[bool, str]:
        """Return whether the other threads were busy, and the task that has used most of their time, or "".

        Args:
            job_threads: The task that each thread is running, by `threading.get_ident`.
        """
        before_s, self._times_s = self._times_s, _times_s()
        elapsed_s, loop_s, process_s = (now - then for now, then in zip(self._times_s, before_s, strict=True))
        others_s = process_s - loop_s
        by_thread_s, self._by_thread_s = self._by_thread_s, _thread_times_s(job_threads)
        if others_s < max(BUSY_SHARE * elapsed_s, BUSY_FACTOR * loop_s):
            return False, ""
        by_task: dict[str, float] = {}
        for ident, time_s in self._by_thread_s.items():
            by_task[job_threads[ident]] = by_task.get(job_threads[ident], 0) + time_s - by_thread_s.get(ident, time_s)
        return True, next((task for task, time_s in by_task.items() if time_s > others_s / 2), "")


def _times_s() -> tuple[float, float, float]:
    return time.monotonic(), time.thread_time(), time.process_time()


def _thread_times_s(idents: Mapping[int, str]) -> dict[int, float]:
    """Return the processor time of those of these threads for which it is known."""
    times_s: dict[int, float] = {}
    for thread in threading.enumerate() if idents else ():
        if thread.ident is not None and thread.ident in idents and (time_s := usage.cpu_time_s(thread)) is not None:
            times_s[thread.ident] = time_s
    return times_s
