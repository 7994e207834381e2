"""A monitor that measures how long the event loop is blocked, and by which calls.

A timer is scheduled every millisecond and records how late it fires. Any other callback would be equally late.

A pass of Python's garbage collector also blocks the loop, for a time that depends on all objects of the process. The
monitor therefore also records the longest stall without those passes.
"""

import asyncio
import contextlib
import gc
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator
from types import FrameType
from typing import Any

TICK_S = 0.001
SAMPLE_EVERY_S = 0.002
STALL_THRESHOLD_S = 0.01
"""Delay after which the stack of the loop's thread is sampled."""
FRAMES = 8
"""Number of innermost frames reported for a stack."""


class StallMonitor:
    """A monitor for stalls of the running event loop.

    Args:
        cpu: Measure the CPU time of the loop's thread, which does not depend on other programs on the machine.
        where: Also sample the stack of the blocked loop from another thread.
    """

    def __init__(self, *, cpu: bool, where: bool) -> None:
        self._clock: Callable[[], float] = time.thread_time if cpu else time.perf_counter
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._wakes_at = 0.0
        self._stacks: Counter[str] = Counter()  # Stacks sampled since the last tick.
        self._ended = threading.Event()
        self._watcher = threading.Thread(target=self._sample_stacks, daemon=True) if where else None
        self._gc_started_at = 0.0
        self.begin()

    def begin(self) -> None:
        """Reset the longest stalls."""
        self._worst_s = self._worst_without_gc_s = self._gc_s = 0.0
        self._worst_stacks: Counter[str] = Counter()
        self._before = self._clock()

    def now_s(self) -> float:
        """Read the clock with which stalls are measured."""
        return self._clock()

    def snapshot(self) -> dict[str, Any]:
        """Return the longest stall since `begin`, with and without garbage collection, and the stacks of the latter."""
        stacks = [f"{count}x {stack}" for stack, count in self._worst_stacks.most_common(3)]
        return {"ms": self._worst_s * 1e3, "without_gc_ms": self._worst_without_gc_s * 1e3, "where": stacks}

    @contextlib.contextmanager
    def watching(self) -> Generator[None]:
        """Monitor the loop for the duration of the `with` block."""
        gc.callbacks.append(self._record_gc_pass)
        if self._watcher is not None:
            self._watcher.start()
        self._arm()
        try:
            yield
        finally:
            gc.callbacks.remove(self._record_gc_pass)
            self._timer.cancel()
            self._ended.set()

    def _arm(self) -> None:
        self._before = self._clock()
        self._wakes_at = time.perf_counter() + TICK_S
        self._timer = self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        stall_s = self._clock() - self._before - (TICK_S if self._clock is time.perf_counter else 0.0)
        stacks, self._stacks = self._stacks, Counter()
        self._worst_s = max(self._worst_s, stall_s)
        if stall_s - self._gc_s > self._worst_without_gc_s:
            self._worst_without_gc_s, self._worst_stacks = stall_s - self._gc_s, stacks
        self._gc_s = 0.0
        self._arm()

    def _record_gc_pass(self, phase: str, info: dict[str, int]) -> None:
        if self._clock is time.thread_time and threading.get_ident() != self._thread:
            return  # That pass does not count towards the CPU time of the loop's thread.
        if phase == "start":
            self._gc_started_at = self._clock()
        else:
            self._gc_s += self._clock() - self._gc_started_at

    def _sample_stacks(self) -> None:
        while not self._ended.wait(SAMPLE_EVERY_S):
            if time.perf_counter() > self._wakes_at + STALL_THRESHOLD_S:
                with contextlib.suppress(AttributeError):  # A frame may finish while it is being read.
                    frames = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
                    self._stacks[_format_stack(frames.get(self._thread))] += 1


def _format_stack(frame: FrameType | None) -> str:
    """Format the innermost frames of a stack, most recent call first."""
    calls: list[str] = []
    while frame is not None and len(calls) < FRAMES:
        code = frame.f_code
        calls.append(f"{code.co_filename.rpartition('/')[2]}:{frame.f_lineno} {code.co_name}")
        frame = frame.f_back
    return " < ".join(calls)
