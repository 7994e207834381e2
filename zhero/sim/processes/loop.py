"""The event loop of a simulated process, which can be paused or blocked.

A *paused* process does nothing at all. A process whose loop is *blocked* only sends heartbeats. In both cases the loop
is *stalled*: it queues actions and runs them in order when it resumes. Peers may legitimately declare a node dead if it
is paused, or if its loop has been blocked for `STUCK_AFTER_MS`.
"""

from __future__ import annotations

from collections.abc import Callable

from ...core.limits import STUCK_AFTER_MS
from .alarm import World

BEATS_MAX_COUNT = 1_000
"""The maximum number of heartbeats queued for a stalled loop. Further heartbeats are dropped."""
_CHAIN_US = 250_000  # an idle loop runs at least this often
_STUCK_US = STUCK_AFTER_MS * 990  # slightly less than the limit, because the node's clock may run fast
_SPAN_US = 2_000_000  # shorter stalls are not recorded


class Loop:
    """The event loop of one simulated node.

    Args:
        tick: Ticks the engine. The loop sometimes calls it first after a stall, because time has passed.

    Attributes:
        last_run_at_us: The time of the last loop iteration.
        faulty_until_us: The end of the last stall during which peers could legitimately declare the node dead.
    """

    def __init__(self, world: World, tick: Callable[[], None]) -> None:
        self.turned_us = self.troubled_us = world.now_us
        self._late: list[tuple[int, int]] = []
        self._world = world
        self._tick = tick
        self._paused_until_us = -1
        self._blocked_until_us = -1
        self._waiting: list[Callable[[], None]] = []
        self._waiting_beats_count = 0
        self._has_ended = False

    # --- running actions ----------------------------------------------------------------------------------------------

    @property
    def turns(self) -> bool:
        """Whether a submitted action would run immediately."""
        return not (self.is_held_up or self._waiting or self._has_ended)

    def do(self, act: Callable[[], None]) -> None:
        """Run an action now, or queue it if the loop is stalled."""
        if self._has_ended:
            return
        if self.turns:
            act()
        else:
            self._waiting.append(act)

    def put_off_beat(self, act: Callable[[], None]) -> None:
        """Queue the handling of a heartbeat during a stall, unless too many are already queued."""
        if self._waiting_beats_count < BEATS_MAX_COUNT:
            self._waiting_beats_count += 1
            self.do(act)

    def age_us(self) -> int:
        """Return the time since the last loop iteration."""
        now_us = self._world.now_us
        if not self.is_blocked:
            self.turned_us = max(self.turned_us, now_us - self._world.rng.randint(0, _CHAIN_US))
        return now_us - self.turned_us

    def end(self) -> None:
        """Stop the loop permanently and drop the queued actions."""
        self._has_ended = True
        self._waiting.clear()

    # --- stalls -------------------------------------------------------------------------------------------------------

    def pause(self, span_ms: int) -> None:
        """Pause the whole process for `duration_ms`."""
        world = self._world
        world.seen["pause"] += 1
        self._paused_until_us = max(self._paused_until_us, world.now_us + span_ms * 1000)
        world.later(span_ms * 1000, self._resume)

    def block(self, span_ms: int) -> None:
        """Block the loop for `duration_ms`. Heartbeats continue."""
        world = self._world
        world.seen["loop blocked"] += 1
        world.seen["loop blocked too long"] += span_ms > STUCK_AFTER_MS
        self._blocked_until_us = max(self._blocked_until_us, world.now_us + span_ms * 1000)
        world.later(span_ms * 1000, self._resume)

    def wake_up(self) -> None:
        """End any pause or block immediately."""
        self._mark_trouble()
        self._paused_until_us = self._blocked_until_us = self._world.now_us - 1
        self._resume()

    @property
    def is_stopped(self) -> bool:
        """Whether the whole process is paused."""
        return self._world.now_us < self._paused_until_us

    @property
    def is_blocked(self) -> bool:
        """Whether the loop is blocked while the rest of the process continues."""
        return self._world.now_us < self._blocked_until_us

    @property
    def is_held_up(self) -> bool:
        """Whether the process is paused or the loop is blocked."""
        return self.is_stopped or self.is_blocked

    @property
    def stands_still(self) -> bool:
        """Whether the process is paused, or has been blocked long enough to be declared dead."""
        return self.is_stopped or (self.is_blocked and self._world.now_us - self.turned_us >= _STUCK_US)

    def answers(self, from_us: int, until_us: int) -> bool:
        """Return whether the loop ran at least once between the two times, or is running now."""
        is_late = self.is_held_up and self.turned_us <= from_us
        return not (is_late or any(since <= from_us and until_us <= until for since, until in self._late))

    def _mark_trouble(self) -> None:
        now_us = self._world.now_us
        if now_us - self.turned_us >= _SPAN_US:
            self._late.append((self.turned_us, now_us))
        if now_us <= self._paused_until_us or now_us - self.turned_us >= _STUCK_US:
            self.troubled_us = now_us

    def _resume(self) -> None:
        self._mark_trouble()
        if self.is_held_up or self._has_ended:
            return
        waiting, self._waiting = self._waiting, []
        self._waiting_beats_count = 0
        if self._world.rng.random() < 0.5:
            self._tick()
        for act in waiting:
            if not self._has_ended:
                act()
