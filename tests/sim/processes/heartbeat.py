"""The simulated heartbeat thread, which keeps sending while the node's event loop is blocked.

A heartbeat contains the engine's state at the last loop iteration, and the time since that iteration. A paused process
sends no heartbeats. Heartbeats also stop once the loop has been blocked for `STUCK_AFTER_MS`, until it runs again.
"""

from collections import Counter
from dataclasses import replace
from random import Random
from typing import Protocol

from zhero._model.schema.gossip import Heartbeat
from zhero._model.schema.limits import STUCK_AFTER_MS
from zhero._model.schema.messages import Frame

from ..environment.routes import CallLater
from ..trace import InvariantViolation

_JITTER_US = 20_000


class SimHeartbeatSource(Protocol):
    """The interface of a simulated node that its heartbeat thread uses."""

    @property
    def has_exited(self) -> bool: ...

    @property
    def is_paused(self) -> bool: ...

    @property
    def heartbeat_interval_us(self) -> int: ...

    def snapshot(self) -> tuple[Frame, int]:
        """Return the frame to publish, and the milliseconds since the last loop iteration."""
        ...

    def publish(self, frame: Frame) -> None: ...


class SimHeartbeat:
    """A simulated thread that publishes heartbeats until its node exits."""

    def __init__(self, source: SimHeartbeatSource, rng: Random, call_later: CallLater, coverage: Counter[str]) -> None:
        self._source = source
        self._rng = rng
        self._call_later = call_later
        self._coverage = coverage
        self._number = 0

    def start(self) -> None:
        """Schedule the first heartbeat."""
        self._call_later(self._rng.randint(0, _JITTER_US), self._send_heartbeat)

    def _send_heartbeat(self) -> None:
        source = self._source
        if source.has_exited:
            return
        self._call_later(source.heartbeat_interval_us + self._rng.randint(0, _JITTER_US), self._send_heartbeat)
        if source.is_paused:
            return
        frame, age_ms = source.snapshot()
        if age_ms >= STUCK_AFTER_MS:
            self._coverage["heartbeats stopped"] += 1
            return
        heartbeat = frame.messages[0] if len(frame.messages) == 1 else None
        if (
            frame.to is not None
            or frame.reliable
            or not isinstance(heartbeat, Heartbeat)
            or heartbeat.number
            or heartbeat.age_ms
        ):
            raise InvariantViolation(f"invalid heartbeat snapshot: {frame}")
        self._number += 1
        source.publish(replace(frame, messages=[replace(heartbeat, number=self._number, age_ms=age_ms)]))
