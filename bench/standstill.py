"""A monitor that measures how long the event loop is blocked, and by which calls.

A timer is scheduled every millisecond and records how late it fires. Any other callback would be equally late.
"""

from __future__ import annotations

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
LOOK_EVERY_S = 0.002
STANDS_S = 0.01
"""Delay after which the stack of the loop's thread is sampled."""
FRAMES = 8
"""Number of innermost frames reported for a stack."""


class Standstill:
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
        self._places: Counter[str] = Counter()  # Stacks sampled since the last tick.
        self._ended = threading.Event()
        self._watcher = threading.Thread(target=self._look, daemon=True) if where else None
        self._pass_began = 0.0
        self.begin()

    def begin(self) -> None:
        """Reset the longest stall and the longest garbage collection."""
        self._worst_s = self._pass_s = 0.0
        self._worst_places: Counter[str] = Counter()
        self._before = self._clock()

    def told(self) -> dict[str, Any]:
        """Return the longest stall and garbage collection since `begin`, in milliseconds, and the stall's stacks."""
        places = [f"{count}x {place}" for place, count in self._worst_places.most_common(3)]
        return {"ms": self._worst_s * 1e3, "collector_ms": self._pass_s * 1e3, "where": places}

    @contextlib.contextmanager
    def watching(self) -> Generator[None]:
        """Monitor the loop for the duration of the `with` block."""
        gc.callbacks.append(self._on_pass)
        if self._watcher is not None:
            self._watcher.start()
        self._arm()
        try:
            yield
        finally:
            gc.callbacks.remove(self._on_pass)
            self._timer.cancel()
            self._ended.set()

    def _arm(self) -> None:
        self._before = self._clock()
        self._wakes_at = time.perf_counter() + TICK_S
        self._timer = self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        stood_s = self._clock() - self._before - (TICK_S if self._clock is time.perf_counter else 0.0)
        places, self._places = self._places, Counter()
        if stood_s > self._worst_s:
            self._worst_s, self._worst_places = stood_s, places
        self._arm()

    def _on_pass(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._pass_began = time.perf_counter()
        else:
            self._pass_s = max(self._pass_s, time.perf_counter() - self._pass_began)

    def _look(self) -> None:
        while not self._ended.wait(LOOK_EVERY_S):
            if time.perf_counter() > self._wakes_at + STANDS_S:
                with contextlib.suppress(AttributeError):  # A frame may finish while it is being read.
                    frames = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
                    self._places[_place(frames.get(self._thread))] += 1


def _place(frame: FrameType | None) -> str:
    """Format the innermost frames of a stack, most recent call first."""
    calls: list[str] = []
    while frame is not None and len(calls) < FRAMES:
        code = frame.f_code
        calls.append(f"{code.co_filename.rpartition('/')[2]}:{frame.f_lineno} {code.co_name}")
        frame = frame.f_back
    return " < ".join(calls)
