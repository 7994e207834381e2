"""One simulation: nodes, their executors, their callers and a network, all running in virtual time.

Every decision is drawn from seeded random generators. No real clock, thread or set order has any influence, so a seed
always produces the same trace. Time is a heap of events and jumps from one event to the next. True time is counted in
microseconds, while each node sees whole milliseconds on its own clock.

A simulation has two phases. In the load phase, nodes start and find each other, callers send requests, faults are
injected, and task definitions and worker counts change. In the liveness phase, the load stops and all faults are
healed. The live nodes must then agree on the member list and finish every accepted job.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from heapq import heappop, heappush
from random import Random
from typing import Literal

from ..core.limits import PROFILES
from ..core.schema.effects import Persist
from ..core.schema.values import NodeId, Run, RunReport, TaskSpec
from .faults.faults import Faults
from .faults.outages import Outages
from .faults.settling import Settling
from .judges.members import Members
from .judges.outside import Outside
from .judges.remains import Remains
from .judges.sides import draw_partition
from .processes.callers import Client, LocalCaller
from .processes.node import Node, Witness
from .processes.place import Place
from .scene import MANY_COUNT, Disks, Scene
from .story import BrokenPromise, Step
from .surroundings.calendar import skew_ms
from .surroundings.clock import Clock
from .surroundings.disk import Disk
from .surroundings.network import Network
from .surroundings.wires import Ways
from .workload import KINDS, MORE, Kind, More, Options, Workload

CLUSTER = "sim"
DISKS_SHARE = 1 / 3
"""The fraction of randomly drawn simulations that have disks."""
Draw = Literal["some", "all", "none"]
JOBS_MIN_COUNT = 120
"""The number of jobs that a simulation must create before its load phase ends."""
LOAD_MAX_US = 90_000_000
LOAD_SHARED_US = (8_000_000, 20_000_000, 2_000_000)
"""The length of a cluster's load phase: minimum, maximum, and reduction per node.

