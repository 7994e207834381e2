"""The event loop of a simulated process, which can be paused or blocked.

A *paused* process does nothing at all. A process whose loop is *blocked* only sends heartbeats. In both cases the loop
is *stalled*: it queues actions and runs them in order when it resumes. Peers may legitimately declare a node dead if it
is paused, or if its loop has been blocked for `STUCK_AFTER_MS`.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Protocol

from zhero._model.schema.limits import STUCK_AFTER_MS

from ..environment.clock import SimClock

HEARTBEATS_MAX_COUNT = 1_000
"""The maximum number of heartbeats queued for a stalled loop. Further heartbeats are dropped."""
_IDLE_INTERVAL_US = 250_000  # an idle loop runs at least this often
_STUCK_US = STUCK_AFTER_MS * 990  # slightly less than the limit, because the node's clock may run fast
_RECORDED_STALL_MIN_US = 2_000_000  # shorter stalls are not recorded


class SimScheduler(Protocol):
    """The parts of a simulation that timers and event loops need."""

    rng: Random
    now_us: int
    coverage: Counter[str]

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None: ...


class SimAlarm:
    """The deadline timer of one simulated node.

    To test the engine, the timer sometimes fires a little early, a little late, or twice.

    Args:
        clock: The node's clock, on which deadlines are measured.
        submit: Runs an action on the node's event loop.
        tick: The action to run at the deadline.
    """

    def __init__(
        self,
        simulation: SimScheduler,
        clock: SimClock,
        submit: Callable[[Callable[[], None]], None],
        tick: Callable[[], None],
    ) -> None:
        self._simulation = simulation
        self._clock = clock
        self._submit = submit
        self._tick = tick
        self._at_ms: int | None = None
        self._number = 0

    def set(self, deadline_ms: int | None) -> None:
        """Replace the current deadline. None cancels the timer."""
        if deadline_ms == self._at_ms:
            return
        self._at_ms = deadline_ms
        self._number += 1
        if deadline_ms is None:
            return
        simulation, number = self._simulation, self._number
        at_us = self._clock.true_us(deadline_ms)
        chance = simulation.rng.random()
        if chance < 0.03:
            simulation.coverage["tick early"] += 1
            at_us -= simulation.rng.randint(1, 5_000)
        elif chance < 0.15:
            simulation.coverage["tick late"] += 1
            at_us += simulation.rng.randint(1, 20_000)
        simulation.call_later(max(0, at_us - simulation.now_us), lambda: self._submit(lambda: self._fire(number)))

    def _fire(self, number: int) -> None:
        if number != self._number:
            return
        self._at_ms = None
        self._tick()
        if self._simulation.rng.random() < 0.03:
            self._simulation.coverage["tick twice"] += 1
            self._tick()


class SimLoop:
    """The event loop of one simulated node.

    Args:
        tick: Makes the engine process its timeouts. After a stall, the loop sometimes calls this before anything else.

    Attributes:
        last_run_at_us: The time of the last loop iteration.
        faulty_until_us: The end of the last stall during which peers could legitimately declare the node dead.
    """

    def __init__(self, simulation: SimScheduler, tick: Callable[[], None]) -> None:
        self.last_run_at_us = self.faulty_until_us = simulation.now_us
        self._stalls: list[tuple[int, int]] = []
        self._simulation = simulation
        self._tick = tick
        self._paused_until_us = -1
        self._blocked_until_us = -1
        self._waiting: list[Callable[[], None]] = []
        self._waiting_heartbeats_count = 0
        self._has_ended = False

    # --- running actions ----------------------------------------------------------------------------------------------

    @property
    def is_running(self) -> bool:
        """Whether a submitted action would run immediately."""
        return not (self.is_stalled or self._waiting or self._has_ended)

    def submit(self, action: Callable[[], None]) -> None:
        """Run an action now, or queue it if the loop is stalled."""
        if self._has_ended:
            return
        if self.is_running:
            action()
        else:
            self._waiting.append(action)

    def defer_heartbeat(self, action: Callable[[], None]) -> None:
        """Queue a received heartbeat while the event loop is stalled. Drop it if too many are already queued."""
        if self._waiting_heartbeats_count < HEARTBEATS_MAX_COUNT:
            self._waiting_heartbeats_count += 1
            self.submit(action)

    def age_us(self) -> int:
        """Return the time since the last loop iteration."""
        now_us = self._simulation.now_us
        if not self.is_blocked:
            self.last_run_at_us = max(self.last_run_at_us, now_us - self._simulation.rng.randint(0, _IDLE_INTERVAL_US))
        return now_us - self.last_run_at_us

    def close(self) -> None:
        """Stop the loop permanently and drop the queued actions."""
        self._has_ended = True
        self._waiting.clear()

    # --- stalls -------------------------------------------------------------------------------------------------------

    def pause(self, duration_ms: int) -> None:
        """Suspend the whole process, including its heartbeats, for `duration_ms`."""
        simulation = self._simulation
        simulation.coverage["pause"] += 1
        self._paused_until_us = max(self._paused_until_us, simulation.now_us + duration_ms * 1000)
        simulation.call_later(duration_ms * 1000, self._resume)

    def block(self, duration_ms: int) -> None:
        """Block the loop for `duration_ms`. Heartbeats continue."""
        simulation = self._simulation
        simulation.coverage["loop blocked"] += 1
        simulation.coverage["loop blocked too long"] += duration_ms > STUCK_AFTER_MS
        self._blocked_until_us = max(self._blocked_until_us, simulation.now_us + duration_ms * 1000)
        simulation.call_later(duration_ms * 1000, self._resume)

    def wake_up(self) -> None:
        """Resume the process immediately if it is suspended or its event loop is blocked."""
        self._record_stall()
        self._paused_until_us = self._blocked_until_us = self._simulation.now_us - 1
        self._resume()

    @property
    def is_paused(self) -> bool:
        """Whether the whole process is paused."""
        return self._simulation.now_us < self._paused_until_us

    @property
    def is_blocked(self) -> bool:
        """Whether the loop is blocked while the rest of the process continues."""
        return self._simulation.now_us < self._blocked_until_us

    @property
    def is_stalled(self) -> bool:
        """Whether the process is paused or the loop is blocked."""
        return self.is_paused or self.is_blocked

    @property
    def appears_dead(self) -> bool:
        """Whether the process is suspended or has been blocked for so long that peers are right to declare it dead."""
        return self.is_paused or (self.is_blocked and self._simulation.now_us - self.last_run_at_us >= _STUCK_US)

    def has_stalled_since(self, since_us: int) -> bool:
        """Return whether the loop was paused or blocked at any time since `since_us`."""
        return not self.is_running or any(until_us >= since_us for _, until_us in self._stalls)

    def ran_between(self, from_us: int, until_us: int) -> bool:
        """Return whether the event loop was able to run at some time between `from_us` and `until_us`."""
        is_late = self.is_stalled and self.last_run_at_us <= from_us
        return not (is_late or any(since <= from_us and until_us <= until for since, until in self._stalls))

    def _record_stall(self) -> None:
        now_us = self._simulation.now_us
        if now_us - self.last_run_at_us >= _RECORDED_STALL_MIN_US:
            self._stalls.append((self.last_run_at_us, now_us))
        if now_us <= self._paused_until_us or now_us - self.last_run_at_us >= _STUCK_US:
            self.faulty_until_us = now_us

    def _resume(self) -> None:
        self._record_stall()
        if self.is_stalled or self._has_ended:
            return
        waiting, self._waiting = self._waiting, []
        self._waiting_heartbeats_count = 0
        if self._simulation.rng.random() < 0.5:
            self._tick()
        for action in waiting:
            if not self._has_ended:
                action()
