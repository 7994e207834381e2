"""The named scenarios in which mutations are tried."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.sim.environment.routes import NetworkQuality
from tests.sim.features import MAIL_FEATURES, Feature
from tests.sim.profiles import create_simulation
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.sim.workload import SimOptions

SINGLE_NODE = Scenario(faults={"pause": 6_000, "block": 10_000})
"""A single node, whose every step the model predicts."""
ROUGH = Scenario(
    nodes=4,
    hosts=2,
    profile="fast",
    seeds="first",
    idle=True,
    faults={
        **{"crash": 9_000, "pause": 3_000, "block": 6_000, "freeze": 12_000, "false hint": 2_000},
        **{"cut": 4_000, "one-way cut": 4_000, "split": 6_000, "bridge": 8_000, "loss": 3_000},
    },
)
"""An idle cluster with most kinds of process and network faults."""
PAUSES = replace(ROUGH, faults={"pause": 1_200})
"""An idle cluster whose only faults are frequent pauses."""
CHURN = replace(
    ROUGH,
    nodes=6,
    hosts=6,
    restart_probability=1.0,
    faults={"leave": 1_500, "cut": 1_000, "one-way cut": 1_000, "loss": 800},
)
"""Members leave and return while routes are cut, so that member lists differ for a long time."""
ROUGH_WITH_LOAD = replace(ROUGH, idle=False)
HARD = Scenario(
    nodes=4,
    hosts=2,
    profile="fast",
    late_nodes=1,
    drift_ppm=100,
    restart_probability=0.9,
    faults={
        **{"crash": 5_000, "leave": 9_000, "pause": 6_000, "freeze": 15_000},
        **{"cut": 6_000, "split": 6_000, "bridge": 12_000, "loss": 4_000},
    },
)
"""A busy cluster with most kinds of process and network faults."""
CALM = Scenario(nodes=3, hosts=3, profile="fast", calm=True, faults={"leave": 12_000, "block": 9_000, "loss": 4_000})
DEATHS = Scenario(nodes=3, hosts=3, profile="fast", faults={"crash": 10_000}, restart_probability=1.0)
"""Rare crashes, long after startup. The cluster must survive each one, and none exempts a later violation."""
SLOW_NETWORK = replace(DEATHS, network_quality=NetworkQuality((100_000, 300_000), 0.0))
"""Rare crashes on a slow network, where a dying node loses whatever it confirmed before replicating it."""
BLOCKED_LOOPS = Scenario(
    nodes=4,
    hosts=4,
    profile="fast",
    calm=True,
    faults={"block": 1_500},
    network_quality=NetworkQuality((20_000, 100_000), 0.1),
)
"""Every event loop is blocked repeatedly, with no other fault."""

CRON = replace(DEATHS, drift_ppm=100)
"""Rare crashes, with cron tasks."""

LIMITED = DEATHS
"""Rare crashes, with concurrency limits and rate limits."""

WORKFLOWS = DEATHS
"""Rare crashes, with workflows."""

ABSENCE = Scenario(nodes=3, hosts=3, profile="fast", calm=True)
"""No random faults, but a node stays away for hours and returns with its old journal."""

ZONES = Scenario(nodes=5, hosts=4, profile="fast", starts_together=False)
"""Nodes that join one after another, in zones that are killed as a whole."""

STOPS = Scenario(nodes=3, hosts=3, profile="fast", calm=True, restart_probability=1.0, faults={"leave": 1_500})
"""Frequent graceful stops, and no other fault."""

SPLITS = Scenario(nodes=3, hosts=3, profile="fast", faults={"split": 3_000})
"""Frequent partitions, in which both sides run the same jobs."""

SILENT_BACKUP = Scenario(nodes=2, hosts=2, profile="wan", faults={"split": 4_000})
"""Partitions between two nodes that declare each other dead so late that an enqueue times out first."""

ONE_HOST = Scenario(nodes=2, hosts=1, profile="fast")
TWO_HOSTS = Scenario(nodes=3, hosts=2, profile="fast")
POWER_CUTS = DiskScenario(outages={"power cut": 2_500})

SCENARIOS = {
    "alone": SINGLE_NODE,
    "rough": ROUGH,
    "still": PAUSES,
    "coming": CHURN,
    "asking": ROUGH_WITH_LOAD,
    "hard": HARD,
    "calm": CALM,
    "deaths": DEATHS,
    "far": SLOW_NETWORK,
    "late": BLOCKED_LOOPS,
    "calendar": CRON,
    "limited": LIMITED,
    "flowing": WORKFLOWS,
    "absent": ABSENCE,
    "changing": HARD,
    "zones": ZONES,
    "routed": DEATHS,
    "batched": DEATHS,
    "woken": DEATHS,
    "stepping": DEATHS,
    "diverging": SPLITS,
    "overridden": CALM,
    "overridden apart": SPLITS,
    "collecting": DEATHS,
    "killing": replace(DEATHS, faults={}),
    "shared": CALM,
    "intake": replace(DEATHS, faults={"crash": 2_000}),
    "power cuts": ONE_HOST,
    "power cuts with an intake": ONE_HOST,
    "witness": TWO_HOSTS,
    "witness in a blackout": TWO_HOSTS,
    "stopping": STOPS,
    "deaths in parts": DEATHS,
    "unreplicated": SILENT_BACKUP,
    "lost children": replace(DEATHS, faults={"crash": 4_000}),
}
FEATURES: dict[str, tuple[Feature, ...]] = {
    "calendar": ("cron",),
    "limited": ("limits",),
    "flowing": ("flows",),
    "zones": ("zones",),
    "batched": ("batching",),
    "woken": ("actions",),
    "stepping": ("steps",),
    "diverging": ("steps",),
    "overridden": ("overrides",),
    "overridden apart": ("overrides",),
    "collecting": ("items",),
    "lost children": ("children",),
    "killing": ("steps", "killers"),
    "shared": ("shared",),
    "intake": ("shared",),
    "power cuts": ("syncs",),
    "witness": ("syncs",),
    "witness in a blackout": ("syncs",),
    "power cuts with an intake": ("syncs", "shared"),
    "routed": ("queues", "expiry", "handlers"),
    "absent": ("unique", "checkpoints", "pauses", "deploys", "absences", "schedules"),
    "changing": ("unique", "checkpoints", "pauses", "deploys", "schedules"),
}
"""The optional features that each scenario enables."""
DISKS = {
    "absent": DiskScenario(),
    "deaths in parts": DiskScenario(),
    "zones": DiskScenario(share=0.6),
    "shared": DiskScenario(share=0.8),
    "intake": DiskScenario(share=1.0),
    "power cuts": POWER_CUTS,
    "power cuts with an intake": POWER_CUTS,
    "witness": DiskScenario(outages={"power cut of a host": 3_000}),
    "witness in a blackout": POWER_CUTS,
}
"""The disks of the scenarios that have some."""


def create(name: str, seed: int) -> Simulation:
    """Build a simulation of one of the `SCENARIOS`, or of the small profile: "small", or "mail" with mailboxes."""
    if name == "small":
        return create_simulation(seed, "all", (), (), "small")
    if name == "mail":
        return create_simulation(seed, "some", MAIL_FEATURES, (), "small")
    options = None
    if name == "deaths in parts":
        options = SimOptions.draw(Random(seed), seed)
        options = replace(options, limits=replace(options.limits, backups=1, at_once_count=0, chunk_bytes=1))
    if name.startswith("witness"):
        options = SimOptions.draw(Random(seed), seed)
        options = replace(options, limits=replace(options.limits, backups=1, majority=False))
    if name == "lost children":
        options = SimOptions.draw(Random(seed), seed)
        options = replace(options, limits=replace(options.limits, backups=0, majority=False))
    disks = DISKS.get(name, "none")
    return Simulation(seed, options=options, scenario=SCENARIOS[name], disks=disks, features=FEATURES.get(name, ()))
