"""The timer that calls a simulated engine's `tick` method when the engine's deadline is due.

To test the engine, the timer sometimes fires a little early, a little late, or twice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Protocol

from ..environment.clock import SimClock


class SimScheduler(Protocol):
    """The parts of a simulation that timers and event loops need."""

    rng: Random
    now_us: int
    coverage: Counter[str]

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None: ...


class SimAlarm:
    """The deadline timer of one simulated node.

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
