"""The checker detects each violated guarantee in a constructed history, and applies the exemptions for faults."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.support.run_log import Run

from .lab import Cut
from .oracle import Observations, check, unfinished
from .shapes import between

NAMES = ["n1", "n2", "n3"]
FIRST_OCCURRENCE = 1_760_000_000


def call(outcome: str = "accepted", **overrides: Any) -> dict[str, Any]:
    defaults = {
        "n": 7,
        "kind": "now",
        "node": "n1",
        "primaries": ["n1"],
        "asked_s": 10.0,
        "replied_s": 10.1,
        "delay_s": 0.0,
    }
    return {**defaults, "outcome": outcome, "job": "j7", **overrides}


def run(node: str = "n1", began_s: float = 10.2, ended_s: float = 10.3, **overrides: Any) -> Run:
    fields = {"task": "work", "job": "j7", "number": 7, "occurrence": 0, "token": (1, 1), **overrides}
    return Run(node=node, began_s=began_s, ended_s=ended_s, **fields)


def ring(number: int, began_s: float, node: str = "n1") -> Run:
    return run(
        node, began_s, began_s + 0.05, task="ring", job=f"r{number}", number=0, occurrence=FIRST_OCCURRENCE + number
    )


def observed(*calls: dict[str, Any], **overrides: Any) -> Observations:
    observations = Observations(calls=list(calls), started_calls={call["n"] for call in calls}, names=list(NAMES))
    observations.backups["n1"] = [(1.0, "own", ["n2"])]
    return replace(observations, **overrides)


SPLIT = [Cut(frozenset(between(["n1", "n2"], ["n3"])), 9.0, 12.0)]
REPEATED = [run("n1"), run("n3", 11.0, 11.1, token=(1, 2))]


def guarantees(violations: list[str]) -> list[str]:
    return [violation.partition(":")[0] for violation in violations]


def test_job_that_ran_once_is_no_violation() -> None:
    assert check(observed(call()), [run()]) == []


@pytest.mark.parametrize(
    ("observations", "runs", "guarantee"),
    [
        (observed(call()), [], "P1"),
        (observed(call()), [run(ended_s=0.0)], "P1"),
        (observed(call()), [*REPEATED], "P2"),
        (observed(call(), kills={"n1": 12.0}), [*REPEATED], "P2"),
        (observed(call("refused")), [run()], "P3"),
        (observed(call(delay_s=1.0)), [run()], "P3"),
        (observed(), [run()], "P3"),
        (observed(), [ring(1, 1.0), ring(1, 2.5)], "P4"),
        (observed(), [ring(1, 1.0), ring(2, 1.5)], "P4"),
        (observed(), [ring(1, 1.0), ring(3, 2.5)], "P4"),
        (observed(call(kind="all")), [run("n1"), run("n2")], "P5"),
        (observed(call(kind="all")), [run(name) for name in (*NAMES, "n1")], "P5"),
    ],
)
def test_each_violated_guarantee_is_detected(observations: Observations, runs: list[Run], guarantee: str) -> None:
    assert guarantees(check(observations, runs)) == [guarantee]


def test_checker_allows_a_second_run_only_if_a_partition_separates_primary_and_backup() -> None:
    to_the_other_side = observed(call(), cuts=SPLIT, converged_at=[12.5])
    to_the_other_side.backups["n1"] = [(1.0, "own", ["n3"])]
    assert check(to_the_other_side, REPEATED) == []
    assert guarantees(check(observed(call(), cuts=SPLIT, converged_at=[12.5]), REPEATED)) == ["P2"]


def test_checker_rejects_a_second_run_of_a_job_enqueued_after_the_cluster_recovered() -> None:
    late = [run("n3", 13.0, 13.1), run("n1", 13.5, 13.6, token=(1, 2))]
    assert check(observed(call(asked_s=12.2), cuts=SPLIT, converged_at=[11.0, 14.0]), late) == []
    assert guarantees(check(observed(call(asked_s=12.7), cuts=SPLIT, converged_at=[12.5]), late)) == ["P2"]


def test_checker_rejects_a_second_run_if_the_backup_was_added_after_the_partition() -> None:
    observations = observed(call(asked_s=11.0), cuts=SPLIT, converged_at=[12.5])
    observations.backups["n1"].append((12.1, "own", ["n3"]))
    going_on = [run("n1", 11.5, 0.0), run("n2", 12.4, 12.6, token=(1, 2))]
    assert guarantees(check(observations, going_on)) == ["P2"]
    observations.backups["n1"].append((11.9, "own", ["n3"]))
    observations.backups["n1"].sort()
    assert check(observations, going_on) == []


def test_checker_allows_a_second_run_if_the_worker_died_during_the_first_run() -> None:
    assert check(observed(call(), kills={"n1": 10.25}), REPEATED) == []
    assert guarantees(check(observed(call(), kills={"n2": 10.25}), REPEATED)) == ["P2"]


def test_checker_allows_only_short_gaps_in_a_schedule_during_a_network_partition() -> None:
    before = [ring(number, 1.05 * number) for number in range(1, 9)]
    apart = observed(cuts=SPLIT, converged_at=[12.5])
    assert check(apart, [*before, ring(11, 11.5, "n3")]) == []
    assert guarantees(check(apart, [*before, ring(13, 11.5, "n3")])) == ["P4"]
    assert guarantees(check(observed(), [*before, ring(11, 11.5, "n3")])) == ["P4"]
    assert check(apart, [*before, ring(9, 13.1, "n3"), ring(12, 13.0)]) == []
    assert check(apart, [*before, ring(9, 11.5), ring(9, 11.5, "n3")]) == []
    assert guarantees(check(apart, [*before, ring(9, 11.5), replace(ring(9, 11.5, "n3"), job="another")])) == ["P4"]
    assert guarantees(check(apart, [*before, ring(9, 14.5), ring(11, 16.5)])) == ["P4"]


def test_only_accepted_jobs_that_never_ended_count_as_unfinished() -> None:
    assert unfinished(observed(call(), call("unsure", n=8)), [run(ended_s=0.0)]) == 1
    assert unfinished(observed(call()), [run()]) == 0
