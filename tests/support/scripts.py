"""Scripted scenarios: tests that name their nodes, jobs and faults step by step, in virtual time.

A `Script` drives a `Simulation` that has no random callers or faults, on a network with a fixed delay. All checkers are
active. docs/internals/testing.md has an example.

A script fails in one of two ways:

- `InvariantViolation`: a checker or an `expect` call has found wrong behaviour.
- `ScriptError`: a step did not lead to the situation that the script needs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from random import Random
from typing import TypeVar

from tests.sim.checkers.membership import find_disagreement
from tests.sim.environment.clock import SimClock
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.routes import NetworkQuality
from tests.sim.processes.address import SimAddress
from tests.sim.processes.callers import SimLocalCaller
from tests.sim.processes.node import SimNode
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.sim.workload import SimOptions
from zhero._core.replication.log import ShardLog
from zhero._model.schema.entries import Entry
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import StoredSegment
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, ActionResult, Answer, Call, CancelJob, Enqueue, Leave
from zhero._model.schema.values import Disposition, Run, RunReport, TaskSpec

T = TypeVar("T")

STEP_MAX_S = 60
"""The virtual time after which a step that waits for something raises `ScriptError`."""
_STEADY_NETWORK = NetworkQuality(delay_us=(5_000, 5_000), slow_share=0.0, drop_share=0.0)


class FailsOnce(SimTask):
    """A task whose jobs fail in their first attempt, and then succeed."""

    def draw_run(self, run: Run, rng: Random) -> tuple[int, RunReport]:
        end = "raise" if run.attempt == 1 else "done"
        return SimTask(self.spec, self.run_ms, ((end, 1),), retries=1, backoff_ms=(1_000, 1_000)).draw_run(run, rng)


class ScriptError(Exception):
    """A step of a script did not have the effect on which the following steps rely."""


@dataclass(slots=True)
class StartedRun:
    """A run that an executor has started. `report` is None until the run ends."""

    node: str
    run: Run
    at_s: float
    report: RunReport | None = None


class Script:
    """A simulated cluster in which nothing happens unless the test calls for it.

    Args:
        names: The names of the nodes, none of which is started yet. Each has all nodes as its seeds. The node ids are
            in the order of the names.
        tasks: The tasks that all nodes define.
        limits: The limits of every engine. The default is that of a real node.
        journals: Whether the nodes have journals. The reference model checks a single node without one.
        workers: The number of slots of each node.
        per_host: The number of consecutive nodes that share a host.
        seed: Chooses job ids and small delays. The outcome of a script must not depend on it.

    Attributes:
        runs: The runs that have started, in order.
    """

    def __init__(
        self,
        *names: str,
        tasks: Sequence[SimTask],
        limits: Limits | None = None,
        journals: bool = True,
        workers: int = 1,
        per_host: int = 1,
        seed: int = 0,
    ) -> None:
        options = SimOptions(
            load_ms=0,
            call_interval_ms=100,
            workers=workers,
            window=0,
            clients=0,
            reload_every_ms=0,
            restores_tasks=False,
            node_leaves=False,
            limits=limits or Limits(),
        )
        self.simulation = simulation = Simulation(
            seed,
            generates_load=False,
            options=options,
            scenario=Scenario(nodes=len(names), hosts=len(names) // per_host, network_quality=_STEADY_NETWORK),
            sim_tasks=tasks,
            disks=DiskScenario() if journals else "none",
        )
        self.runs: list[StartedRun] = []
        self._addresses: dict[str, SimAddress] = {}
        self._disks_count = 0
        for index, name in enumerate(names):
            host = index // per_host
            clock = SimClock(lambda: simulation.now_us, simulation.start_ms)
            self._addresses[name] = SimAddress(name, host, clock, [task.spec for task in tasks], workers)
            self._addresses[name].shared_host = host if per_host > 1 else None
            simulation.network.hosts[name] = host
            if journals:
                self._addresses[name].disk = self._new_disk()
        simulation.addresses = [*self._addresses.values()]
        for address in simulation.addresses:
            address.seeds = [other.endpoint for other in simulation.addresses if other is not address]

    def node(self, name: str) -> SimNode:
        """Return the running process of a node."""
        node = self._addresses[name].live_node
        if node is None:
            raise ScriptError(f"{name} is not running")
        return node

    def endpoint(self, name: str) -> str:
        return self._addresses[name].endpoint

    # --- processes ----------------------------------------------------------------------------------------------------

    def form_cluster(self, *names: str) -> None:
        """Start nodes one after another, and wait until the cluster is healthy. The first node becomes the owner."""
        for name in names:
            self.start(name)
            self.wait_until(lambda: not find_disagreement(self.simulation.live_nodes))
        self.wait_until_healthy()

    def start(self, name: str) -> None:
        """Start a process, which recovers the node's journal if there is one."""
        if self._addresses[name].live_node is not None:
            raise ScriptError(f"{name} is already running")
        executor = self.simulation.start_at(self._addresses[name]).executor
        check_run = executor.on_run

        def record_run(run: Run, report: RunReport | None) -> None:
            # The executor of a process that has exited still goes through its timers.
            if self._addresses[name].live_node is not None and self.node(name).executor is executor:
                if report is None:
                    self.runs.append(StartedRun(name, run, self.now_s))
                else:
                    next(started for started in reversed(self.runs) if started.run is run).report = report
            check_run(run, report)

        executor.on_run = record_run

    def stop(self, name: str, *, within_s: float = 10) -> None:
        """Shut a node down gracefully, and wait until its process has exited."""
        node = self.node(name)
        self.send(name, Leave(round(within_s * 1000)))
        self.wait_until(lambda: node.has_exited)

    def kill(self, *names: str) -> None:
        """Kill processes at the same time."""
        for name in names:
            self.node(name).exit(killed=True)

    def block_loop(self, name: str, *, seconds: float) -> None:
        """Block a node's event loop from now on. The node keeps sending heartbeats."""
        self.node(name).loop.block(round(seconds * 1000))

    def pause(self, *names: str, seconds: float) -> None:
        """Suspend processes from now on, including their heartbeats."""
        for name in names:
            self.node(name).loop.pause(round(seconds * 1000))

    def set_workers(self, name: str, count: int) -> None:
        """Change the number of slots of a node, for its running process and for later ones."""
        address = self._addresses[name]
        address.workers = count
        if address.live_node is not None:
            address.live_node.executor.resize(count)

    def deploy(self, name: str, specs: Sequence[TaskSpec]) -> None:
        """Change the task definitions of a node, for its running process and for later ones."""
        address = self._addresses[name]
        address.specs = list(specs)
        if address.live_node is not None:
            address.live_node.define(list(specs))

    def set_seeds(self, name: str, *seeds: str) -> None:
        """Give a node only these nodes as its seeds. Call this before the node starts."""
        self._addresses[name].seeds = [self._addresses[seed].endpoint for seed in seeds]

    def set_clock(self, name: str, *, ahead_s: float = 0, drift_ppm: int = 0) -> None:
        """Make the clock of a node wrong. Call this before the node starts."""
        simulation = self.simulation
        start_ms = simulation.start_ms + round(ahead_s * 1000)
        self._addresses[name].clock = SimClock(lambda: simulation.now_us, start_ms, drift_ppm)

    # --- network ------------------------------------------------------------------------------------------------------

    def cut(self, source: str, target: str, *, one_way: bool = False) -> None:
        """Block the traffic between two nodes, or only that from `source` to `target`."""
        self.simulation.routes.cut(source, target)
        if not one_way:
            self.simulation.routes.cut(target, source)

    def drop_heartbeats(self) -> None:
        """Lose every heartbeat. Other frames still arrive."""
        self.simulation.routes.network_quality = replace(_STEADY_NETWORK, drop_share=1.0)

    def heal_network(self) -> None:
        """End the effects of `cut` and `drop_heartbeats`."""
        self.simulation.routes.network_quality = _STEADY_NETWORK
        self.simulation.routes.heal_all()

    # --- disks --------------------------------------------------------------------------------------------------------

    def disk(self, name: str) -> SimDisk:
        """Return a node's disk, for example to set `is_full`."""
        disk = self._addresses[name].disk
        if disk is None:
            raise ScriptError(f"{name} has no journal")
        return disk

    def copy_journal(self, name: str) -> SimDisk:
        """Return a copy of a node's journal, for `replace_journal`."""
        return deepcopy(self.disk(name))

    def replace_journal(self, name: str, copy: SimDisk | None = None) -> None:
        """Give a stopped node an earlier copy of its journal, or else an empty disk and with it a new node id."""
        self._addresses[name].disk = copy or self._new_disk()
        self.simulation.disk_history.record_loss(name, self.simulation.now_us)

    def damage_journal(self, name: str, is_unreadable: Callable[[Entry], bool] = lambda entry: False) -> None:
        """Damage the journal of a stopped node, which therefore gets a new node id."""

        def remove_entries(segment: StoredSegment) -> None:
            segment.entries[:] = [entry for entry in segment.entries if not is_unreadable(entry)]

        self.disk(name).damage(self._new_disk().node, remove_entries)
        self.simulation.coverage["journal damaged"] += 1
        self.simulation.disk_history.record_loss(name, self.simulation.now_us)

    def _new_disk(self) -> SimDisk:
        self._disks_count += 1
        return SimDisk(NodeId(self._disks_count.to_bytes(2) * 8))

    # --- calls --------------------------------------------------------------------------------------------------------

    def new_job(self, name: str) -> JobId:
        """Return a new job id from the code that runs in a node's process."""
        return self._caller(name).ids().take()

    def send(self, name: str, call: Call) -> Callable[[], Answer | None]:
        """Make a call on a node without waiting. Return a function that returns the reply, or None until it arrives."""
        caller = self._caller(name)
        ref = caller.call(call)
        return lambda: caller.answers.get(ref)

    def call(self, name: str, call: Call) -> Answer:
        """Make a call on a node, and wait for the reply."""
        return self.wait_until(self.send(name, call))

    def enqueue(self, name: str, task: SimTask, *, delay_s: float = 0) -> JobId:
        """Enqueue a job on a node, and wait until it is accepted."""
        job = self.new_job(name)
        call = Enqueue(task.spec.name, [(job, NO_PARAMS)], delay_ms=round(delay_s * 1000))
        self.require(self.call(name, call) == Accepted([job]), "the job is accepted")
        return job

    def cancel(self, name: str, job: JobId) -> None:
        """Cancel a job, and wait for the confirmation."""
        self.require(self.call(name, CancelJob(job)) == ActionResult(True), "the job is cancelled")

    def _caller(self, name: str) -> SimLocalCaller:
        caller = self._addresses[name].local_caller
        if caller is None or self._addresses[name].live_node is None:
            raise ScriptError(f"{name} is not running")
        return caller

    # --- time ---------------------------------------------------------------------------------------------------------

    @property
    def now_s(self) -> float:
        return self.simulation.now_us / 1_000_000

    def wait(self, *, seconds: float) -> None:
        """Let the nodes run."""
        try:
            self.simulation.run_until(self.simulation.now_us + round(seconds * 1_000_000))
        except InvariantViolation as violation:
            raise self._with_trace(violation) from violation.__cause__

    def wait_until(self, condition: Callable[[], T | None]) -> T:
        """Let the nodes run until `condition` returns a true value, and return that value."""
        simulation, until_s = self.simulation, self.now_s + STEP_MAX_S
        while not (value := condition()):
            if self.now_s >= until_s:
                raise ScriptError(f"the condition is still false after {STEP_MAX_S} s")
            # Conditions can be slow, and few of them change unless an engine takes a step.
            steps_count, poll_s = len(simulation.trace), self.now_s + 0.1
            while len(simulation.trace) == steps_count and self.now_s < poll_s:
                self.wait(seconds=0.001)
        return value

    def wait_until_healthy(self) -> None:
        """Wait until the nodes agree on the members and the owner, and could survive the next fault."""
        simulation, checker = self.simulation, self.simulation.cluster_checker
        self.wait_until(lambda: checker is None or checker.fault_history.is_healthy(simulation.now_us))
        self.wait_until(lambda: not find_disagreement(simulation.live_nodes))

    def skip(self, *, hours: float) -> None:
        """Let time pass at no cost. The running processes are suspended meanwhile, and continue afterwards."""
        for node in self.simulation.live_nodes:
            node.suspend()
        self.simulation.skip_time(round(hours * 3_600_000_000))

    # --- observations -------------------------------------------------------------------------------------------------

    def runs_of(self, job: JobId) -> list[StartedRun]:
        return [started for started in self.runs if started.run.job == job]

    def has_succeeded(self, job: JobId) -> bool:
        return any(started.report and started.report.disposition is Disposition.DONE for started in self.runs_of(job))

    def owners(self) -> list[str]:
        """Return the names of the running nodes that have a delayed queue."""
        return [node.address for node in self.simulation.live_nodes if node.engine.status.shards.delayed is not None]

    def delayed_queue(self, name: str) -> ShardLog:
        """Return the delayed queue of an owner."""
        log = self.node(name).engine.status.shards.delayed
        if log is None:
            raise ScriptError(f"{name} has no delayed queue")
        return log

    def require(self, condition: object, situation: str) -> None:
        """Raise `ScriptError` unless the script has reached the situation that it needs."""
        if not condition:
            raise ScriptError(f"a precondition of the script is false: {situation}")

    def expect(self, condition: object, violation: str, *subjects: JobId | str) -> None:
        """Check the behaviour that the script is about. The checkers may exempt it, because faults were injected.

        Raises:
            InvariantViolation: The condition is false. The error quotes the steps that mention one of `subjects`.
        """
        if not condition:
            raise self._with_trace(InvariantViolation(violation, *subjects))

    def finish(self) -> None:
        """Heal all faults, restart the nodes that have a journal, and run the checks that end every simulation."""
        self.heal_network()
        try:
            self.simulation.check_liveness()
        except InvariantViolation as violation:
            raise self._with_trace(violation) from violation.__cause__

    def _with_trace(self, violation: InvariantViolation) -> InvariantViolation:
        # Most steps are heartbeats without any effect, and formatting them would take longer than the script.
        violation.attach_trace([step for step in self.simulation.trace if step.entries or step.effects])
        return violation
