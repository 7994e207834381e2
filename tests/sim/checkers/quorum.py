"""Enables majority mode (`partition="majority"`) for some seeds, and checks that a minority starts no jobs.

Only seeds from `MAJORITY_FIRST_SEED` upward can use this mode. The choice is made with a separate random generator, so
that it does not change the simulations of lower seeds.

Whenever a job starts, its node must have had two-way contact with `quorum` processes, including itself, within the
duration of a quorum lease. The checker derives this from the routes that were cut, and does not trust the engine.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from random import Random

from zhero._model.schema.limits import PROFILES, Limits
from zhero._model.schema.values import Run

from ..environment.network import SimNetwork
from ..processes.node import SimNode
from ..scenario import Scenario
from ..trace import InvariantViolation
from ..workload import SimOptions

MAJORITY_FIRST_SEED = 100_000
_MAJORITY_PROBABILITY = 0.25
_SLACK_US = 400_000
"""The tolerance of the quorum check, for clock drift and for the delay before an executor starts a job."""


def draw_majority_mode(seed: int, options: SimOptions, scenario: Scenario) -> tuple[SimOptions, Scenario]:
    """Decide at random, from `seed`, whether the simulation uses `partition="majority"`.

    Return the options and the scenario, adjusted for that mode if it was chosen.
    """
    rng = Random(f"partition {seed}")
    if seed < MAJORITY_FIRST_SEED or scenario.nodes < 3 or scenario.idle or rng.random() >= _MAJORITY_PROBABILITY:
        return options, scenario
    quorum = rng.choice((0, scenario.nodes // 2 + 1))
    limits = replace(options.limits, majority=True, quorum=quorum)
    # Restart every process that exits, because the cluster might otherwise never have a majority again.
    return replace(options, limits=limits), replace(scenario, restart_probability=1.0)


class QuorumChecker:
    """A checker that verifies that a node without a quorum starts no jobs."""

    def __init__(self, limits: Limits, scenario: Scenario, network: SimNetwork, coverage: Counter[str]) -> None:
        self._quorum = limits.quorum if limits.majority else 0
        self._routes = network.routes
        self._coverage = coverage
        profile = PROFILES[scenario.profile]
        self._lease_us = 1000 * (profile.silence_ms + 2 * profile.ping_ms) + _SLACK_US

    def on_run_start(self, run: Run, node: SimNode, processes: Iterable[SimNode], at_us: int) -> None:
        """Check that a node starts a job only if it was recently able to reach a quorum of nodes.

        Raises:
            InvariantViolation: The node was cut off from too many other nodes.
        """
        if not self._quorum:
            return
        addresses = {
            other.address
            for other in processes
            if not other.is_recovery_node and (not other.has_exited or other.exited_at_us >= at_us - self._lease_us)
        }
        reachable = [
            address
            for address in addresses
            if address == node.address or self._was_connected(node.address, address, at_us)
        ]
        if len(reachable) < self._quorum:
            raise InvariantViolation(
                f"{node.address} started a job although it can reach only {len(reachable)} nodes, and the quorum is "
                f"{self._quorum}",
                run.job,
            )
        if len(reachable) < len(addresses):
            self._coverage["run on the larger side"] += 1

    def _was_connected(self, first: str, second: str, at_us: int) -> bool:
        """Return whether two addresses could exchange messages recently, within the duration of a quorum lease."""
        cuts = self._routes.cuts
        return all(at_us - cuts.get(route, at_us) <= self._lease_us for route in ((first, second), (second, first)))
