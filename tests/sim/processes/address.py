"""A simulated address: the host, port, clock and disk that successive processes use."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

from zhero._model.schema.ids import NodeId
from zhero._model.schema.values import TaskSpec

from ..environment.clock import SimClock
from ..environment.disk import SimDisk
from ..environment.network import endpoint_of
from .callers import SimLocalCaller
from .node import SimNode
from .pools import SimPools

ZONE_OUTAGE_MS = (3_000, 12_000)
"""The range from which a simulation draws the mean time between two outages of a zone, in milliseconds."""


@dataclass(slots=True)
class SimAddress:
    """One simulated network address. Several processes can use the same address, one after another.

    Attributes:
        name: The name of the address and of its nodes, such as "web-1".
        host: The number of the machine. A fault that freezes a machine suspends all its processes.
        specs: The task definitions that a new process starts with.
        workers: The number of worker slots that a new process starts with.
        advertised: Whether the address is reached through a proxy.
        seeds: The endpoints that a new process contacts to join the cluster.
        node: The most recent process, which may have exited, or None if none has started yet.
        local_caller: The simulated application code that runs inside the most recent process.
        past_nodes: The earlier processes, oldest first.
        node_id: The node id that every new process uses, or None if each process gets a new id.
        disk: The disk that holds the journal, or None if there is no journal.
        zone: The zone that the processes declare, or an empty string.
        durable_disk: Whether the processes declare that their disk, if they have one, outlives them.
        stays_away: Whether the node is in a long absence, so that it does not restart when the faults end.
        pools: The slot pools of the processes.
        shared_host: The number of the machine, if the endpoint names the machine instead of the address.
    """

    name: str
    host: int
    clock: SimClock
    specs: list[TaskSpec]
    workers: int
    advertised: bool = False
    seeds: list[str] = field(default_factory=list[str])
    node: SimNode | None = None
    local_caller: SimLocalCaller | None = None
    past_nodes: list[SimNode] = field(default_factory=list[SimNode])
    node_id: NodeId | None = None
    disk: SimDisk | None = None
    zone: str = ""
    durable_disk: bool = True
    stays_away: bool = False
    pools: SimPools = field(default_factory=SimPools)
    shared_host: int | None = None

    @property
    def endpoint(self) -> str:
        """The endpoint at which a process at this address receives frames."""
        return endpoint_of(self.name, self.shared_host)

    @property
    def live_node(self) -> SimNode | None:
        """The process that is running at this address, or None."""
        return self.node if self.node is not None and not self.node.has_exited else None


def draw_zones(seed: int, addresses: Sequence[SimAddress]) -> int:
    """Put each host into one of two or three zones, and declare some of the disks durable.

    Returns:
        The mean time between two outages of a zone in milliseconds, or 0 for no such outages.
    """
    rng = Random(f"zones of {seed}")
    zone_count, durable_share = rng.choice((2, 2, 3)), rng.choice((0.3, 0.6))
    for address in addresses:
        address.zone = f"zone-{address.host % zone_count}"
        address.durable_disk = rng.random() < durable_share
    return rng.randint(*ZONE_OUTAGE_MS) if rng.random() < 0.6 else 0
