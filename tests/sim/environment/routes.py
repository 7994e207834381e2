"""The lowest layer of the simulated network: routes that can be cut, and the connections that use them.

A *route* is the one-way path from one address to another. A `SimPipe` is one direction of one TCP connection, which
delivers frames in order after a delay. When a connection breaks, the frames in flight are lost or stay in the sender's
memory.

Cutting a route loses nothing by itself. As with TCP retransmission, the frames in flight wait until the route is
healed, unless the connection breaks first.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from zhero._model.schema.messages import Frame

CallLater = Callable[[int, Callable[[], None]], None]
"""A function that schedules an action to run after a number of microseconds."""
WirePayload = Frame | bytes
"""Data on the simulated network: a frame that has been encoded and decoded, or raw bytes that may be invalid."""

_RETRANSMIT_MAX_US = 1_000_000
"""The maximum delay before waiting frames are sent again after a network outage has ended."""


@dataclass(frozen=True, slots=True)
class NetworkQuality:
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


class SimRoutes:
    """The simulated network paths (routes) between all addresses: which are blocked, and how long frames take.

    Attributes:
        cuts: The time at which each currently blocked route was cut, keyed by (source, target).
        healed_us: The time at which each route was last restored.
        refused: The routes on which a firewall refuses connections.
    """

    def __init__(
        self, rng: Random, network_quality: NetworkQuality, now_us: Callable[[], int], call_later: CallLater
    ) -> None:
        self.rng = rng
        self.network_quality = network_quality
        self.now_us = now_us
        self.call_later = call_later
        self.cuts: dict[tuple[str, str], int] = {}
        self.healed_us: dict[tuple[str, str], int] = {}
        self.refused: set[tuple[str, str]] = set()
        self._stalled_pipes: list[SimPipe] = []

    def delay_us(self) -> int:
        """Return a random network delay for the next frame."""
        network_quality, rng = self.network_quality, self.rng
        if rng.random() < network_quality.slow_share:
            return rng.randint(network_quality.delay_us[0], network_quality.slow_us)
        return rng.randint(*network_quality.delay_us)

    def reaches(self, source: str, target: str) -> bool:
        """Return whether frames from `source` currently reach `target`."""
        return (source, target) not in self.cuts

    def reaches_both_ways(self, source: str, target: str) -> bool:
        return self.reaches(source, target) and self.reaches(target, source)

    def cut(self, source: str, target: str) -> None:
        """Block all network traffic from `source` to `target`. The opposite direction is not affected."""
        self.cuts.setdefault((source, target), self.now_us())

    def heal(self, source: str, target: str) -> None:
        """Restore network traffic from `source` to `target`, and resume the connections that were blocked."""
        if self.cuts.pop((source, target), None) is not None:
            self.healed_us[source, target] = self.now_us()
            stalled, self._stalled_pipes = self._stalled_pipes, []
            for pipe in stalled:
                pipe.resume()

    def heal_all(self) -> None:
        """Restore network traffic on every route that is blocked."""
        for source, target in list(self.cuts):
            self.heal(source, target)

    def last_cut_us(self, source: str, target: str) -> int:
        """Return the last time at which traffic from `source` to `target` was blocked.

        The result is the current time if it is still blocked, and a time in the far past if it never was.
        """
        if (source, target) in self.cuts:
            return self.now_us()
        return self.healed_us.get((source, target), -(1 << 60))

    def park(self, pipe: SimPipe) -> None:
        """Remember a connection that is blocked by a network fault, so that it can be resumed when the fault ends."""
        self._stalled_pipes.append(pipe)


class SimPipe:
    """One direction of one simulated TCP connection."""

    def __init__(self, routes: SimRoutes, source: str, target: str, deliver: Callable[[WirePayload], None]) -> None:
        self.in_flight: deque[WirePayload] = deque()
        self.is_open = True
        self._routes = routes
        self._source = source
        self._target = target
        self._deliver = deliver
        self._arrives_us = 0
        self._is_stalled = False
        self._generation = 0

    def write(self, payload: WirePayload) -> None:
        """Send a payload. It arrives after all earlier payloads, or never."""
        self.in_flight.append(payload)
        if not self._is_stalled:
            self._schedule_arrival(self._routes.delay_us())

    def close(self, arriving_count: int = 0) -> list[WirePayload]:
        """Close the pipe. Only the first `arriving_count` payloads in flight still arrive.

        Returns:
            The payloads that will not arrive.
        """
        in_flight = list(self.in_flight)
        self.in_flight = deque(in_flight[:arriving_count])
        self.is_open = bool(self.in_flight)
        return in_flight[arriving_count:]

    def resume(self) -> None:
        """Resend the frames in flight if a network fault had blocked this connection."""
        if not self._is_stalled:
            return
        self._is_stalled = False
        self._generation += 1
        retransmit_us = self._routes.rng.randint(0, _RETRANSMIT_MAX_US)
        for _ in self.in_flight:
            self._schedule_arrival(retransmit_us + self._routes.delay_us())

    def _schedule_arrival(self, delay_us: int) -> None:
        now_us = self._routes.now_us()
        self._arrives_us = max(self._arrives_us, now_us + delay_us)
        generation = self._generation
        self._routes.call_later(self._arrives_us - now_us, lambda: self._arrive(generation))

    def _arrive(self, generation: int) -> None:
        if not self.in_flight or self._is_stalled or generation != self._generation:
            return
        if not self._routes.reaches(self._source, self._target):
            self._is_stalled = True
            self._routes.park(self)
            return
        payload = self.in_flight.popleft()
        self._deliver(payload)
