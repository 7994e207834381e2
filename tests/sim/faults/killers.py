"""A job that kills every process that runs it, as a job that exhausts memory does.

The *killer* is an ordinary job, chosen when it starts. It can be limited, unique, scheduled or a workflow step.
It kills its process before or after its start is reported. A supervisor restarts the process within `crash_delay`.
If the simulation has jobs with durable steps, the killer is often one of them, and saves steps before it kills.
"""

from collections.abc import Sequence
from functools import partial
from random import Random

from zhero._core.shard.crashes import can_kill
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Run

from ..processes.node import SimNode
from ..tasks import SimTask
from .injector import FaultInjector
from .target import FaultTarget

_CHOSEN_AFTER_US = (3_000_000, 7_000_000)
"""The range of the time from which the next job that starts becomes the killer."""


class KillerJob:
    """The component that chooses one job, and kills each process that runs it while faults are injected."""

    def __init__(self, simulation: FaultTarget, faults: FaultInjector, tasks: Sequence[SimTask]) -> None:
        self._simulation = simulation
        self._faults = faults
        self._rng = Random(f"killer of {simulation.seed}")
        self._from_us = self._rng.randint(*_CHOSEN_AFTER_US)
        self._job: JobId | None = None
        with_steps = [task.spec.name for task in tasks if task.has_steps]
        self._tasks = with_steps if with_steps and self._rng.random() < 0.5 else None  # None allows any task.

    def on_run_start(self, node: SimNode, run: Run) -> None:
        """Kill the process soon, if the job is the killer or becomes the killer now."""
        simulation, header = self._simulation, run.header
        may_run_again = header.scope == "any" and not header.once and can_kill(header)
        is_candidate = may_run_again and run.attempt == 1 and (self._tasks is None or header.task in self._tasks)
        if self._job is None and is_candidate and simulation.now_us >= self._from_us:
            self._job = run.job
        if run.job == self._job and self._faults.is_active:
            node.executor.freeze(run.job)
            simulation.call_later(self._rng.choice((0, 300_000)), partial(self._kill, node, run))

    def _kill(self, node: SimNode, run: Run) -> None:
        simulation = self._simulation
        if node.has_exited:
            return
        if not (self._faults.is_active and node.executor.is_running(run)):
            node.executor.unfreeze(run.job)
            return
        simulation.coverage["job killed its node"] += 1
        assert simulation.cluster_checker is not None
        simulation.cluster_checker.crash_checker.on_killed_by(run, node, simulation.now_us)
        node.crash()
        (address,) = [address for address in simulation.addresses if address.node is node]
        self._faults.restart_after(address, self._rng.randint(1, simulation.options.limits.crash_delay_ms // 2))
