"""Simulations in majority mode: the minority side of a partition starts no jobs, and the checker verifies that."""

from __future__ import annotations

import pytest

from zhero.core.membership.majority import Majority
from zhero.sim.judges.sides import MAJORITY_FROM, draw_partition
from zhero.sim.scene import Scene
from zhero.sim.seeds import live
from zhero.sim.workload import Options
from zhero.sim.world import World

SPLIT = (100004, 100498, 100593)
"""Seeds with a fixed quorum and network partitions."""
BOTH = 100004
"""A seed in which the majority side has jobs to run during a partition."""


@pytest.mark.parametrize("seed", SPLIT)
def test_only_the_majority_side_starts_jobs(seed: int) -> None:
    lived = live(seed)
    assert lived.story == ""
    assert lived.seen["refused: no_majority"]
    assert lived.seen["run on the larger side"] or seed != BOTH


def test_job_started_without_a_quorum_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Majority, "has_lease", property(lambda self: True, lambda self, holds: None), raising=False)
    assert any("the quorum is" in live(seed).story for seed in SPLIT)


def test_low_seeds_never_use_majority_mode() -> None:
    options, scene = World(MAJORITY_FROM - 1).options, Scene(nodes=5)
    for seed in range(200):
        assert draw_partition(seed, options, scene) == (options, scene)


def test_majority_mode_scenarios_always_restart_nodes() -> None:
    options, scene = World(1).options, Scene(nodes=5)
    drawn: list[tuple[Options, Scene]] = [
        draw_partition(seed, options, scene) for seed in range(MAJORITY_FROM, MAJORITY_FROM + 100)
    ]
    modes = {(it.limits.majority, it.limits.quorum) for it, _ in drawn}
    assert modes == {(False, 0), (True, 0), (True, 3)}
    assert all(scene.returns == 1.0 for it, scene in drawn if it.limits.majority)
