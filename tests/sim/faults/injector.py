"""Injects process and network faults at random times, as the simulation's `Scenario` specifies.

Each kind of fault is a method that picks the affected nodes, injects the fault once and schedules its end. When the
simulation stops sending requests, `FaultInjector.heal` ends all faults at once.
"""

from collections.abc import Callable
from functools import partial

from zhero._model.schema.limits import STUCK_AFTER_MS
from zhero._model.schema.requests import Leave

from ..processes.address import SimAddress
from ..processes.node import SimNode
from .target import FaultTarget

_NEW_IDENTITY_DELAY_MS = 500
_FIREWALL_MS = (50, 900)
"""The shortest and the longest time for which a simulated firewall refuses connections."""
# Two firewall faults closer together than this could legitimately be mistaken for a death.
_FIREWALL_GAP_US = 5_000_000
_FIRST_SWIZZLE_MS = 6_000
"""The latest time of the first swizzle. Few seeds have this fault, and its mean interval can exceed the load phase."""


class FaultInjector:
    """The component that injects crashes, stalls and network faults at random times."""

    def __init__(self, simulation: FaultTarget) -> None:
        self._simulation = simulation
        self._rng = simulation.rng
        self._coverage = simulation.coverage
        self._routes = simulation.network.routes
        self._active = False
        self._healed = False
        self._firewall_at_us = -_FIREWALL_GAP_US  # time of the last firewall fault
        self._cuts: dict[tuple[str, str], int] = {}  # route -> number of active faults that cut it
        self._injectors: dict[str, Callable[[], None]] = {
            "crash": self._crash,
            "leave": self._leave,
            "pause": lambda: self._stall_random_node(self._pause),
            "block": lambda: self._stall_random_node(self._block),
            "freeze": self._freeze,
            "cut": self._cut,
            "one-way cut": self._cut_one_way,
            "split": self._partition,
            "bridge": self._bridge,
            "flap": self._flap,
            "swizzle": self._swizzle,
            "loss": self._break_connections,
            "false hint": self._report_false_disconnect,
            "firewall": self._firewall,
            "twin": self._duplicate_identity,
        }

    def start(self) -> None:
        self._active = True
        for kind, mean_ms in self._simulation.scenario.faults.items():
            self._simulation.repeat_while(lambda: self._active, self._injectors[kind], mean_ms, self._rng)
        if "swizzle" in self._simulation.scenario.faults:
            self._call_later_ms(_FIRST_SWIZZLE_MS, self._swizzle_at_least_once)

    def stop(self) -> None:
        """Stop injecting new faults. Faults that are already active continue until their scheduled end."""
        self._active = False

    @property
    def is_active(self) -> bool:
        """Whether new faults are being injected."""
        return self._active

    def restart_after(self, address: SimAddress, wait_ms: int) -> None:
        """Start a new process at an address whose process has exited, unless all faults are healed first."""
        self._call_later_ms(wait_ms, lambda: self._restart(address))

    def heal(self) -> None:
        """End all faults: restore the network, resume stalled nodes, and restart the nodes that the cluster needs."""
        self._active = False
        self._healed = True
        self._cuts.clear()
        self._routes.heal_all()
        self._routes.refused.clear()
        for node in self._simulation.live_nodes:
            node.wake_up()
        first = self._simulation.addresses[0]
        if (
            first.live_node is None
            and not first.stays_away
            and (self._first_is_seed() or not self._simulation.live_nodes)
        ):
            self._simulation.start_at(first)
        if self._simulation.options.limits.majority:
            for address in self._simulation.addresses[: self._simulation.scenario.nodes]:
                if address.live_node is None:
                    self._simulation.start_at(address)

    def on_exit(self, node: SimNode) -> None:
        """Restart the simulation's first node with a new id if it exited because another process was using its id.

        This method is called whenever a process exits. It acts only after all faults have ended, and only if other
        nodes need the first node to find the cluster.
        """
        first = self._simulation.addresses[0]
        exited_by_itself = not (node.was_killed or node.observed.is_leaving or node.disk is not None)
        if self._healed and node is first.node and exited_by_itself and self._first_is_seed():
            self._call_later_ms(_NEW_IDENTITY_DELAY_MS, lambda: self._restart_with_new_id(first))

    def _first_is_seed(self) -> bool:
        """Return whether any live node has the simulation's first node among its seed endpoints for joining."""
        first = self._simulation.addresses[0]
        return any(first.endpoint in address.seeds for address in self._simulation.addresses if address.live_node)

    # --- scheduling ---------------------------------------------------------------------------------------------------

    def _call_later_ms(self, duration_ms: float, action: Callable[[], None]) -> None:
        self._simulation.call_later(int(duration_ms * 1000), action)

    def _draw_duration_ms(self) -> int:
        """Return a random duration for a fault. It is often close to the time after which a node is declared dead."""
        rng = self._rng
        return rng.choice((rng.randint(50, 800), rng.randint(500, 4_000), rng.randint(3_000, 15_000)))

    # --- choosing victims ---------------------------------------------------------------------------------------------

    def _pick_two_addresses(self) -> tuple[str, str]:
        first, second = self._rng.sample([address.name for address in self._simulation.addresses], 2)
        return first, second

    # --- processes ------------------------------------------------------------------------------------------------

    def _crash(self) -> None:
        address = self._simulation.pick_live_address()
        if address is None or address.live_node is None:
            return
        effects_count = self._rng.randint(0, 6) if self._rng.random() < 0.5 else None
        address.live_node.crash(effects_count)
        self._coverage["crash"] += 1
        self._schedule_restart(address)

    def kill_zone(self, zone: str) -> None:
        """Kill all processes of a zone at the same time."""
        self._coverage["zone killed"] += 1
        for address in self._simulation.addresses:
            if address.zone == zone and address.live_node is not None:
                address.live_node.exit(killed=True)
                self._schedule_restart(address)

    def _leave(self) -> None:
        address = self._simulation.pick_live_address()
        if address is None or address.local_caller is None:
            return
        address.local_caller.is_active = False
        is_server = self._simulation.seed % 2 == 1
        address.local_caller.call(Leave(self._rng.choice((0, 500, 3_000)), will_restart=is_server))
        self._coverage["leave"] += 1
        self._schedule_restart(address)

    def _schedule_restart(self, address: SimAddress) -> None:
        """Decide at random whether to restart the process at this address, and schedule the restart."""
        is_last = all(
            other_address is address or other_address.live_node is None for other_address in self._simulation.addresses
        )
        # Always restart the last live process, because the simulation would otherwise stop.
        if self._rng.random() < self._simulation.scenario.restart_probability or is_last:
            rng = self._rng
            wait_ms = rng.choice((rng.randint(1, 100), rng.randint(100, 2_000), rng.randint(2_000, 15_000)))
            self.restart_after(address, wait_ms)

    def _restart(self, address: SimAddress) -> None:
        if self._healed:
            return
        if address.live_node is not None:  # the old process has not finished leaving or crashing yet
            self._call_later_ms(500, lambda: self._restart(address))
            return
        self._coverage["restart at the same endpoint"] += 1
        self._simulation.start_at(address)

    def _restart_with_new_id(self, address: SimAddress) -> None:
        address.node_id = None
        self._simulation.start_at(address)

    def _duplicate_identity(self) -> None:
        """Start a second process with an existing node id, as if a data directory had been copied."""
        address, empty = (
            self._simulation.pick_live_address(),
            [address for address in self._simulation.addresses if address.node is None],
        )
        if address is None or address.live_node is None or not empty:
            return
        self._coverage["two processes with one id"] += 1
        twin = self._rng.choice(empty)
        twin.node_id = address.live_node.incarnation.node
        self._simulation.start_at(twin)

    def _stall_random_node(self, stall: Callable[[SimNode], None]) -> None:
        nodes = self._simulation.live_nodes
        if nodes:
            stall(self._rng.choice(nodes))

    def _pause(self, node: SimNode) -> None:
        rng = self._rng
        if rng.random() < 0.05:
            self._coverage["pause of minutes"] += 1
            node.loop.pause(rng.randint(60_000, 240_000))
            self._simulation.end_load_within(5_000)
        else:
            node.loop.pause(rng.choice((rng.randint(10, 100), rng.randint(100, 5_000), rng.randint(2_000, 12_000))))

    def _block(self, node: SimNode) -> None:
        rng = self._rng
        if rng.random() < 0.05 and not self._simulation.scenario.calm:
            node.loop.block(STUCK_AFTER_MS + rng.randint(1_000, 20_000))
            self._simulation.end_load_within(75_000)
        else:
            node.loop.block(rng.randint(1_000, 20_000))

    def _freeze(self) -> None:
        address = self._simulation.pick_live_address()
        if address is None:
            return
        duration_ms = self._draw_duration_ms()
        frozen = [
            other_address.live_node
            for other_address in self._simulation.addresses
            if other_address.host == address.host and other_address.live_node
        ]
        for node in frozen:
            node.loop.pause(duration_ms)
        self._coverage["whole host frozen"] += len(frozen) > 1

    # --- network ------------------------------------------------------------------------------------------------------

    def _cut_route(self, source: str, target: str, duration_ms: int) -> None:
        """Block traffic from `source` to `target` for `duration_ms`.

        Several faults may block the same route at once.
        """
        route = (source, target)
        self._cuts[route] = self._cuts.get(route, 0) + 1
        self._routes.cut(source, target)
        self._call_later_ms(duration_ms, lambda: self._heal_route(route))

    def _heal_route(self, route: tuple[str, str]) -> None:
        if self._healed:
            return
        self._cuts[route] -= 1
        if not self._cuts[route]:
            self._routes.heal(*route)

    def _cut_both_ways(self, first: str, second: str, duration_ms: int) -> None:
        self._cut_route(first, second, duration_ms)
        self._cut_route(second, first, duration_ms)
        if self._rng.random() < 0.3:
            self._simulation.network.break_connections(first, second)

    def _cut(self) -> None:
        self._coverage["cut"] += 1
        self._cut_both_ways(*self._pick_two_addresses(), self._draw_duration_ms())

    def _cut_one_way(self) -> None:
        self._coverage["one-way cut"] += 1
        self._cut_route(*self._pick_two_addresses(), self._draw_duration_ms())

    def _partition(self) -> None:
        """Split the addresses into two groups that cannot reach each other."""
        self._coverage["split"] += 1
        names = self._rng.sample(
            [address.name for address in self._simulation.addresses], len(self._simulation.addresses)
        )
        middle = self._rng.randint(1, len(names) - 1)
        duration_ms = self._rng.choice((self._draw_duration_ms(), self._rng.randint(8_000, 20_000)))
        for first in names[:middle]:
            for second in names[middle:]:
                self._cut_both_ways(first, second, duration_ms)

    def _bridge(self) -> None:
        """Partition the network into two groups, except for one address that can still reach both groups."""
        names = self._rng.sample(
            [address.name for address in self._simulation.addresses], len(self._simulation.addresses)
        )
        rest = names[1:]
        if len(rest) < 2:
            return
        self._coverage["bridge"] += 1
        middle = self._rng.randint(1, len(rest) - 1)
        duration_ms = self._draw_duration_ms()
        for first in rest[:middle]:
            for second in rest[middle:]:
                self._cut_both_ways(first, second, duration_ms)

    def _flap(self) -> None:
        """Make the network between two random addresses fail and recover several times."""
        self._coverage["flap"] += 1
        first, second = self._pick_two_addresses()
        for number in range(self._rng.randint(3, 8)):
            self._call_later_ms(number * 2_000, lambda: self._flap_once(first, second))

    def _flap_once(self, first: str, second: str) -> None:
        if self._active:
            self._cut_both_ways(first, second, 1_000)

    def _swizzle_at_least_once(self) -> None:
        if self._active and not self._coverage["swizzle"]:
            self._swizzle()

    def _swizzle(self) -> None:
        """Isolate several addresses one after another, and reconnect them in a different order."""
        self._coverage["swizzle"] += 1
        names = [address.name for address in self._simulation.addresses]
        for number, name in enumerate(self._rng.sample(names, min(len(names), 4))):
            self._call_later_ms(number * 700, partial(self._isolate, name))

    def _isolate(self, name: str) -> None:
        if self._active:
            duration_ms = self._rng.randint(2_000, 9_000)
            for address in self._simulation.addresses:
                if address.name != name:
                    self._cut_both_ways(name, address.name, duration_ms)

    def _firewall(self) -> None:
        """Break the connections of one address, and briefly refuse new connections to and from it."""
        if self._simulation.now_us - self._firewall_at_us < _FIREWALL_GAP_US:
            return
        self._firewall_at_us = self._simulation.now_us
        self._coverage["firewall"] += 1
        duration_ms = self._rng.randint(*_FIREWALL_MS)
        names = [address.name for address in self._simulation.addresses]
        name = self._rng.choice(names)
        for other_name in names:
            if other_name != name:
                self._simulation.network.break_connections(name, other_name)  # before the cut, so that both ends notice
                self._cut_route(name, other_name, duration_ms)
                self._cut_route(other_name, name, duration_ms)
                self._routes.refused |= {(name, other_name), (other_name, name)}
        self._call_later_ms(duration_ms, self._routes.refused.clear)

    def _break_connections(self) -> None:
        self._coverage["connections lost"] += 1
        self._simulation.network.break_connections(*self._pick_two_addresses())

    def _report_false_disconnect(self) -> None:
        """Simulate a false alarm: notify a node that one of its connections has broken, although it has not."""
        nodes = self._simulation.live_nodes
        if len(nodes) > 1:
            node, peer = self._rng.sample(nodes, 2)
            self._coverage["false hint"] += 1
            node.peer_lost(peer.incarnation)
