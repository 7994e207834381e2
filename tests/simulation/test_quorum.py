"""Simulations in majority mode: the minority side of a partition starts no jobs, and the checker verifies that."""

from __future__ import annotations

import pytest

from tests.sim.checkers.quorum import MAJORITY_FIRST_SEED, draw_majority_mode
from tests.sim.runner import run_seed
from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.workload import SimOptions
from zhero._core.membership.majority import Majority

PARTITION_SEEDS = (100004, 100330, 100498, 100675)
"""Seeds with a fixed quorum and network partitions."""
BUSY_MAJORITY_SEED = 100330
"""A seed in which the majority side has jobs to run during a partition."""


@pytest.mark.release
@pytest.mark.parametrize("seed", PARTITION_SEEDS)
def test_only_nodes_in_the_majority_start_jobs_during_a_partition(seed: int) -> None:
    result = run_seed(seed, features=())
    assert result.violation == ""
    assert result.coverage["refused: no_majority"]
    assert result.coverage["run on the larger side"] or seed != BUSY_MAJORITY_SEED


@pytest.mark.release
def test_job_started_without_a_quorum_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Majority, "has_lease", property(lambda self: True, lambda self, value: None), raising=False)
    assert any("the quorum is" in run_seed(seed, features=()).violation for seed in PARTITION_SEEDS)


def test_simulations_with_low_seed_numbers_never_use_majority_mode() -> None:
    options, scenario = Simulation(MAJORITY_FIRST_SEED - 1).options, Scenario(nodes=5)
    for seed in range(200):
        assert draw_majority_mode(seed, options, scenario) == (options, scenario)


def test_simulations_in_majority_mode_always_restart_the_nodes_that_stop() -> None:
    options, scenario = Simulation(1).options, Scenario(nodes=5)
    drawn: list[tuple[SimOptions, Scenario]] = [
        draw_majority_mode(seed, options, scenario) for seed in range(MAJORITY_FIRST_SEED, MAJORITY_FIRST_SEED + 100)
    ]
    modes = {(drawn_options.limits.majority, drawn_options.limits.quorum) for drawn_options, _ in drawn}
    assert modes == {(False, 0), (True, 0), (True, 3)}
    assert all(
        scenario.restart_probability == 1.0 for drawn_options, scenario in drawn if drawn_options.limits.majority
    )
