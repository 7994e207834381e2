"""Random simulations violate no invariant, cover the important situations and are reproducible."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache

import pytest

from tests.sim import __main__ as command
from tests.sim.__main__ import main
from tests.sim.checkers.membership import find_disagreement
from tests.sim.failed import FAILED_SEEDS
from tests.sim.runner import SeedResult, SeedSummary, run_seed, run_seeds
from tests.sim.scenario import Scenario
from tests.sim.simulation import CLUSTER_LOAD_US, Simulation
from tests.support.seeds import seeds_by_tier
from zhero._core.dispatch.waiters import Waiters

SEEDS = range(60)
REGRESSION_SEEDS = FAILED_SEEDS["none"][:41]
"""Some of the seeds that failed in the past. `make failed` runs all of them."""


@cache
def seed_result(seed: int) -> SeedResult:
    return run_seed(seed, "none")  # test_disks.py covers simulations with disks


@cache
def regression_result(seed: int) -> SeedResult:
    return run_seed(seed, "none", features=())


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds_by_tier(SEEDS, quick=1))
def test_random_simulation_violates_no_invariant(seed: int) -> None:
    assert seed_result(seed).violation == ""


@pytest.mark.release
@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_seed_that_failed_in_the_past_violates_no_invariant(seed: int) -> None:
    assert regression_result(seed).violation == ""


@pytest.mark.release
def test_handoff_to_a_stalled_node_never_repeats_an_at_most_once_job() -> None:
    assert regression_result(1381).violation == ""


@pytest.mark.release
def test_random_simulations_together_cover_all_common_situations() -> None:
    summary = SeedSummary()
    for result in (*map(seed_result, SEEDS), *map(regression_result, REGRESSION_SEEDS)):
        summary.add(result)
    assert summary.missing_coverage == []


@pytest.mark.release
def test_simulations_run_long_enough_and_create_enough_jobs() -> None:
    least_s = CLUSTER_LOAD_US[0] / 1_000_000  # large clusters have the shortest load phase
    assert all(seed_result(seed).virtual_s >= least_s for seed in SEEDS)
    busy = [seed_result(seed).jobs_count for seed in SEEDS if not seed_result(seed).coverage["idle"]]
    assert min(busy) >= 75  # the minimum occurs when members leave early and one client sends few calls
    assert sum(busy) >= 200 * len(busy)


@pytest.mark.release
def test_fifty_nodes_started_together_agree_on_membership_within_five_seconds() -> None:
    simulation = Simulation(0, generates_load=False, scenario=Scenario(nodes=50, hosts=10))
    simulation.start()
    simulation.run_until(5_000_000)
    assert len(simulation.live_nodes) == 50
    assert find_disagreement(simulation.live_nodes) == ""


@pytest.mark.release
def test_trace_does_not_depend_on_the_hash_seed() -> None:
    traces = {
        subprocess.run(
            [sys.executable, "-m", "tests.sim", "--seed", "24", "--trace"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONIOENCODING": "utf-8"},
            capture_output=True,
            check=True,
            timeout=60,
        ).stdout
        for hash_seed in ("1", "2")
    }
    (trace,) = traces
    assert len(trace.splitlines()) > 1000


@pytest.mark.release
def test_process_pool_gives_the_same_results_as_one_process() -> None:
    several = {other.seed: other for other in run_seeds(range(2), processes=2, disks="none")}
    assert all(several[seed].coverage == seed_result(seed).coverage for seed in range(2))


@pytest.mark.release
def test_failure_prints_the_replay_command(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(Waiters, "handle_job_finished", lambda *args: None)
    assert main(["--seeds", "1", "--from", "5", "--jobs", "1", "--disks", "none", "--features", "none"]) == 1
    output = capsys.readouterr().out
    assert "python -m tests.sim --seed 5 --trace" in output
    assert "P7: a caller" in output
    assert main(["--seed", "5", "--disks", "none", "--features", "none"]) == 1
    assert "P7: a caller" in capsys.readouterr().out


@pytest.mark.slow
def test_simulator_exits_with_code_zero_when_all_simulations_pass(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "1", "--jobs", "1"]) == 0
    assert "1 seeds, 0 failed" in capsys.readouterr().out


@pytest.mark.release
def test_simulator_can_rerun_the_random_seeds_that_failed_in_the_past(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "FAILED_SEEDS", {"none": (5,), "all": (3,)})
    monkeypatch.setattr(command, "FAILED_WITH_FEATURES", ((1, "none", ("limits",)),))
    assert main(["--failed", "--jobs", "1"]) == 0
    assert "3 seeds, 0 failed" in capsys.readouterr().out
    monkeypatch.setattr(Waiters, "handle_job_finished", lambda *args: None)
    monkeypatch.setattr(command, "FAILED_SEEDS", {"none": (5,)})
    monkeypatch.setattr(command, "FAILED_WITH_FEATURES", ())
    assert main(["--failed", "--jobs", "1"]) == 1
    assert "python -m tests.sim --seed 5 --trace --disks none" in capsys.readouterr().out


@pytest.mark.release
def test_simulator_in_soak_test_mode_stops_at_the_time_limit(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "BATCH_SEEDS", 1)
    assert main(["--soak", "--minutes", "0", "--from", "3", "--jobs", "1"]) == 0
    assert capsys.readouterr().out.startswith("from 3: 1 seeds, 0 failed")


def test_batch_of_simulations_fails_if_an_expected_situation_never_occurs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.sim.runner.COVERAGE_MIN_SEEDS", 1)
    summary = SeedSummary()
    summary.add(SeedResult(seed=1))
    assert not summary.passed
    assert "! never happened: retry" in "\n".join(summary.format_lines())
