"""Simulations in majority mode: the minority side of a partition starts no jobs, and the checker verifies that."""

from __future__ import annotations

import pytest

from zhero.core.membership.majority import Majority
from zhero.sim.judges.sides import MAJORITY_FIRST_SEED, draw_majority_mode
from zhero.sim.scene import Scenario
from zhero.sim.seeds import run_seed
from zhero.sim.workload import SimOptions
from zhero.sim.world import Simulation

SPLIT = (100004, 100498, 100593)
"""Seeds with a fixed quorum and network partitions."""
BOTH = 100004
"""A seed in which the majority side has jobs to run during a partition."""


@pytest.mark.parametrize("seed", SPLIT)
def test_only_the_majority_side_starts_jobs(seed: int) -> None:
    lived = run_seed(seed)
    assert lived.violation == ""
    assert lived.coverage["refused: no_majority"]
    assert lived.coverage["run on the larger side"] or seed != BOTH


def test_job_started_without_a_quorum_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Majority, "has_lease", property(lambda self: True, lambda self, holds: None), raising=False)
    assert any("the quorum is" in run_seed(seed).trace for seed in SPLIT)


def test_low_seeds_never_use_majority_mode() -> None:
    options, scene = Simulation(MAJORITY_FIRST_SEED - 1).options, Scenario(nodes=5)
    for seed in range(200):
        assert draw_majority_mode(seed, options, scene) == (options, scene)


def test_majority_mode_scenarios_always_restart_nodes() -> None:
    options, scene = Simulation(1).options, Scenario(nodes=5)
    drawn: list[tuple[SimOptions, Scenario]] = [
        draw_majority_mode(seed, options, scene) for seed in range(MAJORITY_FIRST_SEED, MAJORITY_FIRST_SEED + 100)
    ]
    modes = {(it.limits.majority, it.limits.quorum) for it, _ in drawn}
    assert modes == {(False, 0), (True, 0), (True, 3)}
    assert all(scene.restart_probability == 1.0 for it, scene in drawn if it.limits.majority)
