"""Every mutation in `tests.mutations` still applies, and the runner reports caught and surviving mutations."""

from __future__ import annotations

import pytest

from tests.mutations import __main__ as command
from tests.mutations.__main__ import TrialOutput, main
from tests.mutations.lines import LINES, LineMutation, OutdatedMutation, mutated_source
from tests.mutations.methods import METHODS

LEAST_COUNT = 25
GUARANTEES = {f"P{number}" for number in (*range(1, 8), 9)}  # The fuzz tests cover P8.


@pytest.mark.slow
@pytest.mark.parametrize("name", LINES)
def test_every_mutation_can_be_applied_to_the_current_source_code(name: str) -> None:
    file, text = mutated_source(LINES[name])
    assert text != file.read_text(encoding="utf-8")
    compile(text, str(file), "exec")


@pytest.mark.parametrize("name", METHODS)
def test_every_wrapped_method_exists(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    METHODS[name](monkeypatch)


def test_every_guarantee_has_a_one_line_mutation_that_violates_it() -> None:
    assert len(LINES) >= LEAST_COUNT
    assert {mutation.guarantee for mutation in LINES.values()} == GUARANTEES


@pytest.mark.parametrize(
    "mutation",
    [
        LineMutation("P1", "_core.dispatch.worker.assignments", "no such line", ""),
        LineMutation("P1", "_core.dispatch.worker.assignments", "self", ""),
        LineMutation("P1", "gone", "x", ""),
    ],
)
def test_outdated_mutation_raises_an_error(mutation: LineMutation) -> None:
    with pytest.raises(OutdatedMutation, match=r"mutation no longer applies: .* times in zhero\."):
        mutated_source(mutation)


@pytest.mark.release
@pytest.mark.parametrize("jobs", ["1", "2"])
def test_simulator_detects_bugs_injected_by_changing_a_line_or_replacing_a_method(
    jobs: str, capsys: pytest.CaptureFixture[str]
) -> None:
    names = ["a broadcast omits a member", "jobs start early"]
    assert main(["--seeds", "12", "--jobs", jobs, *names]) == 0
    line, line_reason, method, method_reason, summary = capsys.readouterr().out.splitlines()
    assert [line.partition("seed")[0], method.partition("seed")[0]] == ["caught by ", "caught by "]
    assert line.endswith("P5: a broadcast omits a member")
    assert method.endswith("jobs start early")
    assert line_reason.strip()
    assert method_reason.strip()
    assert summary == "2 of 2 caught"


@pytest.mark.release
def test_mutation_that_only_slows_recovery_is_caught() -> None:
    assert main(["--seeds", "40", "the ranking of owners is reversed"]) == 0


def test_command_fails_if_a_mutation_is_not_detected(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def nothing(name: str, scenario: str, first: int, last: int) -> TrialOutput:
        return TrialOutput(None, "", 0.0)

    monkeypatch.setattr(command, "find_seed", nothing)
    assert main(["--seeds", "2", "--jobs", "1", "a window update is not sent"]) == 1
    survived, summary = capsys.readouterr().out.splitlines()
    assert " ".join(survived.split()) == "survived 2 seeds 0.0 s P6: a window update is not sent"
    assert summary == "0 of 1 caught"


@pytest.mark.release
def test_mutation_that_crashes_the_simulator_fails_the_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(
        LINES,
        "nothing can be read",
        LineMutation("P1", "_core.dispatch.worker.assignments", "from __future__ import annotations", "}"),
    )
    monkeypatch.setattr(command, "MUTATIONS", ["nothing can be read"])
    assert main(["--seeds", "1", "--jobs", "1"]) == 1
    survived, reason, _ = capsys.readouterr().out.splitlines()
    assert survived.startswith("survived 1 seeds")
    assert reason.strip().startswith("broke the simulator: ")


def test_random_seed_is_skipped_if_the_simulation_also_fails_on_unmodified_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def find_seed(name: str, scenario: str, first: int, last: int) -> TrialOutput:
        return TrialOutput(first if name or first == 0 else None, "P1: lost", 0.5)

    monkeypatch.setattr(command, "find_seed", find_seed)
    assert main(["--seeds", "5", "--jobs", "1", "a window update is not sent"]) == 0
    assert capsys.readouterr().out.startswith("caught by seed 1 ")


def test_unknown_mutation_name_is_a_usage_error() -> None:
    with pytest.raises(SystemExit) as stop:
        main(["no such thing"])
    assert stop.value.code == 2
