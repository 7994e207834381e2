"""A phase of a simulation in which one node stays away for hours or days, and then returns with its old journal.

1. The node is killed under load, unless it is already down. All other faults end.
2. Callers keep finishing, cancelling and replacing jobs, pausing tasks and changing schedules.
3. New nodes with empty disks replace the remaining nodes one at a time, as in a rolling deploy.
4. Hours or days pass, during which the cluster is switched off or suspended. This time costs nothing to simulate.
5. The node returns, and nothing that happened in its absence may be undone (P9).
6. More time passes, until the jobs with a very long delay are due.

The cluster gets time to recover after each step, so that the steps provide no exemptions.
"""

from zhero._model.schema.ids import NodeId
from zhero._model.schema.requests import Leave

from ..checkers.cluster import ClusterChecker
from ..checkers.membership import find_disagreement
from ..environment.disk import SimDisk
from ..processes.address import SimAddress
from .deploys import Deployer
from .outages import OutageInjector
from .target import FaultTarget

_HOUR_MS = 3_600_000
ABSENCES_MS = (2 * _HOUR_MS, 9 * _HOUR_MS, 30 * _HOUR_MS, 9 * 24 * _HOUR_MS)
"""How long a node can stay away. Results are kept for a minute, and custom ids and resumed pauses for a day."""
_RECOVERY_MAX_US = 60_000_000
_LOAD_US = 6_000_000
_LEAVE_MS = 10_000


def long_delay_ms(absence_ms: int) -> int:
    """Return a delay with which a job is still waiting when the absent node returns."""
    return 2 * absence_ms


class AbsencePhase:
    """The phase in which a node stays away for `absence_ms`."""

    def __init__(
        self,
        simulation: FaultTarget,
        cluster_checker: ClusterChecker,
        outages: OutageInjector,
        deployer: Deployer,
        absence_ms: int,
    ) -> None:
        self._simulation = simulation
        self._cluster_checker = cluster_checker
        self._outages = outages
        self._deployer = deployer
        self._absence_ms = absence_ms
        self._rng = simulation.disk_rng

    def run(self) -> None:
        """Run the phase.

        Raises:
            InvariantViolation: A checker failed.
        """
        simulation = self._simulation
        absent = self._remove_node()
        self._end_faults()
        simulation.run_load(_LOAD_US)
        self._await_recovery()
        if absent is not None:
            self._replace_nodes(absent)
        is_switched_off = self._let_time_pass(self._absence_ms)
        # After an outage, the node sometimes starts together with the others.
        if not is_switched_off or self._rng.random() < 0.7:
            self._await_recovery()
        if absent is not None:
            self._bring_back(absent)
        simulation.run_load(_LOAD_US // 2)
        if self._await_recovery():
            violation = self._cluster_checker.change_checker.find_stale(simulation.live_nodes, simulation.now_us)
            if violation is not None:
                raise violation
        self._let_time_pass(long_delay_ms(self._absence_ms) * 11 // 10)  # The margin covers slow clocks.
        self._await_recovery()

    def _remove_node(self) -> SimAddress | None:
        """Choose the node that stays away, and kill it. Return None if the cluster has no node to spare."""
        used = [address for address in self._simulation.addresses if address.node is not None]
        candidates = [address for address in used if address.disk is not None]
        if len(used) < 2 or not candidates:
            return None
        # The owner has the most state that can become old.
        owners = [
            item for item in candidates if item.node is not None and item.node.engine.status.shards.delayed is not None
        ]
        absent = self._rng.choice(owners if owners and self._rng.random() < 0.6 else candidates)
        absent.stays_away = True
        if absent.live_node is not None:
            absent.live_node.exit(killed=True)
        return absent

    def _end_faults(self) -> None:
        simulation = self._simulation
        simulation.heal()
        # The only seed of a node may be away or replaced, so list every address, as service discovery would.
        endpoints = [address.endpoint for address in simulation.addresses]
        for address in simulation.addresses:
            address.seeds = endpoints
            if address.live_node is not None:
                address.live_node.update_seeds(endpoints)
        if not simulation.live_nodes:
            simulation.start_at(next(item for item in simulation.addresses if item.node and not item.stays_away))

    def _replace_nodes(self, absent: SimAddress) -> None:
        """Replace each live node with a new node that has an empty disk. The new node starts first."""
        simulation = self._simulation
        if "deploys" in simulation.features:
            self._deployer.create_version()
        for old in [address for address in simulation.addresses if address.live_node is not None]:
            new = next(item for item in reversed(simulation.addresses) if item.live_node is None and item is not absent)
            self._erase_disk(new)
            new.specs, new.workers = old.specs, old.workers
            self._deployer.update(new)
            simulation.start_at(new)
            self._await_recovery()
            self._retire(old)
        self._await_recovery()

    def _retire(self, address: SimAddress) -> None:
        simulation, node = self._simulation, address.live_node
        if node is None or address.local_caller is None:
            return
        if self._rng.random() < 0.3:
            node.exit(killed=True)
        else:
            address.local_caller.call(Leave(_LEAVE_MS))
            simulation.run_until(simulation.now_us + _RECOVERY_MAX_US, lambda: node.has_exited)
        simulation.coverage["node replaced during an absence"] += 1
        self._erase_disk(address)

    def _erase_disk(self, address: SimAddress) -> None:
        address.node_id = None
        if address.disk is not None:
            if address.disk.boot:
                self._simulation.disk_history.record_loss(address.name, self._simulation.now_us)
            address.disk = SimDisk(NodeId(self._rng.randbytes(16)), address.disk.level)

    def _let_time_pass(self, duration_ms: int) -> bool:
        """Switch the cluster off or suspend it for `duration_ms`. Return whether it was switched off."""
        simulation = self._simulation
        is_switched_off = simulation.disk_history.all_have_journals and self._rng.random() < 0.7
        if is_switched_off:
            simulation.coverage["cluster switched off for hours"] += 1
            self._outages.inject_final_blackout()
        for node in simulation.live_nodes:
            node.suspend()
        simulation.skip_time(1000 * duration_ms)
        return is_switched_off

    def _bring_back(self, absent: SimAddress) -> None:
        simulation = self._simulation
        absent.stays_away = False
        if self._rng.random() < 0.5:  # Otherwise the node returns with its old code.
            self._deployer.update(absent)
        simulation.coverage["node returned after hours"] += 1
        simulation.start_at(absent)

    def _await_recovery(self) -> bool:
        """Wait until the cluster could survive the next fault. Return False if that takes too long."""
        simulation, fault_history = self._simulation, self._cluster_checker.fault_history

        def has_recovered() -> bool:
            live_nodes = simulation.live_nodes
            return (
                bool(live_nodes) and fault_history.is_healthy(simulation.now_us) and not find_disagreement(live_nodes)
            )

        simulation.run_until(simulation.now_us + _RECOVERY_MAX_US, has_recovered)
        return has_recovered()
