"""At-most-once jobs never start twice, even when members become unreachable and return."""

from __future__ import annotations

from collections import Counter

import pytest

from zhero.core.membership.roster import MemberList
from zhero.core.schema.entries import DoubtCleared
from zhero.core.schema.values import TaskSpec
from zhero.sim.scene import Scenario
from zhero.sim.story import InvariantViolation
from zhero.sim.workload import PERIODIC_TASKS, SimTask
from zhero.sim.world import Simulation

KINDS = (
    SimTask(TaskSpec("once", once=True), run_ms=(0, 500)),
    SimTask(TaskSpec("pay", once=True, result_ttl_ms=60_000), run_ms=(50, 1500)),
    SimTask(TaskSpec("mail", once=True, priority=5), run_ms=(0, 50)),
    SimTask(TaskSpec("quick"), run_ms=(0, 50)),
    PERIODIC_TASKS[0],
)
SPLIT = Scenario(nodes=5, hosts=5, profile="fast", faults={"split": 7_000})
ROUGH = Scenario(
    nodes=4,
    hosts=4,
    profile="fast",
    faults={"crash": 9_000, "split": 9_000, "pause": 6_000, "freeze": 10_000, "block": 7_000, "leave": 12_000},
)
LATE = Scenario(nodes=4, hosts=4, profile="fast", calm=True, faults={"block": 1_500})


def world(seed: int, scene: Scenario) -> Simulation:
    it = Simulation(seed, scenario=scene, sim_tasks=KINDS)
    it.run()
    return it


def broken(seed: int, scene: Scenario) -> str:
    """Run one seed and return its violation, or an empty string."""
    try:
        world(seed, scene)
    except InvariantViolation as it:
        return str(it)
    return ""


@pytest.mark.parametrize(
    ("scene", "first", "cleared"),
    [(SPLIT, 4, True), (ROUGH, 0, False), (LATE, 4, True)],
    ids=["split", "rough", "late"],
)
def test_at_most_once_job_never_starts_twice(scene: Scenario, first: int, cleared: bool) -> None:
    seen: Counter[type] = Counter()
    for seed in range(first, first + 40):
        for step in world(seed, scene).trace:
            seen.update(type(entry) for _, entry in step.entries)
        if seed >= first + 2 and (seen[DoubtCleared] or not cleared):
            return
    pytest.fail("no job was ever in doubt")


def test_second_start_is_detected_if_in_doubt_state_is_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemberList, "has_stopped_for_certain", lambda roster, life: True)
    assert any("at most once" in broken(seed, SPLIT) for seed in range(20))
