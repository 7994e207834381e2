"""Tests of the command that verifies the guarantees: a small real run, and how it reports violations."""

from __future__ import annotations

import pytest

from . import guarantees, kills, spread
from .herd import Failed

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(240)]


def test_trial_runs_at_the_requested_size(capsys: pytest.CaptureFixture[str]) -> None:
    assert guarantees.main(["worker", "--size", "1", "--profile", "fast"]) == 0
    said = capsys.readouterr().out.splitlines()
    assert said[0] == "worker, size 1"
    assert said[-1] == "1 of 1 passed"


def test_violations_are_printed_and_set_the_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def slow(rounds: int, profile: str) -> kills.Deaths:
        return kills.Deaths(elsewhere_s=[0.2, 1.4, 1.5], late_s=[0.1, 0.1, 0.1])

    async def uneven(rounds: int, profile: str) -> spread.Spread:
        return spread.Spread(values=[0.1, 0.3], beyond=1)

    async def lost(rounds: int, profile: str) -> spread.Spread:
        raise Failed("1 job was lost")

    monkeypatch.setattr(kills, "kill_executors", slow)
    monkeypatch.setattr(spread, "flood", uneven)
    monkeypatch.setattr(spread, "everywhere", lost)
    assert guarantees.main(["worker", "flood", "all"]) == 1
    said = [line for line in capsys.readouterr().out.splitlines() if "FAILED" in line]
    assert [line.partition("FAILED: ")[2].rpartition(", ")[0] for line in said] == [
        "median recovery time is 1.400 s",
        "1 of 2 beyond the bounds",
        "1 job was lost",
    ]


@pytest.mark.parametrize("wrong", [["nothing"], ["--size", "3"], ["primary", "--size", "0"]])
def test_invalid_arguments_exit_with_usage_error(wrong: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        guarantees.main(wrong)
    assert ended.value.code == 2
