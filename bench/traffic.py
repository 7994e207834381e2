"""Count the frames that single events cost in a simulated cluster. `python -m bench.members` prints the counts.

The simulator runs the real engine and codec, with its checkers. Heartbeats are not counted. The nodes have no journal,
30 tasks with short names, and 8 slots. They are dealt in turn to hosts of at most 16 nodes, so the host that vanishes
has 5 of 10, 13 of 50 or 15 of 100 nodes.
"""

import gc
from collections.abc import Callable
from typing import NamedTuple

from tests.sim.checkers.membership import find_disagreement
from tests.sim.environment.clock import SimClock
from tests.sim.environment.routes import NetworkQuality
from tests.sim.processes.address import SimAddress
from tests.sim.processes.callers import SimLocalCaller
from tests.sim.processes.node import SimNode
from tests.sim.scenario import Scenario
from tests.sim.simulation import CLUSTER, Simulation
from tests.sim.tasks import SimTask
from tests.sim.workload import SimOptions
from zhero._model.codec import frames as wire
from zhero._model.schema.effects import Emit, Send, SendToEndpoint
from zhero._model.schema.events import PeerDied, PeerLeft
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    AwaitResult,
    Call,
    ClusterStatus,
    Enqueue,
    GetStatus,
    JobResult,
    Leave,
    LeaveResult,
)
from zhero._model.schema.values import TaskSpec

from .measure import BenchmarkError

HOST_MAX_COUNT = 16
SLOTS = 8
TASKS = [SimTask(TaskSpec(f"task_{number}", result_ttl_ms=3_600_000), run_ms=(10, 10)) for number in range(30)]
NETWORK = NetworkQuality(delay_us=(200, 1_000), slow_share=0.0, drop_share=0.0)
STEP_US, WAIT_MAX_US = 50_000, 120_000_000
_TAG = wire.cluster_tag(CLUSTER)


class Cost(NamedTuple):
    """What one event has cost. `seconds` is the virtual time until the last member had removed the nodes, or 0."""

    frames: int
    size_bytes: int
    seconds: float


