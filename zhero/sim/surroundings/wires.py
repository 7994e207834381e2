"""The lowest layer of the simulated network: routes that can be cut, and the connections that use them.

A *route* is the one-way path from one address to another. A `SimPipe` is one direction of one TCP connection, which
delivers frames in order after a delay. When a connection breaks, the frames in flight are lost or stay in the sender's
memory.

Cutting a route loses nothing by itself. As with TCP retransmission, the frames in flight wait until the route is
healed, unless the connection breaks first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from ...core.schema.messages import Frame

Later = Callable[[int, Callable[[], None]], None]
"""A function that schedules an action to run after a number of microseconds."""
Load = Frame | bytes
"""A frame that has passed through the codec, or raw bytes that may not be a valid frame."""

_AGAIN_US = 1_000_000
"""The maximum delay before stalled frames are retransmitted after a route is healed."""


@dataclass(frozen=True, slots=True)
class Weather:
    """The delay and loss characteristics of a simulated network.

    Attributes:
        delay_us: The minimum and maximum delay of a normal frame.
        slow_share: The fraction of frames that may take longer.
        slow_us: The maximum delay of a slow frame.
        drop_share: The fraction of heartbeats that are dropped at random.
    """

    delay_us: tuple[int, int] = (50, 5_000)
    slow_share: float = 0.02
    slow_us: int = 300_000
    drop_share: float = 0.01


class Ways:
    """The reachability and delay between all addresses.

    Attributes:
        cuts: The time at which each currently cut route was cut, keyed by (source, target).
        healed_us: The time at which each route was last healed.
        refused: The routes on which a firewall refuses connections.
    """

    def __init__(self, rng: Random, weather: Weather, now_us: Callable[[], int], later: Later) -> None:
        self.rng = rng
        self.weather = weather
        self.now_us = now_us
        self.later = later
        self.cuts: dict[tuple[str, str], int] = {}
        self.healed_us: dict[tuple[str, str], int] = {}
        self.refused: set[tuple[str, str]] = set()
        self._still: list[Pipe] = []

    def delay_us(self) -> int:
        """Draw the delay of the next frame."""
        weather, rng = self.weather, self.rng
        if rng.random() < weather.slow_share:
            return rng.randint(weather.delay_us[0], weather.slow_us)
        return rng.randint(*weather.delay_us)

    def reaches(self, source: str, target: str) -> bool:
        """Return whether frames from `source` currently reach `target`."""
        return (source, target) not in self.cuts

    def reaches_and_back(self, source: str, target: str) -> bool:
        return self.reaches(source, target) and self.reaches(target, source)

    def cut(self, source: str, target: str) -> None:
        """Cut the route from `source` to `target`."""
        self.cuts.setdefault((source, target), self.now_us())

    def heal(self, source: str, target: str) -> None:
        """Heal the route from `source` to `target`, and resume the stalled pipes."""
        if self.cuts.pop((source, target), None) is not None:
            self.healed_us[source, target] = self.now_us()
            still, self._still = self._still, []
            for pipe in still:
                pipe.go_on()

    def heal_all(self) -> None:
        """Heal every cut route."""
        for source, target in list(self.cuts):
            self.heal(source, target)

    def last_cut_us(self, source: str, target: str) -> int:
        """Return the last time at which the route was down: now if it still is, or the far past if it never was."""
        if (source, target) in self.cuts:
            return self.now_us()
        return self.healed_us.get((source, target), -(1 << 60))

    def stand_still(self, pipe: Pipe) -> None:
        """Register a stalled pipe, to be resumed when a route is healed."""
        self._still.append(pipe)


class Pipe:
    """One direction of one simulated TCP connection."""

    def __init__(self, ways: Ways, source: str, target: str, deliver: Callable[[Load], None]) -> None:
        self.flying: deque[Load] = deque()
        self.is_open = True
        self._ways = ways
        self._source = source
        self._target = target
        self._deliver = deliver
        self._arrives_us = 0
        self._stands_still = False
        self._generation = 0

    def write(self, load: Load) -> None:
        """Send a payload. It arrives after all earlier payloads, or never."""
        self.flying.append(load)
        if not self._stands_still:
            self._expect(self._ways.delay_us())

    def shut(self, arriving_count: int = 0) -> list[Load]:
        """Close the pipe. Only the first `arriving_count` payloads in flight still arrive.

        Returns:
            The payloads that will not arrive.
        """
        flying = list(self.flying)
        self.flying = deque(flying[:arriving_count])
        self.is_open = bool(self.flying)
        return flying[arriving_count:]

    def go_on(self) -> None:
        """Retransmit the payloads in flight if the pipe was stalled."""
        if not self._stands_still:
            return
        self._stands_still = False
        self._generation += 1
        again_us = self._ways.rng.randint(0, _AGAIN_US)
        for _ in self.flying:
            self._expect(again_us + self._ways.delay_us())

    def _expect(self, delay_us: int) -> None:
        now_us = self._ways.now_us()
        self._arrives_us = max(self._arrives_us, now_us + delay_us)
        generation = self._generation
        self._ways.later(self._arrives_us - now_us, lambda: self._arrive(generation))

    def _arrive(self, generation: int) -> None:
        if not self.flying or self._stands_still or generation != self._generation:
            return
        if not self._ways.reaches(self._source, self._target):
            self._stands_still = True
            self._ways.stand_still(self)
            return
        load = self.flying.popleft()
        self._deliver(load)
