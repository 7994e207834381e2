"""Jobs that kill their nodes, reports of lost shards, and the checkers of both."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from tests.sim.features import Feature
from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.sim.workload import SimOptions
from zhero._core.dispatch.primary.reruns import Reruns
from zhero._core.failover import loss_detection, recovery_query, workers
from zhero._core.failover.loss_detection import LossDetection
from zhero._model.schema.values import TaskSpec

pytestmark = pytest.mark.release

TASKS = (
    SimTask(TaskSpec("long"), run_ms=(1_000, 3_000)),
    SimTask(TaskSpec("quick"), run_ms=(0, 50)),
    SimTask(TaskSpec("tick", frequency_ms=5_000), run_ms=(0, 50)),
)
ONLY_KILLER = Scenario(nodes=3, hosts=3, profile="fast")
CRASHES = replace(ONLY_KILLER, faults={"crash": 6_000}, restart_probability=1.0)
SEEDS = range(12)


def run(seed: int, scenario: Scenario, backups: int, *features: Feature) -> Counter[str]:
    drawn = SimOptions.draw(Random(seed), 0)
    options = replace(drawn, workers=8, reload_every_ms=0, limits=replace(drawn.limits, backups=backups))
    return Simulation(seed, options=options, scenario=scenario, sim_tasks=TASKS, features=features).run()


def assert_detected(text: str, scenario: Scenario, backups: int, *features: Feature) -> None:
    violations: list[str] = []
    for seed in SEEDS:
        try:
            run(seed, scenario, backups, *features)
        except InvariantViolation as violation:
            violations.append(str(violation))
        if any(text in violation for violation in violations):
            return
    pytest.fail(f"no seed reported {text!r}, but {violations}")


def test_killer_is_poisoned_and_the_jobs_beside_it_are_not() -> None:
    results = (run(seed, ONLY_KILLER, 1, "killers") for seed in SEEDS)
    assert any(item["job poisoned"] == 1 and item["rerun delayed after two deaths"] > 1 for item in results)


def test_shard_without_a_replica_is_reported() -> None:
    assert any(run(seed, CRASHES, 0)["lost shard reported"] for seed in SEEDS)


def test_checker_detects_a_rerun_without_a_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "rerun_delay_ms", lambda record, crash_delay_ms: 1)
    assert_detected("started again too soon", ONLY_KILLER, 1, "killers")


def test_checker_detects_a_poisoned_innocent_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "SUSPECT_DEATHS", 1)
    monkeypatch.setattr(workers, "POISON_DEATHS", 2)
    monkeypatch.setattr(workers, "is_suspect", lambda record: record.crash_count > 0 and record.header.task == "long")
    monkeypatch.setattr(Reruns, "_apart_from_trials", lambda reruns, members, now_ms: members)
    assert_detected("ran beside a killer", ONLY_KILLER, 1, "killers")


def test_checker_detects_an_unreported_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LossDetection, "handle_member_removed", lambda *arguments: None)
    assert_detected("no node reported", CRASHES, 0)


def test_checker_detects_a_false_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LossDetection, "_is_resolved", lambda *arguments: False)
    for module in (loss_detection, recovery_query):  # Neither this node nor a member recognizes the log.
        monkeypatch.setattr(module, "log_id_of", lambda shard_id: 1)
    assert_detected("reported a shard as lost", CRASHES, 1)
