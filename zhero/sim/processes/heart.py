"""The simulated heartbeat thread, which keeps sending while the node's event loop is blocked.

A heartbeat contains the engine's state at the last loop iteration, and the time since that iteration. A paused process
sends no heartbeats. Heartbeats also stop once the loop has been blocked for `STUCK_AFTER_MS`, until it runs again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Protocol

from ...core.limits import STUCK_AFTER_MS
from ...core.schema.gossip import Heartbeat
from ...core.schema.messages import Frame
from ..story import BrokenPromise

Later = Callable[[int, Callable[[], None]], None]
"""A function that schedules an action to run after a number of microseconds."""

_JITTER_US = 20_000


class Body(Protocol):
    """A simulated node, as its heartbeat thread sees it."""

    @property
    def is_over(self) -> bool: ...

    @property
    def is_stopped(self) -> bool: ...

    @property
    def beat_us(self) -> int: ...

    def snapshot(self) -> tuple[Frame, int]:
        """Return the frame to publish, and the milliseconds since the last loop iteration."""
        ...

    def publish(self, frame: Frame) -> None: ...


class Heart:
    """A simulated thread that publishes heartbeats until its node exits."""

    def __init__(self, body: Body, rng: Random, later: Later, seen: Counter[str]) -> None:
        self._body = body
        self._rng = rng
        self._later = later
        self._seen = seen
        self._number = 0

    def start(self) -> None:
        """Schedule the first heartbeat."""
        self._later(self._rng.randint(0, _JITTER_US), self._beat)

    def _beat(self) -> None:
        body = self._body
        if body.is_over:
            return
        self._later(body.beat_us + self._rng.randint(0, _JITTER_US), self._beat)
        if body.is_stopped:
            return
        frame, age_ms = body.snapshot()
        if age_ms >= STUCK_AFTER_MS:
            self._seen["heartbeats stopped"] += 1
            return
        beat = frame.messages[0] if len(frame.messages) == 1 else None
        if frame.to is not None or frame.reliable or not isinstance(beat, Heartbeat) or beat.number or beat.age_ms:
            raise BrokenPromise(f"invalid heartbeat snapshot: {frame}")
        self._number += 1
        body.publish(replace(frame, messages=[replace(beat, number=self._number, age_ms=age_ms)]))
