"""Tests of the tree that `zhero workflow` prints."""

from __future__ import annotations

import re

import pytest

from zhero._api.queries.workflows import WorkflowStep, WorkflowView
from zhero._cli.workflows import show_steps


def printed(steps: list[WorkflowStep], capsys: pytest.CaptureFixture[str]) -> list[str]:
    show_steps(WorkflowView("id", "site", "running", None, None, tuple(steps)))
    return capsys.readouterr().out.splitlines()[1:]


def test_step_is_printed_once_below_its_last_dependency(capsys: pytest.CaptureFixture[str]) -> None:
    broken = WorkflowStep(2, "e", "convert", "failed", error="OSError: \x1b[2J")
    steps = [
        WorkflowStep(1, "a", "download", "succeeded", duration_ms=1500),
        WorkflowStep(2, "b", "convert", "failed", (1,), counts={"failed": 1, "succeeded": 99}, elements=(broken,)),
        WorkflowStep(3, "c", "index", "running", (1,)),
        WorkflowStep(4, "d", "publish", "waiting", (2, 3)),
    ]
    assert [re.sub(r"(?<=\w)  +|(?<=-)  +", " | ", line) for line in printed(steps, capsys)] == [
        "1 download | succeeded | 1.5s | a",
        "├─ 2 convert | failed | - | b | map: 1 failed, 99 succeeded",
        "│     · convert | failed | - | e | OSError: \\x1b[2J",
        "└─ 3 index | running | - | c",
        "   └─ 4 publish | waiting | - | d | after 2, 3",
    ]


def test_long_chain_fits_on_the_screen(capsys: pytest.CaptureFixture[str]) -> None:
    chain = [WorkflowStep(number, "id", "step", "waiting", (number - 1,)) for number in range(2, 2_001)]
    lines = printed([WorkflowStep(1, "id", "step", "running"), *chain], capsys)
    assert len(lines) == 2_000
    assert max(map(len, lines)) < 100
    assert lines[-1].endswith("after 1999")
