"""The scenario of a simulation: how many nodes it has, how they find each other, and which faults are injected.

Each scenario enables only some kinds of faults (swarm testing). Some bugs appear only after a long time without faults,
and would stay hidden if every simulation injected every kind. Some scenarios have no faults at all, to verify that a
healthy cluster stays healthy.
"""

from dataclasses import dataclass, field, replace
from random import Random
from typing import Literal

from .environment.disk import DurabilityLevel
from .environment.routes import NetworkQuality

LARGE_CLUSTER_COUNT = 50
_LARGE_CLUSTER_EVERY = 128
"""One in this many seeds simulates a cluster of `LARGE_CLUSTER_COUNT` nodes."""
_LARGE_CLUSTER_REMAINDER = 77

SeedEndpoints = Literal["all", "some", "first"]

FAULTS: dict[str, tuple[int, int]] = {
    "crash": (4_000, 15_000),
    "leave": (8_000, 20_000),
    "pause": (3_000, 12_000),
    "block": (4_000, 15_000),
    "freeze": (8_000, 20_000),
    "cut": (4_000, 12_000),
    "one-way cut": (4_000, 12_000),
    "split": (8_000, 20_000),
    "bridge": (8_000, 20_000),
    "flap": (8_000, 20_000),
    "swizzle": (12_000, 30_000),
    "loss": (1_000, 8_000),
    "false hint": (2_000, 8_000),
    "twin": (15_000, 40_000),
}
"""For each kind of fault, the range from which a simulation draws the mean time between two such faults, in ms.

Some of the names need an explanation:

- "split": a network partition.
- "bridge": a network partition in which one node reaches both sides.
- "swizzle": several nodes are isolated one after another.
- "loss": connections break.
- "false hint": a node is notified that a connection has broken, although it has not.
- "twin": a second process starts with an existing node id.
"""

FIREWALL = (3_000, 12_000)
"""The range from which a simulation draws the mean time between two firewall faults, in milliseconds.

In a firewall fault, connections are briefly refused, as when a real firewall reloads its rules.
"""
_FIREWALL_EVERY = 8

_SINGLE_NODE_FAULTS = ("crash", "pause", "block")
"""The faults that apply to a single node."""
_HARMLESS_FAULTS = ("leave", "block", "loss")
"""Disturbances that must never cause a lost or repeated job.

These are a graceful shutdown, an event loop that is blocked for less than `STUCK_AFTER_MS`, and a reconnect.
"""


@dataclass(frozen=True, slots=True)
class Scenario:
    """The shape of a simulated cluster and the faults to inject into it.

    Attributes:
        nodes: The initial number of nodes.
        hosts: The number of machines that the nodes run on.
        profile: The name of the timing profile.
        starts_together: Whether the nodes start at the same time.
        seeds: Which other nodes each node gets as seed endpoints.
        first_has_seeds: Whether the first node gets seed endpoints too.
        has_discovery: Whether the nodes periodically receive the endpoints of all live nodes.
        late_nodes: The number of additional nodes that join during the load phase.
        idle: Whether callers send no requests.
        calm: Whether only harmless disturbances occur, such as joins, graceful shutdowns and briefly blocked loops.
        drift_ppm: The maximum clock drift, in parts per million.
        advertised: The fraction of nodes that are reached through a proxy.
        network_quality: The delay and loss rate of the network.
        faults: The mean interval in milliseconds for each enabled kind of fault.
        restart_probability: The probability that a process is restarted after it exits.
    """

    nodes: int = 1
    hosts: int = 1
    profile: str = "lan"
    starts_together: bool = True
    seeds: SeedEndpoints = "all"
    first_has_seeds: bool = True
    has_discovery: bool = False
    late_nodes: int = 0
    idle: bool = False
    calm: bool = False
    drift_ppm: int = 0
    advertised: float = 0.0
    network_quality: NetworkQuality = field(default_factory=NetworkQuality)
    faults: dict[str, int] = field(default_factory=dict[str, int])
    restart_probability: float = 0.8

    @classmethod
    def draw(cls, rng: Random, seed: int) -> Scenario:
        is_large = seed % _LARGE_CLUSTER_EVERY == _LARGE_CLUSTER_REMAINDER
        nodes = LARGE_CLUSTER_COUNT if is_large else rng.choice((1, 1, 1, 2, 2, 3, 3, 3, 4, 5, 5, rng.randint(6, 9)))
        network_quality = NetworkQuality(drop_share=rng.choice((0.0, 0.005, 0.02)))
        calm = nodes > 1 and rng.random() < 0.35
        if rng.random() < 0.1 and not (is_large or calm):
            network_quality = NetworkQuality((100_000, 300_000), 0.02, 600_000, 0.02)
        return cls(
            nodes=nodes,
            hosts=rng.randint(1, nodes),
            profile=rng.choice(
                ("lan", "fast", "fast", "wan") if nodes <= 3 else ("lan", "fast") if nodes <= 5 else ("lan",)
            ),
            starts_together=rng.random() < 0.5,
            seeds=rng.choice(("all", "some", "first")),
            first_has_seeds=rng.random() < 0.5,
            has_discovery=rng.random() < 0.4,
            late_nodes=rng.choice((0, 0, 1, 2)) if 1 < nodes < LARGE_CLUSTER_COUNT else 0,
            idle=is_large or (nodes > 1 and rng.random() < 0.08),
            drift_ppm=rng.choice((0, 100, 10_000)),
            advertised=rng.choice((0.0, 0.0, 0.0, 0.5)),
            network_quality=network_quality,
            calm=calm,
            faults=_draw_faults(rng, nodes, is_large=is_large, calm=calm) | _draw_firewall(seed, nodes, calm=calm),
            # With one or two nodes, always restart them, or no node may be left to do the work.
            restart_probability=rng.choice((0.5, 0.8, 1.0)) if nodes > 2 else 1.0,
        )


