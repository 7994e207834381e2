"""At-most-once jobs never start twice, even when members become unreachable and return."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import PERIODIC_TASKS, SimTask
from tests.sim.trace import InvariantViolation
from zhero._core.membership.member_list import MemberList
from zhero._model.schema.entries import HoldEnded
from zhero._model.schema.values import TaskSpec

pytestmark = pytest.mark.release

TASKS = (
    SimTask(TaskSpec("once", once=True), run_ms=(0, 500)),
    SimTask(TaskSpec("pay", once=True, result_ttl_ms=60_000), run_ms=(50, 1500)),
    SimTask(TaskSpec("mail", once=True, priority=5), run_ms=(0, 50)),
    SimTask(TaskSpec("quick"), run_ms=(0, 50)),
    PERIODIC_TASKS[0],
)
PARTITIONS = Scenario(nodes=5, hosts=5, profile="fast", faults={"split": 7_000})
ROUGH = Scenario(
    nodes=4,
    hosts=4,
    profile="fast",
    faults={"crash": 9_000, "split": 9_000, "pause": 6_000, "freeze": 10_000, "block": 7_000, "leave": 12_000},
)
BLOCKED_LOOPS = Scenario(nodes=4, hosts=4, profile="fast", calm=True, faults={"block": 1_500})


def run_simulation(seed: int, scenario: Scenario) -> Simulation:
    simulation = Simulation(seed, scenario=scenario, sim_tasks=TASKS)
    simulation.run()
    return simulation


def find_violation(seed: int, scenario: Scenario) -> str:
    """Run one seed and return its violation, or an empty string."""
    try:
        run_simulation(seed, scenario)
    except InvariantViolation as violation:
        return str(violation)
    return ""


@pytest.mark.parametrize(
    ("scenario", "first", "cleared"),
    [(PARTITIONS, 4, True), (ROUGH, 0, False), (BLOCKED_LOOPS, 4, True)],
    ids=["split", "rough", "late"],
)
def test_at_most_once_job_never_starts_twice(scenario: Scenario, first: int, cleared: bool) -> None:
    entry_counts: Counter[type] = Counter()
    for seed in range(first, first + 40):
        for step in run_simulation(seed, scenario).trace:
            entry_counts.update(type(entry) for _, entry in step.entries)
        if seed >= first + 2 and (entry_counts[HoldEnded] or not cleared):
            return
    pytest.fail("no job was ever in doubt")


def test_checker_detects_a_repeated_at_most_once_job_when_the_safeguard_is_disabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(MemberList, "has_stopped_for_certain", lambda member_list, incarnation: True)
    assert any("at most once" in find_violation(seed, PARTITIONS) for seed in range(20))
