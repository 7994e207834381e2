"""Simulations with workflows: a step starts only after its dependencies, and no workflow gets stuck."""

from __future__ import annotations

import pytest

from tests.sim.__main__ import main
from tests.sim.runner import run_seed
from tests.sim.simulation import DiskMode

pytestmark = pytest.mark.release


@pytest.mark.parametrize("seed", [2, 105, 219, 224, 232])
def test_simulation_with_workflows_violates_no_invariant(seed: int) -> None:
    result = run_seed(seed, features=("flows",))
    assert not result.violation, result.format_failure()
    assert result.jobs_count > 100


def test_command_line_accepts_the_flows_flag() -> None:
    assert main(["--seeds", "2", "--jobs", "1", "--flows"]) == 0


@pytest.mark.parametrize(("seed", "disks"), [(91280008, "some"), (91290051, "all"), (91290095, "all")])
def test_workflows_work_with_limits_cron_and_journals(seed: int, disks: DiskMode) -> None:
    result = run_seed(seed, disks, features=("limits", "flows", "cron"))
    assert not result.violation, result.format_failure()
