"""One simulation: nodes, their executors, their callers and a network, all running in virtual time.

Every decision comes from seeded random generators. No real clock, thread or set order has any influence, so a seed
always produces the same trace. Future events are kept in a heap, and time jumps from one event to the next. Simulation
time is counted in microseconds, while each node sees whole milliseconds on its own clock.

A simulation has two phases. In the load phase, nodes start and find each other, callers send requests, faults are
injected, and task definitions and worker counts change. In the liveness phase, the load stops and all faults are
healed. The live nodes must then agree on the member list and finish every accepted job.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from heapq import heappop, heappush
from random import Random
from typing import Literal

from zhero._model.schema.effects import Persist
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import PROFILES
from zhero._model.schema.values import Run, RunReport, TaskSpec

from .bounds import applied_bounds
from .checkers.cluster import ClusterChecker
from .checkers.disk_history import DiskHistory
from .checkers.membership import MembershipChecker
from .checkers.quorum import draw_majority_mode
from .environment.calendar import skew_ms
from .environment.clock import SimClock
from .environment.disk import SimDisk
from .environment.network import SimNetwork
from .environment.routes import SimRoutes
from .faults.absences import ABSENCES_MS, AbsencePhase, long_delay_ms
from .faults.deploys import DEPLOY_EVERY_MS, Deployer
from .faults.injector import FaultInjector
from .faults.killers import KillerJob
from .faults.liveness import LivenessPhase
from .faults.neighbours import Neighbours
from .faults.outages import OutageInjector
from .features import ALL_FEATURES, MAIL_FEATURES, Feature, draw_features
from .mail.callers import CALL_EVERY_MS, MailCallers
from .processes.address import SimAddress, draw_zones
from .processes.callers import SimClient, SimLocalCaller
from .processes.node import SimNode, SimObserver
from .processes.pools import draw_pools
from .scenario import LARGE_CLUSTER_COUNT, DiskScenario, Scenario
from .tasks import ENQUEUED_TASKS, SimTask
from .trace import InvariantViolation, TraceStep
from .workload import SimOptions, Workload

CLUSTER = "sim"
DIRECTORY_ID = 1
SCRIPT_SHARE = 0.25
"""The share of simulations with disks in which a node that will not restart runs its ready jobs before it stops."""
DISK_PROBABILITY = 1 / 3
"""The fraction of randomly generated simulations whose nodes have disks."""
DiskMode = Literal["some", "all", "none"]
JOBS_MIN_COUNT = 120
"""The number of jobs that a simulation must create before its callers stop sending requests."""
LOAD_MAX_US = 90_000_000
CLUSTER_LOAD_US = (8_000_000, 20_000_000, 2_000_000)
"""The values that determine how long callers send requests to a cluster: (minimum, maximum, reduction per node).

