"""Worlds whose tasks run by the calendar: each instant has one round, whoever dies and whatever clocks say."""

from __future__ import annotations

from collections import Counter
from functools import cache

import pytest

from zhero.sim.__main__ import main
from zhero.sim.seeds import Lived, live

SEEDS = range(40)


@cache
def lived(seed: int) -> Lived:
    return live(seed, more=("cron",))


@pytest.mark.parametrize("seed", SEEDS)
def test_no_promise_is_broken(seed: int) -> None:
    assert lived(seed).story == ""


def test_instants_are_missed_and_made_up_for() -> None:
    seen: Counter[str] = Counter()
    for seed in SEEDS:
        seen.update(lived(seed).seen)
    assert seen["cron occurrence"] > 500
    assert seen["cron time skipped"] > 0


def test_the_command_line_has_such_worlds_too(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "2", "--jobs", "1", "--cron"]) == 0
    assert "2 seeds, 0 broken" in capsys.readouterr().out