A larger cluster does more work per second, so it needs less time.
"""
WELL_US = 25_000_000
BACK_US = 12_000_000
"""The fault-free time before the final blackout, and the time that the nodes get to restart after it."""
HOLD_UP_MAX_US = 300_000_000
_CLOCK_OFF_MS = 3_600_000
_LOOK_US = 100_000


class World:
    """A set of simulated nodes and callers, built from one seed.

    Args:
        seed: The seed of the random generators.
        generates_load: Whether callers send requests and faults are injected automatically. If false, the test that
            owns the simulation does both.
        options: Limits and load settings. Drawn from the seed if omitted.
        scenario: The cluster's shape and faults. Drawn from the seed if omitted.
        sim_tasks: The tasks. Drawn from the seed if omitted.
        disks: A disk scenario, or which simulations get a random one: "some", "all" or "none". The three strings apply
            only if the scenario is drawn too.
        features: Optional features whose tasks are added. Ignored for a single node without a disk.
    """

    def __init__(
        self,
        seed: int,
        *,
        loaded: bool = True,
        options: Options | None = None,
        scene: Scene | None = None,
        kinds: Sequence[Kind] | None = None,
        disks: Disks | Draw = "some",
        more: Sequence[More] = (),
    ) -> None:
        self.seed = seed
        self.now_us = 0
        self.seen: Counter[str] = Counter()
        self.story: list[Step] = []
        self.rng = rng = Random(seed)
        self.disk_rng = Random(f"disks of {seed}")
        if not isinstance(disks, Disks) and (scene is not None or not loaded):
            disks = "none"
        options = options or Options.draw(rng, seed)
        scene = scene or (Scene.draw(rng, seed) if loaded else Scene())
        self.options, self.scene = options, scene = draw_partition(seed, options, scene)
        self.disks = self._draw_disks(disks)
        if self.disks is not None and self.disks.wait_ms:
            limits = replace(options.limits, journal_wait_ms=self.disks.wait_ms)
            self.options = options = replace(options, limits=limits)
        self.profile = PROFILES[scene.profile]
        self.begun_ms = 1_700_000_000_000 + rng.randrange(1_000_000_000)
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._events_made = 0
        self.ways = Ways(rng, scene.weather, lambda: self.now_us, self.later)
        self.network = Network(self.ways, CLUSTER, self.seen)
        alone = self.is_modelled
        if scene.idle and not alone:
            kinds = kinds or KINDS  # no periodic tasks, because an idle cluster must stay idle
        others = [] if alone or scene.idle else [kind for one in more for kind in MORE[one]]
        # With any optional feature, callers also pause tasks, and a pause ends by the wall clock.
        self._tells_time = bool(others)
        self.workload = Workload(rng, options.limits, kinds, periodic=0.85 if alone else 0.4, alone=alone, more=others)
        self.members = Members(scene, self.network, self.seen)
        self.outside: Outside | None = None
        self.remains = Remains(everywhere=self.disks is not None and self.disks.share == 1)
        if not alone:
            self.outside = Outside(*(self.workload.kinds, options.limits, scene, self.network, self.seen), self.remains)
        self.witness: Witness = _Witnesses(self)
        self.places = self._draw_places()
        self.faults = Faults(self)
        self.outages = Outages(self)
        self.loaded = loaded
        self._busy = loaded and not scene.idle
        self._pace_ms = options.pace_ms * (1 if alone else 2 * scene.nodes)
        self.clients = self._draw_clients()
        self._load_ends_us = 0

    def time_of_day_ms(self, place: str) -> int | None:
        """Return the wall clock at an address in ms since the epoch, or None if no task needs wall clocks."""
        return self.begun_ms + self.now_us // 1000 + skew_ms(place) if self._tells_time else None

    def _draw_disks(self, disks: Disks | Draw) -> Disks | None:
        rng, scene = self.disk_rng, self.scene
        if isinstance(disks, Disks):
            return disks
        has_disks = rng.random() < DISKS_SHARE or disks == "all"
        majority = self.options.limits.majority
        if not has_disks or disks == "none" or scene.nodes == MANY_COUNT or (majority and disks != "all"):
            return None
        scene.faults.pop("twin", None)  # a real node refuses a data directory that is in use or was copied
        drawn = Disks.draw(rng, calm=scene.calm)
        # In majority mode every node must come back, or the cluster may never have a majority again.
        return replace(drawn, returns=1.0) if majority else drawn.optional(self.seed)

    @property
    def is_modelled(self) -> bool:
        """Whether the simulation has one node without a disk, whose every step a model can predict."""
        return self.scene.nodes == 1 and self.disks is None

    def _draw_places(self) -> list[Place]:
        """Draw the addresses at which nodes run, each with its clock, tasks, disk and seed endpoints."""
        rng, scene = self.rng, self.scene
        # The last address is reserved for a process with a duplicate node id.
        names = [f"web-{number}" for number in range(1, scene.nodes + scene.later + 2)]
        places: list[Place] = []
        for name in names:
            off_ms = rng.randint(-_CLOCK_OFF_MS, _CLOCK_OFF_MS) if scene.nodes > 1 else 0
            clock = Clock(lambda: self.now_us, self.begun_ms + off_ms, rng.randint(-scene.drift_ppm, scene.drift_ppm))
            advertised = rng.random() < scene.advertised
            specs, workers = self._draw_abilities(first=not places)
            places.append(Place(name, rng.randrange(scene.hosts), clock, specs, workers, advertised))
            self.network.hosts[name] = places[-1].host
            if advertised:
                self.network.advertised[places[-1].endpoint] = None
            if rng.random() < 0.2:
                places[-1].node_id = NodeId(rng.randbytes(16))
            if self.disks is not None and self.disk_rng.random() < self.disks.share:
                places[-1].disk = Disk(NodeId(self.disk_rng.randbytes(16)), self.disk_rng.choice(self.disks.levels))
        known = [place.endpoint for place in places[: scene.nodes]]
        for number, place in enumerate(places):
            if scene.nodes == 1 or (number == 0 and not scene.first_knows):
                continue
            others = [endpoint for endpoint in known if endpoint != place.endpoint]
            if scene.seeds == "all":
                place.seeds = known
            elif scene.seeds == "first":
                place.seeds = known[:1]
            else:
                some = rng.sample(others, rng.randint(1, len(others)))
                place.seeds = [*dict.fromkeys([*known[:1], *some])]
        return places

    def _draw_abilities(self, *, first: bool) -> tuple[list[TaskSpec], int]:
        """Draw the tasks and the worker count of one address.

        Most addresses have all tasks, some lack a few, and some have no workers.
        """
        rng, specs = self.rng, [kind.spec for kind in self.workload.kinds]
        if self.scene.nodes == 1 or first:
            return specs, self.options.workers
        if rng.random() < 0.3:
            specs = [spec for spec in specs if rng.random() < 0.8]
        return specs, 0 if rng.random() < 0.1 else self.options.workers

    def _draw_clients(self) -> list[Client]:
        if not self._busy:
            return []
        endpoints = [place.endpoint for place in self.places[: self.scene.nodes]]
        return [
            Client(
                f"client-{number}",
                endpoints,
                self.workload,
                self.network,
                self.rng,
                self.later,
                self._pace_ms // min(2, self.scene.nodes),
                self.seen,
            )
            for number in range(max(self.options.clients, min(2, self.scene.nodes)))
        ]

    # --- nodes --------------------------------------------------------------------------------------------------------

    @property
    def node(self) -> Node:
        """The current process at the first address."""
        node = self.places[0].node
        assert node is not None
        return node

    @property
    def local(self) -> LocalCaller:
        """The local caller in the process at the first address."""
        local = self.places[0].local
        assert local is not None
        return local

    @property
    def nodes(self) -> list[Node]:
        """All processes that have ever run, in the order in which they started."""
        return self.members.processes

    @property
    def living(self) -> list[Node]:
        return [node for place in self.places if (node := place.living) is not None]

    @property
    def jobs_count(self) -> int:
        """The number of jobs created so far."""
        if self.outside is not None:
            return self.outside.jobs_count()
        return sum(len(node.ledger.books.jobs) for node in self.nodes)

    def start_at(self, place: Place) -> Node:
        """Start a new process at an address and return it."""
        rng, scene = self.rng, self.scene
        if place.node is not None:
            place.past.append(place.node)
        node_id = NodeId(rng.randbytes(16)) if place.node_id is None else place.node_id
        if place.disk is not None:
            node_id = place.disk.node
        node = Node(
            self,
            place.name,
            place.clock,
            self.workload.kinds,
            place.seeds,
            node_id=node_id,
            workers=place.workers,
            advertised=place.advertised,
            disk=place.disk,
            # A node learns of an older local node only through the discovery directory.
            has_elder=scene.discovers and any(other.endpoint in place.seeds for other in self.places if other.living),
        )
        place.node = node
        self.members.register(node)
        if self.outside is not None:
            self.outside.register(node)
        place.local = local = LocalCaller(node, self.workload, rng, self.later, self._pace_ms, self.seen)
        node.on_reply = local.on_reply
        node.start(place.specs)
        if self._busy and self.now_us < self._load_ends_us:
            local.start()
        return node

    # --- time -----------------------------------------------------------------------------------------------------

    def later(self, delay_us: int, act: Callable[[], None]) -> None:
        """Schedule `action` to run after `delay_us` of virtual time."""
        self._events_made += 1
        heappush(self._events, (self.now_us + delay_us, self._events_made, act))

    def run_until(self, at_us: int, enough: Callable[[], bool] | None = None) -> None:
        """Run all events up to `at_us`, or stop earlier once `stop_when` returns true."""
        look_us = 0
        while self._events and self._events[0][0] <= at_us:
            if enough is not None and self.now_us >= look_us:
                if enough():
                    return
                look_us = self.now_us + _LOOK_US
            self.now_us, _, act = heappop(self._events)
            act()
        if enough is None or not enough():
            self.now_us = max(self.now_us, at_us)

    def hurry(self, within_ms: int) -> None:
        """End the load phase within `within_ms` at the latest."""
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
            self._live()
        except BrokenPromise as broken:
            broken.tell(self.story)
            raise
        self.seen["garbage refused"] += self.network.garbage_count
        self.seen["frame lost"] += self.network.lost_count
        return self.seen

    def start(self) -> None:
        """Start the initial nodes, together or one after another."""
        scene, rng = self.scene, self.rng
        self.seen[f"{MANY_COUNT} nodes"] += scene.nodes == MANY_COUNT
        for place in self.places[: scene.nodes]:
            wait_ms = rng.randint(0, 50) if scene.together else rng.randint(0, 6_000)
            if place is self.places[0] and (scene.nodes == 1 or not self.loaded):
                self.start_at(place)
            else:
                self.later(wait_ms * 1000, partial(self._begin, place))
        if scene.discovers:
            self.later(3_000_000, self._discover)

    def _begin(self, place: Place) -> None:
        if place.node is None:
            self.start_at(place)

    def _discover(self) -> None:
        """Simulate discovery: give most nodes the endpoints of all live nodes, and sometimes a stale endpoint."""
        living = [place.endpoint for place in self.places if place.living is not None]
        for place in self.places:
            if place.living is not None and self.rng.random() < 0.8:
                stale = [other.endpoint for other in self.places if self.rng.random() < 0.1]
                place.living.seeds([*dict.fromkeys([*living, *stale])])
        self.later(3_000_000, self._discover)

    def _live(self) -> None:
        self._load_ends_us = self.options.load_ms * 1000
        if self.scene.nodes > 1:
            least_us, most_us, less_us = LOAD_SHARED_US
            self._load_ends_us = min(self._load_ends_us, max(least_us, most_us - less_us * self.scene.nodes))
        self.start()
        if self._busy:
            for client in self.clients:
                client.start()
            self._every(self.options.reload_every_ms, self._reload)
            self._every(5_000, self._resize)
        if self.loaded:
            self.faults.start()
            self.outages.start()
            for place in self.places[self.scene.nodes : self.scene.nodes + self.scene.later]:
                self.later(self.rng.randint(3_000_000, 15_000_000), partial(self._join, place))
        self.run_until(self._load_ends_us)
        while self._busy and self.jobs_count < JOBS_MIN_COUNT and self.now_us < LOAD_MAX_US:
            self._load_ends_us += 1_000_000
            self.run_until(self._load_ends_us)
        if self._busy and self.remains.everywhere and self.disk_rng.random() < 0.5:
            self._black_out()
        self._stop_load()
        self.settle()

    def _join(self, place: Place) -> None:
        if self.now_us < self._load_ends_us and place.node is None:
            self.seen["join of a new node"] += 1
            self.start_at(place)

    def _black_out(self) -> None:
        """Heal all faults, let the cluster run for a while, and then kill all processes under load."""
        self.faults.stop()
        self.outages.stop()
        self.outages.heal()
        self.faults.heal()
        self._load_ends_us = self.now_us + WELL_US + BACK_US
        for place in self.places:
            if place.living is not None and place.local is not None and not place.local.asking:
                place.local.start()
        self.run_until(self.now_us + WELL_US)
        self.outages.last_blackout()
        self.run_until(self.now_us + BACK_US)

    def _stop_load(self) -> None:
        self.faults.stop()
        self.outages.stop()
        for place in self.places:
            if place.local is not None:
                place.local.asking = False
        for client in self.clients:
            client.stop()
        self.run_until(self.now_us + HOLD_UP_MAX_US, self._is_nobody_held_up)

    def _is_nobody_held_up(self) -> bool:
        return not any(node.loop.is_held_up or node.notes.leaving for node in self.living)

    def settle(self) -> None:
        """Heal all faults, then check that the nodes agree on membership and finish all accepted jobs.

        Raises:
            InvariantViolation: The nodes disagree, or a job never finishes.
        """
        Settling(self).run()

    # --- load -----------------------------------------------------------------------------------------------------

    def _every(self, mean_ms: int, act: Callable[[], None]) -> None:
        """Run `action` at random intervals with a mean of `mean_ms` until the load phase ends. 0 means never."""
        if mean_ms:
            self.later(int(self.rng.expovariate(1) * mean_ms * 1000), lambda: self._again(mean_ms, act))

    def _again(self, mean_ms: int, act: Callable[[], None]) -> None:
        if self.now_us < self._load_ends_us:
            act()
            self._every(mean_ms, act)

    def _some_place(self) -> Place | None:
        places = [place for place in self.places if place.living is not None]
        return self.rng.choice(places) if places else None

    def _reload(self) -> None:
        """Change the task definitions on one node or on all nodes."""
        place = self._some_place()
        specs = self.workload.reload()
        self.seen["task removed"] += len(specs) < len(self.workload.kinds)
        if self.rng.random() < 0.3:
            for node in self.living:
                node.define(specs)
        elif place is not None and place.living is not None:
            place.living.define(specs)

    def _resize(self) -> None:
        """Add a slot to one executor, as when a job awaits another job, or remove all its slots for a while."""
        place = self._some_place()
        if place is None or place.living is None or not place.workers:
            return
        workers, executor = place.workers, place.living.executor
        slots = self.rng.choice((workers, workers, workers + 1, 0))
        executor.resize(slots)
        if not slots:
            self.seen["no slots"] += 1
            self.later(self.rng.randint(1_000, 2_000_000), lambda: executor.resize(workers))


class _Witnesses:
    """An observer that forwards the activity of every node to all cluster-wide checkers."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._members = world.members
        self._outside = world.outside

    def after(self, node: Node, step: Step) -> None:
        self._members.after(node, step)
        if self._outside is not None:
            self._outside.after(node, step)

    def ran(self, node: Node, run: Run, report: RunReport | None) -> None:
        if self._outside is not None:
            self._outside.ran(node, run, report)

    def written(self, node: Node, persists: list[Persist]) -> None:
        if self._outside is not None:
            self._outside.written(node, persists)

    def ended(self, node: Node) -> None:
        if self._outside is not None:
            self._outside.ended(node)
        self._world.faults.on_end(node)
