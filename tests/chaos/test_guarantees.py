"""Tests of the command that verifies the guarantees: a small real run, and how it reports violations."""

from __future__ import annotations

import pytest

from tests.support.trials import TrialFailed

from . import distribution, guarantees, kills


@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(240)
def test_command_line_runs_the_named_chaos_scenario_and_prints_a_summary(capsys: pytest.CaptureFixture[str]) -> None:
    assert guarantees.main(["worker", "--size", "1", "--profile", "fast"]) == 0
    output = capsys.readouterr().out.splitlines()
    assert output[0] == "worker, size 1"
    assert output[-1] == "1 of 1 passed"


def test_violations_are_printed_and_set_the_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def slow(rounds: int, profile: str) -> kills.KillResult:
        return kills.KillResult(recovery_s=[0.2, 1.4, 1.5], late_s=[0.1, 0.1, 0.1])

    async def uneven(rounds: int, profile: str) -> distribution.DistributionResult:
        return distribution.DistributionResult(values=[0.1, 0.3], out_of_bounds=1)

    async def lost(rounds: int, profile: str) -> distribution.DistributionResult:
        raise TrialFailed("1 job was lost")

    monkeypatch.setattr(kills, "kill_workers", slow)
    monkeypatch.setattr(distribution, "flood", uneven)
    monkeypatch.setattr(distribution, "everywhere", lost)
    assert guarantees.main(["worker", "flood", "all"]) == 1
    output = [line for line in capsys.readouterr().out.splitlines() if "FAILED" in line]
    assert [line.partition("FAILED: ")[2].rpartition(", ")[0] for line in output] == [
        "median recovery time is 1.400 s",
        "1 of 2 beyond the bounds",
        "1 job was lost",
    ]


@pytest.mark.parametrize("arguments", [["nothing"], ["--size", "3"], ["primary", "--size", "0"]])
def test_invalid_arguments_exit_with_usage_error(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        guarantees.main(arguments)
    assert ended.value.code == 2
