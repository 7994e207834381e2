"""The other processes of a host: they recover the journals of dead nodes, and they make nodes slow.

With the feature `shared`, all journals are in one directory, so nodes accept jobs locally. As in
`_runtime/driver/adoption.py`, a journal that no process uses is opened by a *recovery node*, which passes its jobs to
the cluster and leaves. Now and then, a node writes its journal again as if it had been deleted. No process is killed
between the two events.

With the feature `slow`, the application of one node after another keeps blocking that node's loop for a moment.
"""

from functools import partial
from random import Random

from zhero._model.schema.requests import Leave

from ..processes.address import SimAddress
from ..processes.node import SimNode
from .injector import FaultInjector
from .target import FaultTarget

SCAN_EVERY_MS = 700
SLOW_EVERY_MS = 4_000
REWRITE_EVERY_MS = 3_000
_POLL_US = 50_000
_RECONCILE_MAX_US = 15_000_000
_HANDOFF_MS = 5_000


class Neighbours:
    """The component that starts recovery nodes and slows nodes down, for as long as faults are injected."""

    def __init__(self, simulation: FaultTarget, faults: FaultInjector) -> None:
        self._simulation = simulation
        self._faults = faults
        self._rng = Random(f"neighbours of {simulation.seed}")

    def start(self) -> None:
        simulation = self._simulation
        if simulation.shares_directory:
            simulation.repeat_while(lambda: self._faults.is_active, self._scan, SCAN_EVERY_MS, self._rng)
            simulation.repeat_while(lambda: self._faults.is_active, self._rewrite, REWRITE_EVERY_MS, self._rng)
        if "slow" in simulation.features:
            simulation.repeat_while(lambda: self._faults.is_active, self._slow_down, SLOW_EVERY_MS, self._rng)

    def _rewrite(self) -> None:
        if nodes := [node for node in self._simulation.live_nodes if node.disk and not node.is_recovery_node]:
            self._simulation.coverage["journal written again"] += 1
            self._rng.choice(nodes).rewrite_journal()

    # --- recovery nodes -----------------------------------------------------------------------------------------------

    def _scan(self) -> None:
        simulation = self._simulation
        regular = [node for node in simulation.live_nodes if not node.is_recovery_node]
        if not any(
            node.loop.is_running and node.engine.status.has_quorum and not node.observed.is_leaving for node in regular
        ):
            return
        for address in simulation.addresses:
            last, disk = address.node, address.disk
            if last is None or not last.has_exited or disk is None or disk.fails or address.stays_away:
                continue
            if not (last.is_recovery_node and last.observed.has_left):
                self.recover(address)

    def recover(self, address: SimAddress) -> None:
        """Start a recovery node with the journal at an address whose process has exited."""
        self._simulation.coverage["journal opened by a recovery node"] += 1
        node = self._simulation.start_at(address, is_recovery_node=True)
        self._leave_when_settled(address, node, self._simulation.now_us + _RECONCILE_MAX_US)

    def _leave_when_settled(self, address: SimAddress, node: SimNode, deadline_us: int) -> None:
        if node.has_exited or address.local_caller is None:
            return
        if node.engine.status.is_stable or self._simulation.now_us >= deadline_us:
            address.local_caller.call(Leave(_HANDOFF_MS))
        else:
            self._simulation.call_later(_POLL_US, partial(self._leave_when_settled, address, node, deadline_us))

    # --- slow nodes ---------------------------------------------------------------------------------------------------

    def _slow_down(self) -> None:
        address = self._simulation.pick_live_address()
        if address is not None and (node := address.live_node) is not None:
            self._simulation.coverage["node became slow"] += 1
            node.set_slow(is_slow=True)
            self._stall(node, self._simulation.now_us + self._rng.randint(1_000_000, 10_000_000))

    def _stall(self, node: SimNode, until_us: int) -> None:
        if node.has_exited:
            return
        if self._simulation.now_us >= until_us or not self._faults.is_active:
            node.set_slow(is_slow=False)
            return
        duration_ms = self._rng.choice((5, 20, 200))
        node.loop.block(duration_ms)
        self._simulation.call_later(
            1000 * duration_ms + self._rng.randint(1, 100_000), partial(self._stall, node, until_us)
        )
