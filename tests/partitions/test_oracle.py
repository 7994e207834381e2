"""The checker detects each violated guarantee in a constructed history, and applies the exemptions for faults."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from .lab import Cut
from .oracle import Run, Told, judge, unfinished
from .shapes import between

NAMES = ["n1", "n2", "n3"]
ROUND = 1_760_000_000


def call(came: str = "accepted", **given: Any) -> dict[str, Any]:
    told = {
        "n": 7,
        "kind": "now",
        "node": "n1",
        "primaries": ["n1"],
        "asked_s": 10.0,
        "replied_s": 10.1,
        "delay_s": 0.0,
    }
    return {**told, "outcome": came, "job": "j7", **given}


def run(node: str = "n1", began_s: float = 10.2, ended_s: float = 10.3, **given: Any) -> Run:
    it = {"task": "work", "job": "j7", "number": 7, "round": 0, "token": (1, 1), **given}
    return Run(node=node, began_s=began_s, ended_s=ended_s, **it)


def ring(number: int, began_s: float, node: str = "n1") -> Run:
    return run(node, began_s, began_s + 0.05, task="ring", job=f"r{number}", number=0, round=ROUND + number)


def told(*calls: dict[str, Any], **given: Any) -> Told:
    it = Told(calls=list(calls), asked={call["n"] for call in calls}, names=list(NAMES))
    it.copies["n1"] = [(1.0, "own", ["n2"])]
    for name, value in given.items():
        setattr(it, name, value)
    return it


SPLIT = [Cut(frozenset(between(["n1", "n2"], ["n3"])), 9.0, 12.0)]
AGAIN = [run("n1"), run("n3", 11.0, 11.1, token=(1, 2))]


def promises(found: list[str]) -> list[str]:
    return [it.partition(":")[0] for it in found]


def test_job_that_ran_once_is_no_violation() -> None:
    assert judge(told(call()), [run()]) == []


@pytest.mark.parametrize(
    ("known", "runs", "promise"),
    [
        (told(call()), [], "P1"),
        (told(call()), [run(ended_s=0.0)], "P1"),
        (told(call()), [*AGAIN], "P2"),
        (told(call(), kills={"n1": 12.0}), [*AGAIN], "P2"),
        (told(call("refused")), [run()], "P3"),
        (told(call(delay_s=1.0)), [run()], "P3"),
        (told(), [run()], "P3"),
        (told(), [ring(1, 1.0), ring(1, 2.5)], "P4"),
        (told(), [ring(1, 1.0), ring(2, 1.5)], "P4"),
        (told(), [ring(1, 1.0), ring(3, 2.5)], "P4"),
        (told(call(kind="all")), [run("n1"), run("n2")], "P5"),
        (told(call(kind="all")), [run(name) for name in (*NAMES, "n1")], "P5"),
    ],
)
def test_each_violated_guarantee_is_detected(known: Told, runs: list[Run], promise: str) -> None:
    assert promises(judge(known, runs)) == [promise]


def test_partition_exempts_only_jobs_whose_nodes_it_separates() -> None:
    to_the_other_side = told(call(), cuts=SPLIT, one=[12.5])
    to_the_other_side.copies["n1"] = [(1.0, "own", ["n3"])]
    assert judge(to_the_other_side, AGAIN) == []
    assert promises(judge(told(call(), cuts=SPLIT, one=[12.5]), AGAIN)) == ["P2"]


def test_partition_exemption_ends_when_cluster_converges() -> None:
    late = [run("n3", 13.0, 13.1), run("n1", 13.5, 13.6, token=(1, 2))]
    assert judge(told(call(asked_s=12.2), cuts=SPLIT, one=[11.0, 14.0]), late) == []
    assert promises(judge(told(call(asked_s=12.7), cuts=SPLIT, one=[12.5]), late)) == ["P2"]


def test_backup_added_after_healing_does_not_exempt_repeat() -> None:
    known = told(call(asked_s=11.0), cuts=SPLIT, one=[12.5])
    known.copies["n1"].append((12.1, "own", ["n3"]))
    going_on = [run("n1", 11.5, 0.0), run("n2", 12.4, 12.6, token=(1, 2))]
    assert promises(judge(known, going_on)) == ["P2"]
    known.copies["n1"].append((11.9, "own", ["n3"]))
    known.copies["n1"].sort()
    assert judge(known, going_on) == []


def test_repeat_is_exempt_if_worker_was_killed_during_run() -> None:
    assert judge(told(call(), kills={"n1": 10.25}), AGAIN) == []
    assert promises(judge(told(call(), kills={"n2": 10.25}), AGAIN)) == ["P2"]


def test_schedule_restarted_in_partition_may_skip_numbers_not_time() -> None:
    before = [ring(number, 1.05 * number) for number in range(1, 9)]
    apart = told(cuts=SPLIT, one=[12.5])
    assert judge(apart, [*before, ring(11, 11.5, "n3")]) == []
    assert promises(judge(apart, [*before, ring(13, 11.5, "n3")])) == ["P4"]
    assert promises(judge(told(), [*before, ring(11, 11.5, "n3")])) == ["P4"]
    assert judge(apart, [*before, ring(9, 13.1, "n3"), ring(12, 13.0)]) == []
    assert judge(apart, [*before, ring(9, 11.5), ring(9, 11.5, "n3")]) == []
    assert promises(judge(apart, [*before, ring(9, 11.5), replace(ring(9, 11.5, "n3"), job="another")])) == ["P4"]
    assert promises(judge(apart, [*before, ring(9, 14.5), ring(11, 16.5)])) == ["P4"]


def test_unfinished_counts_only_accepted_jobs_without_end() -> None:
    assert unfinished(told(call(), call("unsure", n=8)), [run(ended_s=0.0)]) == 1
    assert unfinished(told(call()), [run()]) == 0