class SimulatedCluster:
    """An idle cluster of `size` members. Each public method causes one event, and returns its cost."""

    def __init__(self, size: int, profile: str = "lan") -> None:
        hosts = max(2, -(-size // HOST_MAX_COUNT))
        options = SimOptions(
            load_ms=0,
            call_interval_ms=100,
            workers=SLOTS,
            window=0,
            clients=0,
            reload_every_ms=0,
            restores_tasks=False,
            node_leaves=False,
            limits=Limits(),
        )
        scenario = Scenario(nodes=size, hosts=hosts, profile=profile, seeds="first", network_quality=NETWORK)
        simulation = Simulation(0, generates_load=False, options=options, scenario=scenario, sim_tasks=TASKS)
        specs, clock = [task.spec for task in TASKS], SimClock(lambda: simulation.now_us, simulation.start_ms)
        self._simulation = simulation
        self._addresses = [SimAddress(f"web-{n + 1}", n % hosts, clock, specs, SLOTS) for n in range(size)]
        simulation.addresses = self._addresses
        for address in self._addresses:
            address.seeds = [] if address is self._addresses[0] else [self._addresses[0].endpoint]
            address.shared_host = simulation.network.hosts[address.name] = address.host
        self._measure(self._start_all, self._agrees)

    def lookup(self) -> tuple[Cost, Cost]:
        """Get the results of two finished jobs of one process from another process: the first, and a later one."""
        first, second = (self._enqueue(self._addresses[1], 1)[0] for _ in range(2))
        caller = self._addresses[2]
        return self._ask(caller, AwaitResult(first), JobResult), self._ask(caller, AwaitResult(second), JobResult)

    def status(self) -> Cost:
        return self._ask(self._addresses[2], GetStatus(), ClusterStatus)

    def leave_and_join(self) -> tuple[Cost, Cost]:
        """Stop a member gracefully, and start a new process in its place."""
        address = self._addresses[-1]
        self._enqueue(address, 3)
        return self._ask(address, Leave(25_000), LeaveResult), self._restart(address)

    def kill(self) -> Cost:
        """Kill a member. A new process then takes its place, which is not counted."""
        address = self._addresses[-2]
        self._enqueue(address, 3)
        cost = self._measure(lambda: _node_at(address).exit(killed=True), self._agrees)
        self._restart(address)
        return cost

    def lose_host(self) -> Cost:
        """Freeze all nodes of one host for good, so that they neither reply nor refuse connections."""
        lost = [_node_at(address) for address in self._addresses if address.host == 1]
        others = [node for node in self._simulation.live_nodes if node not in lost]

        def freeze() -> None:
            for node in lost:
                node.loop.pause(10 * WAIT_MAX_US // 1_000)

        return self._measure(freeze, lambda: not find_disagreement(others))

    def _start_all(self) -> None:
        for address in self._addresses:
            self._simulation.start_at(address)

    def _restart(self, address: SimAddress) -> Cost:
        return self._measure(lambda: self._simulation.start_at(address), self._agrees)

    def _agrees(self) -> bool:
        return not find_disagreement(self._simulation.live_nodes)

    def _enqueue(self, address: SimAddress, count: int) -> list[JobId]:
        jobs = _caller_at(address).ids().take_many(count)
        self._ask(address, Enqueue(TASKS[0].spec.name, [(job, NO_PARAMS) for job in jobs]), Accepted)
        return jobs

    def _ask(self, address: SimAddress, call: Call, answer_type: type) -> Cost:
        caller, refs = _caller_at(address), list[int]()
        cost = self._measure(
            lambda: refs.append(caller.call(call)),
            lambda: refs[0] in caller.answers and (type(call) is not Leave or self._agrees()),
            heartbeats=2 if type(call) is Leave else 0,
        )
        answer = caller.answers[refs[0]]
        if type(answer) is not answer_type or getattr(answer, "unreachable", None):
            raise BenchmarkError(f"{type(call).__name__} was answered with {answer}")
        return cost

    def _measure(self, cause: Callable[[], object], is_over: Callable[[], bool], heartbeats: int = 2) -> Cost:
        """Count the frames from `cause` until `is_over` is true, and for a number of heartbeat intervals after that."""
        simulation, began_us = self._simulation, self._simulation.now_us
        gc.disable()  # A simulation only grows until it ends, so collection would waste time.
        try:
            cause()
            costs = [self._advance(STEP_US, began_us)]
            while not is_over():
                if simulation.now_us - began_us > WAIT_MAX_US:
                    raise BenchmarkError("the simulated cluster has not settled")
                costs.append(self._advance(STEP_US, began_us))
            interval_us = _node_at(self._addresses[0]).engine.network.heartbeat_ms * 1_000
            costs.append(self._advance(heartbeats * interval_us + 4 * STEP_US, began_us))
        finally:
            gc.enable()
        frames, sizes, seconds = zip(*costs, strict=True)
        return Cost(sum(frames), sum(sizes), max(seconds))

    def _advance(self, duration_us: int, began_us: int) -> Cost:
        simulation, frames, size_bytes, removed_us = self._simulation, 0, 0, began_us
        simulation.run_until(simulation.now_us + duration_us)
        for step in simulation.trace:
            for effect in step.effects:
                if isinstance(effect, Send | SendToEndpoint):
                    frames, size_bytes = frames + 1, size_bytes + len(wire.encode(effect.frame, _TAG))
                elif isinstance(effect, Emit) and isinstance(effect.event, PeerDied | PeerLeft):
                    removed_us = step.at_us
        simulation.trace.clear()
        return Cost(frames, size_bytes, (removed_us - began_us) / 1e6)


def _node_at(address: SimAddress) -> SimNode:
    assert address.live_node is not None
    return address.live_node


def _caller_at(address: SimAddress) -> SimLocalCaller:
    assert address.local_caller is not None
    return address.local_caller


def count_traffic(size: int, profile: str = "lan") -> dict[tuple[str, str], float]:
    """Return the cost of each event in a cluster of `size` members, by the event's name and the unit."""
    cluster = SimulatedCluster(size, profile)
    (first_lookup, later_lookup), status = cluster.lookup(), cluster.status()
    (leave, join), kill, host = cluster.leave_and_join(), cluster.kill(), cluster.lose_host()
    return {
        ("first lookup", "frames"): first_lookup.frames,
        ("later lookup", "frames"): later_lookup.frames,
        ("status", "bytes"): status.size_bytes,
        ("leave", "frames"): leave.frames,
        ("join", "frames"): join.frames,
        ("kill", "frames"): kill.frames,
        ("kill", "virtual s"): kill.seconds,
        ("lost host", "frames"): host.frames,
        ("lost host", "virtual s"): host.seconds,
    }
