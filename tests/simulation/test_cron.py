"""Simulations with cron tasks: each cron time has one occurrence, despite node deaths and clock errors."""

from __future__ import annotations

from collections import Counter
from functools import cache

import pytest

from tests.sim.__main__ import main
from tests.sim.environment.calendar import next_cron_time
from tests.sim.runner import SeedResult, run_seed
from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.values import TaskSpec

SEEDS = range(40)


@cache
def seed_result(seed: int) -> SeedResult:
    return run_seed(seed, features=("cron",))


@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
def test_simulation_with_cron_tasks_violates_no_invariant(seed: int) -> None:
    assert seed_result(seed).violation == ""


@pytest.mark.release
def test_simulations_include_both_executed_and_skipped_cron_runs() -> None:
    coverage: Counter[str] = Counter()
    for seed in SEEDS:
        coverage.update(seed_result(seed).coverage)
    assert coverage["cron occurrence"] > 500
    assert coverage["cron time skipped"] > 0


@pytest.mark.release
def test_command_line_accepts_the_cron_flag(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "2", "--jobs", "1", "--cron"]) == 0
    assert "2 seeds, 0 failed" in capsys.readouterr().out


@pytest.mark.parametrize("fault", variants(["kill", "stop", "restart all"], in_ci=["kill"]))
def test_run_on_start_runs_the_latest_cron_time_once_in_the_cluster(fault: str) -> None:
    period_ms = 120_000
    task = SimTask(TaskSpec("report", cron=f"{period_ms} UTC", run_on_start=True), run_ms=(10, 10))
    script = Script("a", "b", "c", tasks=[task])
    script.form_cluster("a", "b", "c")
    script.wait(seconds=3)
    (first,) = [started.run.number for started in script.runs]
    if fault == "restart all":
        for name in "cba":
            script.kill(name)
        script.form_cluster("a", "b", "c")
    else:
        getattr(script, fault)("a")
    script.wait(seconds=2 * period_ms // 1000)
    assert [started.run.number for started in script.runs][:2] == [first, next_cron_time(task.spec.cron, first)]