def _draw_faults(rng: Random, nodes: int, *, is_large: bool, calm: bool) -> dict[str, int]:
    if rng.random() < 0.2:
        return {}
    allowed = [
        kind for kind in FAULTS if (kind in _HARMLESS_FAULTS if calm else nodes > 1 or kind in _SINGLE_NODE_FAULTS)
    ]
    share = rng.choice((0.15, 0.3, 0.5))
    slowdown = 3 if is_large else 1
    return {kind: slowdown * rng.randint(*FAULTS[kind]) for kind in allowed if rng.random() < share}


def _draw_firewall(seed: int, nodes: int, *, calm: bool) -> dict[str, int]:
    # One in `_FIREWALL_EVERY` seeds has this fault. Use a separate random generator, so that this choice does not
    # change the simulation's other random choices.
    rng = Random(f"firewall of {seed}")
    has_firewall = rng.randrange(_FIREWALL_EVERY) == 0 and 1 < nodes < LARGE_CLUSTER_COUNT and not calm
    return {"firewall": rng.randint(*FIREWALL)} if has_firewall else {}


OUTAGES: dict[str, tuple[int, int]] = {
    "blackout": (4_000, 15_000),
    "power cut": (6_000, 20_000),
    "power cut of a host": (8_000, 25_000),
    "slow disk": (4_000, 15_000),
    "full disk": (5_000, 15_000),
    "failing sync": (8_000, 25_000),
    "damage": (8_000, 25_000),
}
"""For each kind of disk fault or outage, the range from which the mean time between two of them is drawn, in ms."""


@dataclass(frozen=True, slots=True)
class DiskScenario:
    """The disks of a simulation, and the disk faults and outages to inject.

    Attributes:
        share: The fraction of nodes that have a disk.
        levels: The possible durability levels. Each journal gets one of them at random.
        outages: The mean interval in milliseconds for each enabled kind of outage.
        restart_probability: The probability that a stopped node restarts from its disk after all faults have ended.
    """

    share: float = 1.0
    levels: tuple[DurabilityLevel, ...] = ("process",)
    outages: dict[str, int] = field(default_factory=dict[str, int])
    restart_probability: float = 1.0

    def with_syncs(self) -> DiskScenario:
        """Return this scenario with the level "auto" in place of "process"."""
        return replace(self, levels=tuple(["auto" if level == "process" else level for level in self.levels]))

    @classmethod
    def draw(cls, rng: Random, *, calm: bool) -> DiskScenario:
        # Disks have their own random generator, so that these choices do not change the simulations without disks.
        share = rng.choice((0.3, 0.5, 0.8, 0.3, 0.5))
        return cls(
            share=rng.choice((1.0, 1.0, 1.0, 0.6)),
            levels=rng.choice((("process",), ("process",), ("power",), ("process", "power"))),
            outages={kind: rng.randint(*OUTAGES[kind]) for kind in OUTAGES if not calm and rng.random() < share},
            restart_probability=rng.choice((1.0, 1.0, 0.7)),
        )
