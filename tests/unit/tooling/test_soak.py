"""The soak test continues while trials pass, and stops at the first failure with the command that repeats it."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import soak
from tests.soak import Trial, chaos, partitions, run, seeds, steady


def python_trial(code: str) -> Trial:
    return Trial([sys.executable, "-c", code], {"WHAT": "a b"})


def test_each_trial_is_printed_as_a_command_that_reproduces_it() -> None:
    assert str(seeds(7, 2)).endswith("-m tests.sim --seeds 60 --from 7 --jobs 2")
    assert str(chaos(7, 2)).endswith("-m tests.chaos --rounds 1 --seed 7")
    assert str(partitions(7, 2)).startswith("SEED=7 ROUNDS=1 ")
    assert str(steady(7, 2)).endswith("-m tests.chaos.steady --minutes 6 --seed 7")


def test_running_a_test_command_returns_its_success_flag_and_output() -> None:
    assert run(python_trial("import os; print(os.environ['WHAT'])")) == (True, "a b\n")
    assert run(python_trial("print('oh'); raise SystemExit(3)")) == (False, "oh\n")


def test_hanging_trial_is_stopped_after_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(soak, "TRIAL_S", 0.5)
    passed, output = run(python_trial("import time; print('begun', flush=True); time.sleep(600)"))
    assert not passed
    assert output.startswith("timed out after")


@pytest.mark.parametrize(
    ("revision", "expected"), [("1a2b3c-dirty", "to repeat it, at 1a2b3c-dirty: "), ("", "to repeat it: ")]
)
def test_soak_test_stops_at_the_first_failure_and_prints_how_to_reproduce_it(
    revision: str, expected: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(soak, "commit", lambda: revision)
    trials = {
        "good": lambda seed, jobs: python_trial("print('all is well')"),
        "bad": lambda seed, jobs: python_trial(f"print('story'); print('seed {seed}'); raise SystemExit(1)"),
    }
    assert soak.soak(1, 5, 1, trials) == 1
    good, bad, *rest = capsys.readouterr().out.splitlines()
    assert good.startswith("round 1  good        ok")
    assert good.endswith("all is well")
    assert bad.startswith("round 1  bad         BROKEN")
    assert rest[:2] == ["story", "seed 5"]
    assert rest[-1].startswith(f"{expected}WHAT=")


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_git_revision_is_empty_outside_a_git_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(soak, "ROOT", tmp_path)
    assert soak.commit() == ""
    author = ["-c", "user.name=a", "-c", "user.email=a@b"]
    for command in (["init", "-q"], [*author, "commit", "-q", "--allow-empty", "-m", "a"], ["tag", "v7"]):
        subprocess.run(["git", *command], cwd=tmp_path, check=True)
    assert soak.commit() == "v7"


@pytest.mark.release
def test_soak_ends_when_time_is_up(capsys: pytest.CaptureFixture[str]) -> None:
    assert soak.soak(0, 5, 1, {"good": lambda seed, jobs: python_trial("print('fine')")}) == 0
    assert len(capsys.readouterr().out.splitlines()) == 1
