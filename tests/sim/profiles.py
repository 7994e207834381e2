"""The profiles of a random simulation.

The default profile draws clusters of every size, with hundreds of jobs. The small profile has three nodes, about ten
jobs and dense faults. It is many times faster, so it finds the races of failover that few seeds reach.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Literal

from zhero._model.schema.limits import Limits
from zhero._model.schema.values import TaskSpec

from .bounds import draw_bounds
from .features import MAIL_FEATURES, Feature
from .scenario import DiskScenario, Scenario
from .simulation import DiskMode, Simulation
from .tasks import SimTask
from .workload import CRASH_DELAY_MS, SimOptions

SimProfile = Literal["default", "small"]

# The jobs run and wait for seconds, so that most faults find some of them unfinished.
_TASKS = (
    SimTask(TaskSpec("report"), run_ms=(100, 3_000)),
    SimTask(
        TaskSpec("email", result_ttl_ms=0),
        run_ms=(1, 500),
        ends=(("done", 2), ("raise", 1)),
        retries=1,
        backoff_ms=(500, 5_000),
    ),
    SimTask(TaskSpec("once", once=True), run_ms=(1, 1_500)),
)
_PERIODIC_TASK = SimTask(TaskSpec("tick", frequency_ms=3_000), run_ms=(0, 1_000))
_FAULTS = ("crash", "leave", "pause", "block", "cut", "one-way cut", "split", "loss")
_OUTAGES = ("blackout", "power cut", "power cut of a host", "slow disk", "full disk", "damage")
_FEATURE_PROBABILITIES: dict[Feature, float] = {
    "steps": 0.5,
    "shared": 0.5,
    "syncs": 0.6,
    "limits": 0.4,
    "deploys": 0.3,
    "messages": 0.5,
    "children": 0.5,
}
"""The features that a small seed draws, each with its probability."""
_FULL_QUEUE_PROBABILITY = 0.2
"""The share of the seeds with messages or children in which waiting jobs can fill the queue."""


def create_simulation(
    seed: int,
    disks: DiskMode,
    features: Sequence[Feature] | None,
    required_features: Sequence[Feature],
    profile: SimProfile,
) -> Simulation:
    """Build the simulation of a seed. `Simulation` describes the arguments."""
    if profile == "default":
        return Simulation(seed, disks=disks, features=features, required_features=required_features)
    rng = Random(f"small profile of {seed}")
    options, scenario = _draw_options(rng), _draw_scenario(rng)
    kinds = rng.sample(_OUTAGES, 0 if scenario.calm else rng.randint(0, 2))
    disk_scenario = DiskScenario(outages={kind: rng.randint(6_000, 15_000) for kind in kinds})
    has_disks = rng.random() < {"none": 0, "some": 0.8, "all": 1}[disks]
    if features is None:
        features = _draw_features(seed, has_disks=has_disks)
    if set(MAIL_FEATURES) & {*features} and Random(f"full queue of {seed}").random() < _FULL_QUEUE_PROBABILITY:
        options = replace(options, limits=replace(options.limits, jobs_max=3))
    return Simulation(
        seed,
        options=options,
        scenario=scenario,
        sim_tasks=(*_TASKS, _PERIODIC_TASK) if rng.random() < 0.25 else _TASKS,
        disks=disk_scenario if has_disks else "none",
        features=features,
        required_features=required_features,
    )


def _draw_features(seed: int, *, has_disks: bool) -> list[Feature]:
    return [
        feature
        for feature, probability in _FEATURE_PROBABILITIES.items()
        if Random(f"{feature} of {seed}").random() < probability and (has_disks or feature not in ("shared", "syncs"))
    ]


def _draw_options(rng: Random) -> SimOptions:
    limits = Limits(backups=rng.choice((1, 1, 1, 2)), crash_delay_ms=CRASH_DELAY_MS)
    if rng.random() < 0.25:
        limits = replace(limits, at_once_count=0, chunk_bytes=5)
    return SimOptions(
        load_ms=14_000,
        call_interval_ms=350,
        workers=rng.choice((1, 2)),
        window=rng.choice((0, 1)),
        clients=0,
        reload_every_ms=0,
        restores_tasks=False,
        node_leaves=False,
        limits=limits,
        bounds=draw_bounds(rng),
        is_small=True,
    )


def _draw_scenario(rng: Random) -> Scenario:
    calm = rng.random() < 0.2
    kinds = ["leave"] if calm else [rng.choice(("crash", "leave")), *rng.sample(_FAULTS, rng.randint(0, 2))]
    faults = {kind: rng.randint(2_500, 8_000) for kind in kinds}
    return Scenario(nodes=3, hosts=rng.randint(1, 3), calm=calm, faults=faults, restart_probability=0.9)
