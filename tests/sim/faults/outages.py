"""Injects disk faults and cluster-wide outages, as the simulation's `DiskScenario` specifies.

A *blackout* kills every process at the same time. A *power cut* also discards unsynced writes. The processes restart in
random order. Occasionally a process stays down until all faults have ended, or forever.

A disk can be slow, or full for a while. It can also fail permanently, in which case its node shuts itself down. A
journal can be damaged while its node is not running.

This module has its own random generator, so that disk faults do not change the simulation's other random choices.
"""

from collections.abc import Callable

from zhero._model.schema.ids import NodeId
from zhero._model.schema.timestamps import earliest

from ..environment.disk import SimDisk
from ..processes.address import SimAddress
from ..processes.node import SimNode
from .target import FaultTarget

SHUTDOWN_MAX_US = 60_000_000
"""The maximum time that a node with a failed disk takes to exit, even if its loop is blocked."""


class OutageInjector:
    """The component that injects disk faults, power cuts and kills of all processes, at random times."""

    def __init__(self, simulation: FaultTarget) -> None:
        self._simulation = simulation
        self._rng = simulation.disk_rng
        self._coverage = simulation.coverage
        self._active = False
        self._healed = False
        self._injectors: dict[str, Callable[[], None]] = {
            "blackout": lambda: self._now_or_after_acceptance(lambda node: self._blackout()),
            "power cut": lambda: self._now_or_after_acceptance(lambda node: self._power_cut()),
            "power cut of a host": lambda: self._now_or_after_acceptance(self._power_cut_of_host),
            "slow disk": self._slow_disk,
            "full disk": self._fill_disk,
            "failing sync": self._fail_disk,
            "damage": self._damage_journal,
        }

    def start(self) -> None:
        self._active = True
        if self._simulation.disks is not None:
            self._coverage["world with disks"] += 1
            for kind, mean_ms in self._simulation.disks.outages.items():
                self._simulation.repeat_while(lambda: self._active, self._injectors[kind], mean_ms, self._rng)

    def stop(self) -> None:
        self._active = False

    def heal(self) -> None:
        """Repair all disks. Then restart most of the nodes that have exited and have a disk."""
        simulation = self._simulation
        self._active, self._healed = False, True
        for address in simulation.addresses:
            disk = address.disk
            if disk is None:
                continue
            disk.is_full = disk.is_slow = disk.fails = False
            # Skip a disk that has replaced the one that the last process used.
            if address.node is None or not address.node.has_exited or address.stays_away or not disk.boot:
                continue
            if simulation.disks is not None and self._rng.random() < simulation.disks.restart_probability:
                self._coverage["restart from a journal"] += 1
                simulation.start_at(address)
            else:
                self._coverage["node never restarted"] += 1
                simulation.disk_history.record_loss(address.name, address.node.exited_at_us)

    def inject_final_blackout(self) -> None:
        """Kill every process of a healthy cluster, and restart all of them in random order."""
        self._coverage["blackout"] += 1
        victims = self._kill_all(self._live_nodes())
        max_ms = self._rng.choice((50, 1_000, 8_000))
        for address in victims:
            self._call_later_ms(self._rng.randint(1, max_ms), lambda address=address: self._start_if_down(address))  # type: ignore[misc]

    # --- scheduling ---------------------------------------------------------------------------------------------------

    def _call_later_ms(self, duration_ms: float, action: Callable[[], None]) -> None:
        self._simulation.call_later(int(duration_ms * 1000), action)

    def _live_nodes(self) -> list[tuple[SimAddress, SimNode]]:
        return [(address, node) for address in self._simulation.addresses if (node := address.live_node) is not None]

    def _pick_address_with_disk(self) -> SimAddress | None:
        addresses = [address for address, _ in self._live_nodes() if address.disk is not None]
        return self._rng.choice(addresses) if addresses else None

    # --- power ----------------------------------------------------------------------------------------------------

    def _now_or_after_acceptance(self, inject: Callable[[SimNode | None], None]) -> None:
        """Inject an outage now, or when a node has accepted a job that only its intake and its witness have."""
        nodes = [node for _, node in self._live_nodes() if (grant := node.engine.intake.grant) and grant.witness]
        if not nodes or self._rng.random() < 0.5:
            inject(None)
            return

        def on_witnessed(node: SimNode) -> None:
            for other in nodes:
                other.on_witnessed = None
            if self._active:
                inject(node)

        for node in nodes:
            node.on_witnessed = on_witnessed

    def _blackout(self) -> None:
        """Kill all processes at the same time. Data that they have written to disk survives."""
        self._coverage["blackout"] += 1
        self._kill_and_restart(self._live_nodes())

    def _power_cut(self) -> None:
        self._coverage["power cut"] += 1
        self._kill_and_restart(self._live_nodes(), power=True)

    def _power_cut_of_host(self, victim: SimNode | None) -> None:
        live_nodes = self._live_nodes()
        if live_nodes:
            host = self._rng.choice([item for item in live_nodes if victim in (None, item[1])])[0].host
            self._coverage["power cut of a host"] += 1
            self._kill_and_restart(
                [(address, node) for address, node in live_nodes if address.host == host], power=True
            )

    def _kill_and_restart(self, victims: list[tuple[SimAddress, SimNode]], *, power: bool = False) -> None:
        """Kill the processes at the same time, and restart them in random order."""
        rng = self._rng
        if not victims:
            return
        for address in self._kill_all(victims):
            if power and address.disk is not None:
                self._lose_unsynced(address)
        max_ms = rng.choice((50, 1_000, 8_000))
        absent = rng.choice(victims)[0] if len(victims) > 1 and rng.random() < 0.3 else None
        for address, _ in victims:
            if address is absent:
                self._coverage["node stayed down"] += 1
                continue
            self._call_later_ms(rng.randint(1, max_ms), lambda address=address: self._restart(address))  # type: ignore[misc]

    def _kill_all(self, victims: list[tuple[SimAddress, SimNode]]) -> list[SimAddress]:
        cluster_checker = self._simulation.cluster_checker
        if len(victims) == len(self._live_nodes()) and cluster_checker is not None:
            self._coverage["clean blackout"] += cluster_checker.on_blackout([node for _, node in victims])
        for _, node in victims:
            node.exit(killed=True)
        return [address for address, _ in victims]

    def _lose_unsynced(self, address: SimAddress) -> None:
        """Discard a random number of the most recent unsynced writes on the disk at this address."""
        disk = address.disk
        assert disk is not None
        since_us = disk.lose_unsynced(self._rng.randint(0, disk.unsynced_count))
        disk.sync()
        since_us = earliest(since_us, disk.lose_from_intake(self._rng) if disk.has_intake else None)
        if since_us is not None and disk.level != "power":
            simulation = self._simulation
            self._coverage["unsynced writes lost"] += 1
            self._coverage["unconfirmed writes lost"] += disk.level == "auto"
            machine = simulation.machine_of(address) if disk.level == "auto" else 0
            simulation.disk_history.record_loss(address.name, simulation.now_us, since_us, machine)

    def _restart(self, address: SimAddress) -> None:
        if not self._healed:
            self._start_if_down(address)

    def _start_if_down(self, address: SimAddress) -> None:
        if address.live_node is not None:
            return
        self._coverage["restart from a journal"] += address.disk is not None
        self._simulation.start_at(address)

    # --- disks ----------------------------------------------------------------------------------------------------

    def _slow_disk(self) -> None:
        address = self._pick_address_with_disk()
        if address is not None and address.disk is not None:
            disk = address.disk
            disk.is_slow = True
            self._coverage["disk slow"] += 1
            self._call_later_ms(self._rng.randint(500, 9_000), lambda: setattr(disk, "is_slow", False))

    def _fill_disk(self) -> None:
        address = self._pick_address_with_disk()
        if address is not None and address.disk is not None:
            disk = address.disk
            disk.is_full = True
            disk.reserve = min(disk.reserve, self._rng.choice((0, 5, 200)))
            self._call_later_ms(self._rng.randint(500, 9_000), lambda: setattr(disk, "is_full", False))

    def _fail_disk(self) -> None:
        """Make the writes to a disk fail for a while."""
        address = self._pick_address_with_disk()
        if address is not None and (disk := address.disk) is not None and not disk.fails:
            disk.fails = True
            self._call_later_ms(self._rng.randint(100, 9_000), lambda: self._repair_disk(address, disk))

    def _repair_disk(self, address: SimAddress, disk: SimDisk) -> None:
        """End a disk failure. Unless a running node writes its journal again, the unsynced writes can be lost."""
        disk.fails = False
        if address.live_node is None and address.disk is disk and not self._healed:
            self._lose_unsynced(address)

    def _damage_journal(self) -> None:
        """Kill a process and make a part of its journal unreadable."""
        address = self._pick_address_with_disk()
        if address is None or address.disk is None or address.live_node is None:
            return
        address.live_node.exit(killed=True)
        self._coverage["journal damaged"] += 1
        address.disk.corrupt(self._rng, NodeId(self._rng.randbytes(16)))
        self._simulation.disk_history.record_loss(address.name, self._simulation.now_us)
        self._call_later_ms(self._rng.randint(1, 3_000), lambda: self._restart(address))
