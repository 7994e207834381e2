"""Simulations with cron tasks: each cron time has one occurrence, despite node deaths and clock errors."""

from __future__ import annotations

from collections import Counter
from functools import cache

import pytest

from zhero.sim.__main__ import main
from zhero.sim.runner import SeedResult, run_seed

pytestmark = pytest.mark.release

SEEDS = range(40)


@cache
def seed_result(seed: int) -> SeedResult:
    return run_seed(seed, features=("cron",))


@pytest.mark.parametrize("seed", SEEDS)
def test_simulation_with_cron_tasks_violates_no_invariant(seed: int) -> None:
    assert seed_result(seed).violation == ""


def test_simulations_include_both_executed_and_skipped_cron_runs() -> None:
    coverage: Counter[str] = Counter()
    for seed in SEEDS:
        coverage.update(seed_result(seed).coverage)
    assert coverage["cron occurrence"] > 500
    assert coverage["cron time skipped"] > 0


def test_command_line_accepts_the_cron_flag(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "2", "--jobs", "1", "--cron"]) == 0
    assert "2 seeds, 0 failed" in capsys.readouterr().out
