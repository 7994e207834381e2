"""The work of a node that depends on time: the engine's timeouts, the wall clock, and the contents of heartbeats."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass

from zhero._core.engine.engine import Engine
from zhero._model.schema.effects import Effect
from zhero._model.schema.gossip import Heartbeat
from zhero._model.schema.timestamps import earliest

from ..clock import Clock
from ..network.heartbeat_thread import HeartbeatThread
from ..network.network import Network

SNAPSHOT_INTERVAL_MS = 20
"""Minimum time between updates of the node state that the heartbeat thread publishes."""
SNAPSHOT_DELAY_MS = 200
"""Maximum time for which a change of the node state is not passed to the heartbeat thread."""

LATE_MS = 50
"""Delay of the timeout timer from which the node assumes that its own event loop was too busy to read heartbeats.

The node then reads the waiting heartbeats before it handles timeouts, so that it does not suspect healthy members.
"""
YIELD_MS = 1
"""Pause between two parts of a long engine operation. During the pause, the application can use the event loop."""
SHARED_WAKE_UP_MS = 3
"""A timeout that is due at most this long before the next heartbeat tick waits for that tick."""

WALL_CHECK_INTERVAL_S = 10.0
"""Maximum time between two checks of whether the system's wall clock has been changed."""
WALL_STEP_MIN_MS = 3 + round(1000 * time.get_clock_info("time").resolution)
"""Smallest jump of the wall clock that is reported to the engine.

Smaller jumps do not matter to cron schedules, or are the steps in which a coarse clock advances.
"""


@dataclass(eq=False, repr=False)
class Timers:
    """The component that passes the time to the engine, and snapshots of the node's state to the heartbeat thread.

    Args:
        apply: Performs effects of the engine.
        wake: Schedules a step.
    """

    _engine: Engine
    _network: Network
    _clock: Clock
    alarm: Alarm
    heartbeat_thread: HeartbeatThread
    _apply: Callable[[list[Effect]], object]
    _wake: Callable[[], None]

    def __post_init__(self) -> None:
        self._tick_at_ms = 0  # the next call of `on_heartbeat_tick`
        self._wall_timer: asyncio.TimerHandle | None = None
        self._wall_offset_ms = 0  # wall clock minus node clock, as last passed to the engine
        self._snapshot_at_ms = 0
        self._published_state: object = None  # the part of the last snapshot whose changes are published at once

    def close(self) -> None:
        self.alarm.close()
        if self._wall_timer is not None:
            self._wall_timer.cancel()
        self.heartbeat_thread.stop()

    def check_deadline(self) -> None:
        """Process due timeouts, set the timer for the next deadline, and update the heartbeat's contents."""
        engine, now_ms = self._engine, self._clock.now_ms()
        if engine.has_more:
            self._apply(engine.process_pending(now_ms))
        deadline_ms = engine.deadline_ms()
        if deadline_ms is not None and deadline_ms <= now_ms:
            if deadline_ms + LATE_MS <= now_ms:
                self._network.transport.catch_up()
            self._sync_wall_clock(now_ms)
            self._apply(engine.tick(now_ms))
            deadline_ms = engine.deadline_ms()
            if deadline_ms is not None and deadline_ms <= now_ms:
                deadline_ms = now_ms + YIELD_MS
        if now_ms - self._snapshot_at_ms >= SNAPSHOT_INTERVAL_MS:
            self._update_heartbeat()
        else:
            deadline_ms = earliest(deadline_ms, self._snapshot_at_ms + SNAPSHOT_DELAY_MS)
        if deadline_ms is not None and now_ms < self._tick_at_ms - SHARED_WAKE_UP_MS <= deadline_ms:
            deadline_ms = None
        self.alarm.set(deadline_ms, now_ms)

    def on_heartbeat_tick(self, next_in_s: float) -> None:
        """Read the heartbeats and check the members. This is all that an idle node does in a heartbeat interval."""
        self._network.transport.catch_up(next_in_s)
        now_ms = self._clock.now_ms()
        self._tick_at_ms = now_ms + round(next_in_s * 1000)
        self._sync_wall_clock(now_ms)
        # The failure detector's next deadline is one interval after a tick, so it now coincides with the next call.
        self._apply(self._engine.tick(now_ms))

    def start_periodic_checks(self) -> None:
        """Drop unused payloads and check the wall clock, now and every `WALL_CHECK_INTERVAL_S`."""
        self._network.transport.payloads.sweep()
        self._sync_wall_clock(self._clock.now_ms())
        self._wall_timer = asyncio.get_running_loop().call_later(WALL_CHECK_INTERVAL_S, self.start_periodic_checks)

    def _sync_wall_clock(self, now_ms: int) -> None:
        """Notify the engine if the system's wall clock has been changed, so that cron tasks follow the new time."""
        wall_offset_ms = self._clock.wall_offset_ms()
        if wall_offset_ms is not None and abs(wall_offset_ms - self._wall_offset_ms) >= WALL_STEP_MIN_MS:
            self._wall_offset_ms = wall_offset_ms
            self._apply(self._engine.process.set_wall_clock_offset(wall_offset_ms, now_ms))
            self._wake()

    def _update_heartbeat(self) -> None:
        """Pass a new snapshot of this node's state to the heartbeat thread."""
        self._snapshot_at_ms = now_ms = self._clock.now_ms()
        self._engine.process.probes.dropped = self._network.dropped()
        snapshot = self._engine.network.make_heartbeat(now_ms)
        heartbeats = [message for message in snapshot.messages if isinstance(message, Heartbeat)]
        state = snapshot.sender, [(heartbeat.join_number, heartbeat.tasks_hash) for heartbeat in heartbeats]
        self.heartbeat_thread.set_snapshot(
            snapshot, self._engine.network.heartbeat_ms, is_urgent=state != self._published_state
        )
        self._published_state = state


