"""Deploys new versions of the task definitions, with other periods, priorities, limits and queues.

A deploy reaches the addresses one after another, so the members run different versions for a while. A running process
reloads its tasks, and every later process at the address starts with the new version.
"""

from dataclasses import replace
from functools import partial
from random import Random

from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.queues import DEFAULT_QUEUE
from zhero._model.schema.values import TaskSpec

from ..processes.address import SimAddress
from ..tasks import QUEUES
from .target import FaultTarget

DEPLOY_EVERY_MS = 7_000
"""The mean time between two deploys."""
_ROLLOUT_MAX_US = 3_000_000
_GAINING_TASKS = ("email", "report", "export", "cart", "order")
"""The tasks that have no limit at first, and get one in some versions."""
_PERIOD_FACTORS = (0.5, 1, 1, 3, 1_000)
"""The factors by which a deploy changes the original period of a task. The last one makes it longer than the load."""


class Deployer:
    """The component that creates new versions of the tasks and rolls them out."""

    def __init__(self, simulation: FaultTarget) -> None:
        self._simulation = simulation
        self._originals = [sim_task.spec for sim_task in simulation.workload.sim_tasks]
        self._version = 0

    def deploy(self) -> None:
        """Create a new version, and update each address after a random delay."""
        simulation = self._simulation
        self.create_version()
        for address in simulation.addresses:
            simulation.call_later(simulation.rng.randint(0, _ROLLOUT_MAX_US), partial(self.update, address))

    def create_version(self) -> None:
        """Replace the workload's task definitions with a new version. No address uses it yet."""
        simulation, rng = self._simulation, self._simulation.rng
        self._version += 1
        simulation.coverage["deploy"] += 1
        limits: dict[str, LimitSpec] = {}  # Tasks that share a limit must agree on it.
        for number, spec in enumerate(self._originals):
            for limit in spec.limits:
                if limit.name not in limits:
                    limits[limit.name] = _draw_limit(limit, rng)
            changed = replace(
                spec,
                version=self._version,
                frequency_ms=int(spec.frequency_ms * rng.choice(_PERIOD_FACTORS)),
                priority=rng.choice((spec.priority, spec.priority, 20)),
                limits=_draw_limits(spec, limits, rng),
                queue=spec.queue if spec.queue == DEFAULT_QUEUE else rng.choice(QUEUES),
            )
            simulation.workload.sim_tasks[number] = replace(simulation.workload.sim_tasks[number], spec=changed)

    def update(self, address: SimAddress) -> None:
        """Give an address the newest version of its tasks, unless its node is staying away."""
        if address.stays_away:
            return
        newest: dict[str, TaskSpec] = {task.spec.name: task.spec for task in self._simulation.workload.sim_tasks}
        address.specs = [newest[spec.name] for spec in address.specs]
        if address.live_node is not None:
            address.live_node.define(address.specs)


def _draw_limits(spec: TaskSpec, limits: dict[str, LimitSpec], rng: Random) -> tuple[LimitSpec, ...]:
    """Return the limits of a task's new version. The task may lose a limit, or gain one while its jobs are waiting."""
    if spec.name in _GAINING_TASKS:
        return (LimitSpec(f"{spec.name}()", running=2),) if rng.random() < 0.5 else ()
    return tuple(limits[limit.name] for limit in spec.limits if limit.in_order or rng.random() < 0.85)


def _draw_limit(limit: LimitSpec, rng: Random) -> LimitSpec:
    """Return the limit with a random concurrency and rate. Strict order requires a concurrency of 1."""
    return replace(
        limit,
        running=limit.running if limit.in_order or not limit.running else rng.randint(1, limit.running + 1),
        starts=limit.starts * rng.choice((1, 2)),
    )
