"""The interface through which the modules of this package act on a simulation."""

from collections.abc import Callable
from random import Random
from typing import Protocol

from zhero._model.schema.limits import Profile

from ..checkers.cluster import ClusterChecker
from ..checkers.disk_history import DiskHistory
from ..checkers.membership import MembershipChecker
from ..processes.address import SimAddress
from ..processes.callers import SimClient
from ..processes.node import SimEnvironment, SimNode
from ..scenario import DiskScenario
from ..workload import Workload


class FaultTarget(SimEnvironment, Protocol):
    """The parts of a simulation that are needed to inject faults and to end them. See `Simulation` for the methods."""

    seed: int
    profile: Profile
    disks: DiskScenario | None
    workload: Workload
    generates_load: bool
    shares_directory: bool
    addresses: list[SimAddress]
    clients: list[SimClient]
    disk_history: DiskHistory
    membership_checker: MembershipChecker
    cluster_checker: ClusterChecker | None

    @property
    def live_nodes(self) -> list[SimNode]: ...

    def pick_live_address(self) -> SimAddress | None: ...

    def machine_of(self, address: SimAddress) -> int: ...

    def start_at(self, address: SimAddress, *, is_recovery_node: bool = False) -> SimNode: ...

    def repeat_while(
        self, condition: Callable[[], bool], action: Callable[[], None], mean_ms: int, rng: Random
    ) -> None: ...

    def run_until(self, at_us: int, stop_when: Callable[[], bool] | None = None) -> None: ...

    def run_load(self, duration_us: int) -> None: ...

    def skip_time(self, duration_us: int) -> None: ...

    def end_load_within(self, within_ms: int) -> None: ...

    def heal(self) -> None: ...