# --- alarm ------------------------------------------------------------------------------------------------------------
# The single event loop timer that triggers all of the engine's timeouts.
#
# Any message, call or job result can change the engine's next deadline, but computing that deadline costs as much as
# running a job. So after such an event the driver only calls `Alarm.check_soon`. The deadline is then computed in a
# later iteration of the event loop, and at most once per `CHECK_INTERVAL_MS`.

CHECK_INTERVAL_MS = 5
"""Time between two computations of the engine's next deadline while the node is busy.

As a result, a timeout can fire up to this many milliseconds late.
"""


class Alarm:
    """A timer on the running event loop that fires once. The callback must set the timer again if needed."""

    def __init__(self, clock: Clock, callback: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._callback = callback
        self._timer: asyncio.TimerHandle | None = None
        self._at_ms: int | None = None  # None if the timer is not set
        self._checked_at_ms = 0
        self._is_closed = False

    def set(self, deadline_ms: int | None, now_ms: int) -> None:
        """Set the timer to the deadline that the engine has just reported."""
        self._checked_at_ms = now_ms
        if deadline_ms != self._at_ms:
            self._reschedule(deadline_ms)

    def check_soon(self, now_ms: int) -> None:
        """Make the timer fire within a few milliseconds. The timer's callback then recomputes when the next timeout is
        due.

        Call this after any event that could have added an earlier timeout.
        """
        if self._at_ms is None or self._at_ms > now_ms + CHECK_INTERVAL_MS:
            self._reschedule(max(self._checked_at_ms + CHECK_INTERVAL_MS, now_ms))

    def close(self) -> None:
        """Cancel the timer permanently."""
        self._is_closed = True
        self._reschedule(None)

    def _reschedule(self, at_ms: int | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._at_ms = None, at_ms
        if at_ms is not None and not self._is_closed:
            self._timer = self._loop.call_later(self._clock.seconds_until(at_ms), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = self._at_ms = None
        self._callback()
