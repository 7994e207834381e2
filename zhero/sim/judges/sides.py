"""Enables majority mode (`partition="majority"`) for some seeds, and checks that a minority starts no jobs.

Only seeds from `MAJORITY_FIRST_SEED` upward can draw this mode. They use a separate generator, so lower seeds are not
altered.

Whenever a run starts, its node must have had two-way contact with `quorum` processes, including itself, within the
duration of a quorum lease. The checker derives this from the routes that were cut, and does not trust the engine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from random import Random

from ...core.limits import PROFILES, Limits
from ...core.schema.values import Run
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise
from ..surroundings.network import Network
from ..workload import Options

MAJORITY_FROM = 100_000
_SHARE = 0.25
_SLACK_US = 400_000
"""Extra time that allows for clock drift and for the delay between submitting a run and its start."""


def draw_partition(seed: int, options: Options, scene: Scene) -> tuple[Options, Scene]:
    """Return the options and the scenario, switched to majority mode if this seed draws it.

    In majority mode every exited process is restarted, because the cluster might otherwise never have a majority again.
    """
    rng = Random(f"partition {seed}")
    if seed < MAJORITY_FROM or scene.nodes < 3 or scene.idle or rng.random() >= _SHARE:
        return options, scene
    quorum = rng.choice((0, scene.nodes // 2 + 1))
    limits = replace(options.limits, majority=True, quorum=quorum)
    return replace(options, limits=limits), replace(scene, returns=1.0)


class Sides:
    """A checker that verifies that a node without a quorum starts no jobs."""

    def __init__(self, limits: Limits, scene: Scene, network: Network, seen: Counter[str]) -> None:
        self._quorum = limits.quorum if limits.majority else 0
        self._ways = network.ways
        self._seen = seen
        profile = PROFILES[scene.profile]
        self._span_us = 1000 * (profile.silence_ms + 2 * profile.ping_ms) + _SLACK_US

    def on_begin(self, run: Run, node: Node, processes: Iterable[Node], at_us: int) -> None:
        """Check that the node that starts a run could recently reach a quorum.

        Raises:
            InvariantViolation: The node was cut off from too many other nodes.
        """
        if not self._quorum:
            return
        places = {other.place for other in processes if not other.is_over or other.ended_us >= at_us - self._span_us}
        heard = [place for place in places if place == node.place or self._was_whole(node.place, place, at_us)]
        if len(heard) < self._quorum:
            raise BrokenPromise(
                f"a run started on {node.place}, which reaches {len(heard)} nodes; the quorum is {self._quorum}",
                run.job,
            )
        if len(heard) < len(places):
            self._seen["run on the larger side"] += 1

    def _was_whole(self, one: str, other: str, at_us: int) -> bool:
        """Return whether a round trip between two addresses was possible within the last lease duration."""
        cuts = self._ways.cuts
        return all(at_us - cuts.get(way, at_us) <= self._span_us for way in ((one, other), (other, one)))
