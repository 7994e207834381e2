"""Simulations with concurrency limits and rate limits: the limits hold under faults, and no job starves."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.__main__ import main
from tests.sim.runner import run_seed

pytestmark = pytest.mark.release

SEEDS = (2, 18, 29, 510, 92530013)
"""All of these seeds except the first failed in the past."""


def test_limits_hold_under_faults() -> None:
    coverage: Counter[str] = Counter()
    for seed in SEEDS:
        result = run_seed(seed, features=("limits",))
        assert not result.violation, result.format_failure()
        coverage.update(result.coverage)
    assert coverage["limit: all permits taken"]
    assert coverage["limit: rate-limited start"]


def test_command_line_accepts_the_limits_flag() -> None:
    assert main(["--seeds", "2", "--jobs", "1", "--limits"]) == 0
