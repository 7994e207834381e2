"""The heartbeat thread: it publishes heartbeats and reports a blocked event loop.

The event loop records a timestamp, the *mark*, in each step of the driver and four times a second. A daemon thread
checks the age of the mark twice a second. If it is older than `warn_ms`, the thread logs one warning that names the
running job. The loop itself logs how long it was blocked when it resumes, so a block is reported even if an extension
held the GIL and the thread could not run.

The thread also publishes the latest heartbeat snapshot, and adds a sequence number and the age of the mark. So other
members see a node with a blocked loop as lagging, not as dead. After `stuck_after_ms` the thread stops publishing until
the loop resumes, so that the others eventually take over the node's work.

Between heartbeats the thread runs the gate (see `gate.py`), so a blocked loop fails no handshake. A flood of
connections does not delay heartbeats. After `start`, only this thread uses the publisher and the gate, and it closes
them when it ends.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from ...core.lazy_dataclass import dataclass
from ...core.limits import BLOCKED_WARN_MS, STUCK_AFTER_MS
from ...core.schema.gossip import Heartbeat
from ...core.schema.messages import Frame, Message
from .gate import Gate
from .heartbeats import Publisher

MARK_S = 0.25
LOOK_S = 0.5
NEWS_MS = 50
"""Minimum time between two heartbeats, even if an update is urgent."""


@dataclass(frozen=True, slots=True)
class Pulse:
    """The resources and callbacks that the heartbeat thread needs for publishing.

    Attributes:
        on_mark: Called on the event loop every `MARK_INTERVAL_S`.
        stuck_after_ms: Time for which the loop may be blocked before heartbeats stop.
        gate: The gate that the thread runs between heartbeats.
        on_failure: Called in the thread if it ends without `stop`, because of an error or a closed loop (as in a
            notebook). The node must then stop: without heartbeats, the others declare it dead and run its jobs again.
    """

    publisher: Publisher
    on_mark: Callable[[], None]
    stuck_after_ms: int = STUCK_AFTER_MS
    gate: Gate | None = None
    on_failure: Callable[[], None] | None = None


class Heart:
    """Watches one event loop from a separate thread, and publishes heartbeats for it.

    Args:
        describe_running: Returns a description of the job that is running on the loop, or None. Called in the thread.
        warn_ms: Time for which the loop must be blocked before a warning is logged.
        config: How to publish heartbeats. If None, the thread only watches the loop.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        logger: logging.Logger,
        who: Callable[[], str | None],
        *,
        warn_ms: int = BLOCKED_WARN_MS,
        pulse: Pulse | None = None,
    ) -> None:
        self._loop = loop
        self._log = logger
        self._who = who
        self._warn_s = warn_ms / 1000
        self._pulse = pulse
        self._snapshot: Frame | None = None
        self._beat_s = LOOK_S
        self._number = 0
        self._stuck_of = -1.0  # the mark for which heartbeats were last suspended
        self._marked_at = 0.0
        self._chained_at = 0.0
        self.lags_ms: deque[int] = deque(maxlen=round(15 / MARK_S))  # lateness of the timer over about 15 s
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = threading.Event()
        self._bell = threading.Event()  # set for an urgent snapshot and on stop
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread. Call this on the event loop."""
        self._marked_at = self._chained_at = time.monotonic()
        self._timer = self._loop.call_later(MARK_S, self._chain)
        self._thread = threading.Thread(target=self._live, name="zhero-heart", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and wait until it has closed the publisher and ended. Call this on the event loop."""
        if self._timer is not None:
            self._timer.cancel()
        self._stopped.set()
        self._ring()
        if self._thread is not None:
            self._thread.join()
            self._thread = None  # free it now: a KeyboardInterrupt during garbage collection can be lost

    def show(self, snapshot: Frame, beat_ms: int, *, news: bool) -> None:
        """Set the heartbeat to publish every `interval_ms`, and publish it at once if it is urgent."""
        self._snapshot = snapshot
        self._beat_s = beat_ms / 1000
        if news:
            self._ring()

    def _ring(self) -> None:
        self._bell.set()
        if self._pulse is not None and self._pulse.gate is not None:
            self._pulse.gate.ring()

    def mark(self) -> None:
        """Record that the event loop is running, and log a warning if it was blocked."""
        now = time.monotonic()
        blocked_s = now - self._marked_at
        self._marked_at = now
        if blocked_s > self._warn_s:
            self._log.warning("event loop resumed blocked_s=%.1f", blocked_s)

    def _chain(self) -> None:
        self.mark()
        self.lags_ms.append(max(0, round(1000 * (self._marked_at - self._chained_at - MARK_S))))
        self._chained_at = self._marked_at
        self._timer = self._loop.call_later(MARK_S, self._chain)
        if self._pulse is not None:
            self._pulse.on_mark()

    # --- in the thread --------------------------------------------------------------------------------------------

    def _live(self) -> None:
        try:
            self._beat_on()
        except BaseException:
            self._log.exception("! bug: heartbeat thread failed")
        finally:
            if self._pulse is not None:
                self._pulse.publisher.close()
                if self._pulse.gate is not None:
                    self._pulse.gate.close()
        if not self._stopped.is_set() and self._pulse is not None and self._pulse.on_failure is not None:
            self._pulse.on_failure()

    def _beat_on(self) -> None:
        now = time.monotonic()
        look_at, beat_at, beaten_at, warned_of = now + LOOK_S, now, 0.0, -1.0
        while not (self._stopped.is_set() or self._loop.is_closed()):
            now = time.monotonic()
            news = self._bell.is_set()
            if now >= beat_at or (news and now - beaten_at >= NEWS_MS / 1000):
                self._bell.clear()
                self._beat(now)
                beaten_at, beat_at, news = now, now + self._beat_s, False
            if now >= look_at:
                warned_of = self._look(now, warned_of)
                look_at = now + LOOK_S
            if news:  # too soon after the last heartbeat; the wake-up event is already set, so wait on the other one
                self._wait(NEWS_MS / 1000 - (now - beaten_at), self._stopped)
            elif not self._stopped.is_set():
                self._wait(min(look_at, beat_at) - time.monotonic(), self._bell)

    def _wait(self, seconds: float, event: threading.Event) -> None:
        gate = self._pulse.gate if self._pulse is not None else None
        if gate is None:
            event.wait(seconds)
        else:
            gate.wait(seconds, rung=event is self._bell or self._stopped.is_set())

    def _beat(self, now: float) -> None:
        snapshot, pulse, mark = self._snapshot, self._pulse, self._marked_at
        if pulse is None or snapshot is None:
            return
        age_ms = max(0, round((now - mark) * 1000))
        if age_ms > pulse.stuck_after_ms:
            if mark != self._stuck_of:
                self._stuck_of = mark
                self._log.error(
                    "! heartbeats stopped blocked_s=%d: the event loop is stuck, and peers will declare this node dead",
                    age_ms // 1000,
                )
            return
        self._number += 1
        messages: list[Message] = [
            replace(it, number=self._number, age_ms=age_ms) if isinstance(it, Heartbeat) else it
            for it in snapshot.messages
        ]
        try:
            pulse.publisher.publish(Frame(snapshot.sender, None, messages))
        except Exception:  # one bad snapshot must not end the thread
            self._log.exception("! heartbeat could not be published")

    def _look(self, now: float, warned_of: float) -> float:
        """Log one warning for each time that the loop is blocked. Return the mark of the latest warning."""
        mark = self._marked_at
        blocked_s = now - mark
        if blocked_s <= self._warn_s or mark == warned_of:
            return warned_of
        who = self._who() or "code outside any job"
        self._log.warning("event loop blocked blocked_s=%.1f by=%s", blocked_s, who)
        return mark