The duration is the maximum minus the reduction for each node, but never less than the minimum.
"""
HEALTHY_PERIOD_US = 25_000_000
"""How long the cluster runs without faults before the simulation kills all nodes near its end."""
RESTART_PERIOD_US = 12_000_000
"""The time that the nodes are given to restart after the simulation has killed all of them near its end."""
STALL_MAX_US = 300_000_000
_CLOCK_OFFSET_MAX_MS = 3_600_000
_POLL_INTERVAL_US = 100_000


class Simulation:
    """A set of simulated nodes and callers, built from one seed.

    Args:
        seed: The seed of the random generators.
        generates_load: Whether callers send requests and faults are injected automatically. If false, the test that
            owns the simulation does both.
        options: Limits and load settings. Drawn from the seed if omitted.
        scenario: The cluster's shape and faults. Drawn from the seed if omitted.
        sim_tasks: The tasks. Drawn from the seed if omitted.
        disks: The disk scenario. Alternatively "some", "all" or "none", which selects how many seeds get a random disk
            scenario. If `scenario` is given, each of these strings means "none".
        features: The features to use, such as "cron". If omitted, they are drawn from the seed, unless `scenario` is
            given or `generates_load` is false. An idle cluster uses none.
        required_features: Features to use in addition.
    """

    def __init__(
        self,
        seed: int,
        *,
        generates_load: bool = True,
        options: SimOptions | None = None,
        scenario: Scenario | None = None,
        sim_tasks: Sequence[SimTask] | None = None,
        disks: DiskScenario | DiskMode = "some",
        features: Sequence[Feature] | None = None,
        required_features: Sequence[Feature] = (),
    ) -> None:
        self.seed = seed
        self.now_us = 0
        self.coverage: Counter[str] = Counter()
        self.trace: list[TraceStep] = []
        self.rng = rng = Random(seed)
        self.disk_rng = Random(f"disks of {seed}")
        is_random = scenario is None and generates_load
        if not isinstance(disks, DiskScenario) and not is_random:
            disks = "none"
        options = options or SimOptions.draw(rng, seed)
        scenario = scenario or (Scenario.draw(rng, seed) if generates_load else Scenario())
        self.options, self.scenario = options, scenario = draw_majority_mode(seed, options, scenario)
        self.disks = self._draw_disks(disks)
        if isinstance(disks, str) and self.disks is not None and Random(f"scripts of {seed}").random() < SCRIPT_SHARE:
            self.options = options = replace(options, limits=replace(options.limits, keeps_ready_jobs=False))
        if features is None and is_random:
            has_disks, is_majority = self.disks is not None, options.limits.majority
            features = draw_features(seed, scenario, has_disks=has_disks, is_majority=is_majority)
        wanted = () if scenario.idle else (*(features or ()), *required_features)
        self.features: tuple[Feature, ...] = tuple(feature for feature in ALL_FEATURES if feature in wanted)
        if self.disks is not None and "syncs" in self.features:
            self.disks = self.disks.with_syncs()
        # Nodes in different zones never share a directory.
        may_share = self.disks is not None and "zones" not in self.features
        self.shares_directory = may_share and "shared" in self.features
        # In majority mode, the replaced nodes would cost the majority, and the absent node could not stay away.
        has_absence = "absences" in self.features and not options.limits.majority
        self._absence_ms = self.disk_rng.choice(ABSENCES_MS) if has_absence else 0
        self.profile = PROFILES[scenario.profile]
        self.start_ms = 1_700_000_000_000 + rng.randrange(1_000_000_000)
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._events_count = 0
        self.routes = SimRoutes(rng, scenario.network_quality, lambda: self.now_us, self.call_later)
        self.network = SimNetwork(self.routes, CLUSTER, self.coverage)
        is_single_node = self.uses_model
        if scenario.idle and not is_single_node:
            sim_tasks = sim_tasks or ENQUEUED_TASKS  # no periodic tasks, because an idle cluster must stay idle
        self.workload = Workload(
            rng,
            options.limits,
            sim_tasks,
            periodic_share=0.85 if is_single_node else 0.4,
            is_single_node=is_single_node,
            is_small=options.is_small,
            features=self.features,
            long_delay_ms=long_delay_ms(self._absence_ms),
            wall_clock_ms=lambda: self.start_ms + self.now_us // 1000,
        )
        is_majority = options.limits.majority
        self.membership_checker = MembershipChecker(scenario, self.network, self.coverage, is_majority=is_majority)
        self.cluster_checker: ClusterChecker | None = None
        self.disk_history = DiskHistory(all_have_journals=self.disks is not None and self.disks.share == 1)
        if not is_single_node:
            self.cluster_checker = ClusterChecker(
                self.workload.sim_tasks,
                options.limits,
                scenario,
                self.network,
                self.coverage,
                self.disk_history,
                shares_directory=self.shares_directory,
            )
        self.observer: SimObserver = _AllObservers(self)
        self.addresses = self._draw_addresses()
        self._zone_outage_ms = draw_zones(seed, self.addresses) if "zones" in self.features else 0
        self.faults = FaultInjector(self)
        self.outages = OutageInjector(self)
        self.deployer = Deployer(self)
        self.neighbours = Neighbours(self, self.faults)
        has_killer = "killers" in self.features and not scenario.calm
        self.killer = KillerJob(self, self.faults, self.workload.sim_tasks) if has_killer else None
        self.generates_load = generates_load
        self._has_callers = generates_load and not scenario.idle
        self._call_interval_ms = options.call_interval_ms * (1 if is_single_node else 2 * scenario.nodes)
        self.clients = self._draw_clients()
        self._mail_callers = MailCallers(self) if set(MAIL_FEATURES) & {*self.features} else None
        self._load_ends_us = 0

    def wall_clock_ms(self, address: str) -> int | None:
        """Return the wall clock time of the node at `address`, or None if wall clocks are not simulated."""
        return self.start_ms + self.now_us // 1000 + skew_ms(address) if self.features else None

    def _draw_disks(self, disks: DiskScenario | DiskMode) -> DiskScenario | None:
        rng, scenario = self.disk_rng, self.scenario
        if isinstance(disks, DiskScenario):
            return disks
        has_disks = rng.random() < DISK_PROBABILITY or disks == "all"
        majority = self.options.limits.majority
        if not has_disks or disks == "none" or scenario.nodes == LARGE_CLUSTER_COUNT or (majority and disks != "all"):
            return None
        scenario.faults.pop("twin", None)  # a real node refuses a data directory that is in use or was copied
        drawn = DiskScenario.draw(rng, calm=scenario.calm)
        # In majority mode every node must come back, or the cluster may never have a majority again.
        return replace(drawn, restart_probability=1.0) if majority else drawn

    @property
    def uses_model(self) -> bool:
        """Whether the reference model checks the node. This requires one node, no disk and no additional feature."""
        return self.scenario.nodes == 1 and self.disks is None and not self.features

    def _draw_addresses(self) -> list[SimAddress]:
        """Randomly generate the addresses at which nodes run, each with its clock, tasks, disk and seed endpoints."""
        rng, scenario = self.rng, self.scenario
        # The last address is reserved for a process with a duplicate node id.
        names = [f"web-{number}" for number in range(1, scenario.nodes + scenario.late_nodes + 2)]
        addresses: list[SimAddress] = []
        for name in names:
            offset_ms = rng.randint(-_CLOCK_OFFSET_MAX_MS, _CLOCK_OFFSET_MAX_MS) if scenario.nodes > 1 else 0
            clock = SimClock(
                lambda: self.now_us, self.start_ms + offset_ms, rng.randint(-scenario.drift_ppm, scenario.drift_ppm)
            )
            advertised = rng.random() < scenario.advertised
            specs, workers = self._draw_tasks_and_workers(is_first=not addresses)
            addresses.append(SimAddress(name, rng.randrange(scenario.hosts), clock, specs, workers, advertised))
            if "queues" in self.features:
                addresses[-1].pools, addresses[-1].shared_host = draw_pools(rng), addresses[-1].host
            self.network.hosts[name] = addresses[-1].host
            if advertised:
                self.network.advertised[addresses[-1].endpoint] = None
            if rng.random() < 0.2:
                addresses[-1].node_id = NodeId(rng.randbytes(16))
            if self.disks is not None and self.disk_rng.random() < self.disks.share:
                addresses[-1].disk = SimDisk(
                    NodeId(self.disk_rng.randbytes(16)), self.disk_rng.choice(self.disks.levels)
                )
        known = [address.endpoint for address in addresses[: scenario.nodes]]
        for number, address in enumerate(addresses):
            if scenario.nodes == 1 or (number == 0 and not scenario.first_has_seeds):
                continue
            others = [endpoint for endpoint in known if endpoint != address.endpoint]
            if scenario.seeds == "all":
                address.seeds = known
            elif scenario.seeds == "first":
                address.seeds = known[:1]
            else:
                sample = rng.sample(others, rng.randint(1, len(others)))
                address.seeds = [*dict.fromkeys([*known[:1], *sample])]
        return addresses

    def _draw_tasks_and_workers(self, *, is_first: bool) -> tuple[list[TaskSpec], int]:
        """Randomly choose the tasks and the number of workers for the node at one address.

        Most nodes have all tasks, some lack a few tasks, and some have no workers.
        """
        rng, specs = self.rng, [sim_task.spec for sim_task in self.workload.sim_tasks]
        if self.scenario.nodes == 1 or is_first:
            return specs, self.options.workers
        if rng.random() < 0.3:
            specs = [spec for spec in specs if rng.random() < 0.8]
        return specs, 0 if rng.random() < 0.1 else self.options.workers

    def _draw_clients(self) -> list[SimClient]:
        if not self._has_callers or self.options.is_small:
            return []
        endpoints = [address.endpoint for address in self.addresses[: self.scenario.nodes]]
        return [
            SimClient(
                f"client-{number}",
                endpoints,
                self.workload,
                self.network,
                self.rng,
                self.call_later,
                self._call_interval_ms // min(2, self.scenario.nodes),
                self.coverage,
            )
            for number in range(max(self.options.clients, min(2, self.scenario.nodes)))
        ]

    # --- nodes --------------------------------------------------------------------------------------------------------

    @property
    def node(self) -> SimNode:
        """The most recent process at the simulation's first address."""
        node = self.addresses[0].node
        assert node is not None
        return node

    @property
    def local_caller(self) -> SimLocalCaller:
        """The simulated application code that runs in the same process as the first node."""
        local_caller = self.addresses[0].local_caller
        assert local_caller is not None
        return local_caller

    @property
    def nodes(self) -> list[SimNode]:
        """All processes that have ever run, in the order in which they started."""
        return self.membership_checker.processes

    @property
    def live_nodes(self) -> list[SimNode]:
        return [node for address in self.addresses if (node := address.live_node) is not None]

    @property
    def jobs_count(self) -> int:
        if self.cluster_checker is not None:
            return self.cluster_checker.jobs_count()
        return sum(len(node.job_model.state.jobs) for node in self.nodes)

    def machine_of(self, address: SimAddress) -> int:
        return 1 if self.shares_directory else address.host + 1

    def start_at(self, address: SimAddress, *, is_recovery_node: bool = False) -> SimNode:
        """Start a new process at an address and return it. A recovery node has no tasks, workers or callers."""
        rng, scenario = self.rng, self.scenario
        if address.node is not None:
            address.past_nodes.append(address.node)
        node_id = NodeId(rng.randbytes(16)) if address.node_id is None else address.node_id
        if address.disk is not None:
            node_id = address.disk.node
        node = SimNode(
            self,
            address.name,
            address.clock,
            self.workload.sim_tasks,
            [other.endpoint for other in self.addresses if other.live_node] if is_recovery_node else address.seeds,
            node_id=node_id,
            workers=0 if is_recovery_node else address.workers,
            advertised=address.advertised,
            disk=address.disk,
            has_join="join" in self.features,
            zone=address.zone,
            pools=address.pools,
            shared_host=address.shared_host,
            durable_disk=address.durable_disk,
            machine_id=self.machine_of(address),
            # A node learns of an older local node only through the discovery directory.
            has_older_node=is_recovery_node
            or (
                scenario.has_discovery
                and any(other.endpoint in address.seeds for other in self.addresses if other.live_node)
            ),
            is_recovery_node=is_recovery_node,
        )
        # In majority mode, the recovery of a journal is not assured, so no node accepts jobs locally.
        if self.shares_directory and address.disk is not None and not self.options.limits.majority:
            node.engine.disk.set_directory_id(DIRECTORY_ID)
        address.node = node
        self.membership_checker.register(node)
        if self.cluster_checker is not None:
            self.cluster_checker.register(node)
        address.local_caller = local_caller = SimLocalCaller(
            node, self.workload, rng, self.call_later, self._call_interval_ms, self.coverage
        )
        node.on_reply = local_caller.on_reply
        node.start([] if is_recovery_node else address.specs)
        if self._has_callers and self.now_us < self._load_ends_us and not is_recovery_node:
            local_caller.start()
        return node

    # --- time -----------------------------------------------------------------------------------------------------

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None:
        """Schedule `action` to run after `delay_us` of virtual time."""
        self._events_count += 1
        heappush(self._events, (self.now_us + delay_us, self._events_count, action))

    def repeat_while(
        self, condition: Callable[[], bool], action: Callable[[], None], mean_ms: int, rng: Random
    ) -> None:
        """Run `action` at random intervals with a mean of `mean_ms`, until `condition` is false when a run is due."""

        def run_and_repeat() -> None:
            if condition():
                action()
                self.repeat_while(condition, action, mean_ms, rng)

        self.call_later(int(rng.expovariate(1) * mean_ms * 1000), run_and_repeat)

    def run_until(self, at_us: int, stop_when: Callable[[], bool] | None = None) -> None:
        """Run all events up to `at_us`, or stop earlier once `stop_when` returns true."""
        next_poll_us = 0
        while self._events and self._events[0][0] <= at_us:
            if stop_when is not None and self.now_us >= next_poll_us:
                if stop_when():
                    return
                next_poll_us = self.now_us + _POLL_INTERVAL_US
            self.now_us, _, action = heappop(self._events)
            action()
        if stop_when is None or not stop_when():
            self.now_us = max(self.now_us, at_us)

    def skip_time(self, duration_us: int) -> None:
        """Advance all clocks, and postpone all events by the same time. No process may be running."""
        self.now_us += duration_us
        self._events = [(at_us + duration_us, number, action) for at_us, number, action in self._events]

    def end_load_within(self, within_ms: int) -> None:
        """End the phase in which requests are sent and faults are injected, after at most `within_ms`."""
        self._load_ends_us = min(self._load_ends_us, self.now_us + within_ms * 1000)

    # --- phases -------------------------------------------------------------------------------------------------------

    def run(self) -> Counter[str]:
        """Run the simulation from start to finish.

        Returns:
            The coverage counters: how often each situation occurred.

        Raises:
            InvariantViolation: A checker failed. The exception carries the relevant trace lines.
        """
        try:
            with applied_bounds(self.options.bounds):
                self._run_phases()
        except InvariantViolation as violation:
            violation.attach_trace(self.trace)
            raise
        self.coverage["garbage refused"] += self.network.garbage_count
        self.coverage["frame lost"] += self.network.lost_count
        return self.coverage

    def start(self) -> None:
        """Start the initial nodes, together or one after another."""
        scenario, rng = self.scenario, self.rng
        self.coverage[f"{LARGE_CLUSTER_COUNT} nodes"] += scenario.nodes == LARGE_CLUSTER_COUNT
        for address in self.addresses[: scenario.nodes]:
            wait_ms = rng.randint(0, 50) if scenario.starts_together else rng.randint(0, 6_000)
            if address is self.addresses[0] and (scenario.nodes == 1 or not self.generates_load):
                self.start_at(address)
            else:
                self.call_later(wait_ms * 1000, partial(self._start_initial_node, address))
        if scenario.has_discovery:
            self.call_later(3_000_000, self._run_discovery)

    def _start_initial_node(self, address: SimAddress) -> None:
        if address.node is None:
            self.start_at(address)

    def _run_discovery(self) -> None:
        """Simulate node discovery by giving most nodes the endpoints of all live nodes.

        The list sometimes includes an endpoint that is out of date.
        """
        live_endpoints = [address.endpoint for address in self.addresses if address.live_node is not None]
        for address in self.addresses:
            if address.live_node is not None and self.rng.random() < 0.8:
                stale = [other.endpoint for other in self.addresses if self.rng.random() < 0.1]
                address.live_node.update_seeds([*dict.fromkeys([*live_endpoints, *stale])])
        self.call_later(3_000_000, self._run_discovery)

    def _run_phases(self) -> None:
        self._load_ends_us = self.options.load_ms * 1000
        if self.scenario.nodes > 1:
            min_us, max_us, reduction_us = CLUSTER_LOAD_US
            # A larger cluster does more work per second, so it needs less time.
            self._load_ends_us = min(self._load_ends_us, max(min_us, max_us - reduction_us * self.scenario.nodes))
        self.start()
        if self._has_callers:
            for client in self.clients:
                client.start()
            self._repeat_during_load(self.options.reload_every_ms, self._reload_tasks)
            self._repeat_during_load(5_000, self._resize_executor)
            self._repeat_during_load(DEPLOY_EVERY_MS if "deploys" in self.features else 0, self.deployer.deploy)
            if self._mail_callers is not None:
                self._repeat_during_load(CALL_EVERY_MS, self._mail_callers.call)
        if self.generates_load:
            self.faults.start()
            self.outages.start()
            self.neighbours.start()
            self._repeat_during_load(0 if self.scenario.calm else self._zone_outage_ms, self._kill_zone)
            for address in self.addresses[self.scenario.nodes : self.scenario.nodes + self.scenario.late_nodes]:
                self.call_later(self.rng.randint(3_000_000, 15_000_000), partial(self._start_late_node, address))
        self.run_until(self._load_ends_us)
        is_long = self._has_callers and not self.options.is_small
        while is_long and self.jobs_count < JOBS_MIN_COUNT and self.now_us < LOAD_MAX_US:
            self._load_ends_us += 1_000_000
            self.run_until(self._load_ends_us)
        if self._absence_ms and self.cluster_checker is not None:
            self._stop_callers()
            AbsencePhase(self, self.cluster_checker, self.outages, self.deployer, self._absence_ms).run()
        elif is_long and self.disk_history.all_have_journals and self.disk_rng.random() < 0.5:
            self._run_final_blackout()
        self._stop_load()
        self.check_liveness()

    def _start_late_node(self, address: SimAddress) -> None:
        if self.now_us < self._load_ends_us and address.node is None:
            self.coverage["join of a new node"] += 1
            self.start_at(address)

    def _run_final_blackout(self) -> None:
        """End all faults and let the cluster run for a while. Then kill all processes while callers send requests."""
        self.faults.stop()
        self.heal()
        self._start_local_callers(HEALTHY_PERIOD_US + RESTART_PERIOD_US)
        self.run_until(self.now_us + HEALTHY_PERIOD_US)
        self.outages.inject_final_blackout()
        self.run_until(self.now_us + RESTART_PERIOD_US)

    def heal(self) -> None:
        """End all faults: first those of the disks, then those of the network and the processes."""
        self.outages.heal()
        self.faults.heal()

    def run_load(self, duration_us: int) -> None:
        """Let the code in the nodes' processes make calls for `duration_us`."""
        self._start_local_callers(duration_us)
        self.run_until(self._load_ends_us)
        self._stop_callers()

    def _start_local_callers(self, duration_us: int) -> None:
        self._load_ends_us = self.now_us + duration_us
        for address in self.addresses:
            if (
                address.live_node is not None
                and address.local_caller is not None
                and not address.local_caller.is_active
            ):
                address.local_caller.start()

    def _stop_load(self) -> None:
        self.faults.stop()
        self.outages.stop()
        self._stop_callers()
        self.run_until(self.now_us + STALL_MAX_US, self._no_node_is_stalled)

    def _stop_callers(self) -> None:
        for address in self.addresses:
            if address.local_caller is not None:
                address.local_caller.is_active = False
        for client in self.clients:
            client.stop()

    def _no_node_is_stalled(self) -> bool:
        nodes = self.live_nodes
        return not any(node.loop.is_stalled or node.observed.is_leaving or node.is_recovery_node for node in nodes)

    def check_liveness(self) -> None:
        """Heal all faults, then check that the nodes agree on membership and finish all accepted jobs.

        Raises:
            InvariantViolation: The nodes disagree, or a job never finishes.
        """
        if self._mail_callers is not None:
            self._mail_callers.release_receivers()
        LivenessPhase(self).run()

    # --- load -----------------------------------------------------------------------------------------------------

    def _repeat_during_load(self, mean_ms: int, action: Callable[[], None]) -> None:
        """Run `action` at random intervals while callers send requests.

        `mean_ms` is the mean interval; 0 means never.
        """
        if mean_ms:
            self.repeat_while(lambda: self.now_us < self._load_ends_us, action, mean_ms, self.rng)

    def pick_live_address(self) -> SimAddress | None:
        addresses = [item for item in self.addresses if item.live_node and not item.live_node.is_recovery_node]
        return self.rng.choice(addresses) if addresses else None

    def _kill_zone(self) -> None:
        address = self.pick_live_address()
        if address is not None and self.cluster_checker is not None and self.faults.is_active:
            self.cluster_checker.placement_checker.on_zone_outage(address.zone, self.now_us)
            self.faults.kill_zone(address.zone)

    def _reload_tasks(self) -> None:
        """Change the task definitions on one node or on all nodes."""
        address = self.pick_live_address()
        specs = self.workload.draw_reloaded_specs()
        self.coverage["task removed"] += len(specs) < len(self.workload.sim_tasks)
        if self.rng.random() < 0.3:
            for node in [node for node in self.live_nodes if not node.is_recovery_node]:
                node.define(specs)
        elif address is not None and address.live_node is not None:
            address.live_node.define(specs)

    def _resize_executor(self) -> None:
        """Change the number of worker slots of one random executor.

        The executor gets its normal number, one extra slot (as when a job awaits another job), or no slots for a while.
        """
        address = self.pick_live_address()
        if address is None or address.live_node is None or not address.workers:
            return
        workers, executor = address.workers, address.live_node.executor
        slots = self.rng.choice((workers, workers, workers + 1, 0))
        executor.resize(slots)
        if not slots:
            self.coverage["no slots"] += 1
            self.call_later(self.rng.randint(1_000, 2_000_000), lambda: executor.resize(workers))


class _AllObservers:
    """An observer that forwards the activity of every node to all cluster-wide checkers."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._membership_checker = simulation.membership_checker
        self._cluster_checker = simulation.cluster_checker

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        self._membership_checker.after_step(node, step)
        if self._cluster_checker is not None:
            self._cluster_checker.after_step(node, step)

    def on_run(self, node: SimNode, run: Run, report: RunReport | None) -> None:
        if self._cluster_checker is not None:
            self._cluster_checker.on_run(node, run, report)
        if report is None and self._simulation.killer is not None:
            self._simulation.killer.on_run_start(node, run)

    def on_written(self, node: SimNode, persists: list[Persist]) -> None:
        if self._cluster_checker is not None:
            self._cluster_checker.on_written(node, persists)

    def on_exit(self, node: SimNode) -> None:
        if self._cluster_checker is not None:
            self._cluster_checker.on_exit(node)
        self._simulation.faults.on_exit(node)
