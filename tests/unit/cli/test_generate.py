"""Tests of `zhero generate`."""

from __future__ import annotations

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from zhero._api.tasks.template import definition_of
from zhero._cli.generate import generate, to_snake_case
from zhero._cli.main import main
from zhero._system.errors import TaskInvalid

Capture = pytest.CaptureFixture[str]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("sayHello", "say_hello"),
        ("SayHello", "say_hello"),
        ("say-hello", "say_hello"),
        ("say hello.now", "say_hello_now"),
        ("HTTPServer2Go", "http_server2_go"),
        ("say_hello", "say_hello"),
    ],
)
def test_names_become_snake_case(name: str, expected: str) -> None:
    assert to_snake_case(name) == expected


@pytest.mark.parametrize(
    ("scope", "frequency_ms", "decorator"),
    [
        ("any", 0, "@zhero.task"),
        ("all", 0, '@zhero.task(scope="all")'),
        ("any", 1_500, "@zhero.task(frequency=timedelta(milliseconds=1500))"),
        ("all", 7_200_000, '@zhero.task(scope="all", frequency=timedelta(hours=2))'),
    ],
)
def test_generated_task_sets_only_non_default_options(
    scope: str, frequency_ms: int, decorator: str, tmp_path: Path
) -> None:
    file, _ = generate("sayHello", scope, frequency_ms, tmp_path / "tasks")
    assert f"\n{decorator}\nasync def say_hello() -> None:\n" in file.read_text()
    spec = definition_of(runpy.run_path(str(file))["say_hello"]).spec
    assert (spec.name, spec.scope, spec.frequency_ms) == ("say_hello", scope, frequency_ms)


@pytest.mark.slow
def test_generated_task_passes_its_generated_test(tmp_path: Path, capsys: Capture) -> None:
    assert main(["generate", "sayHello", "--scope", "all", "--frequency", "1s", "--dir", str(tmp_path / "tasks")]) == 0
    task, test = tmp_path / "tasks" / "say_hello.py", tmp_path / "tests" / "test_say_hello.py"
    assert capsys.readouterr().out.split() == [str(task), str(test)]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(test)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 passed" in result.stdout


def test_no_files_are_generated_if_the_task_frequency_is_invalid(tmp_path: Path) -> None:
    with pytest.raises(TaskInvalid, match="at least 10"):
        generate("sayHello", "any", 5, tmp_path / "tasks")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("scope", "frequency_ms"), [("any", 0), ("all", 60_000)])
def test_generated_files_pass_ruff(scope: str, frequency_ms: int, tmp_path: Path) -> None:
    files = [str(file) for file in generate("sayHello", scope, frequency_ms, tmp_path / "tasks")]
    for check in (["format", "--check"], ["check", "--select", "E,F,W,I,B,UP"]):
        result = subprocess.run(
            [sys.executable, "-m", "ruff", *check, "--isolated", "--no-cache", *files],
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        assert result.returncode == 0, result.stdout


def test_existing_file_is_not_overwritten(tmp_path: Path, capsys: Capture) -> None:
    test = tmp_path / "tests" / "test_say_hello.py"
    test.parent.mkdir()
    test.write_text("mine")
    assert main(["generate", "sayHello", "--dir", str(tmp_path / "tasks")]) == 1
    assert "exists" in capsys.readouterr().err
    assert test.read_text() == "mine"
    assert not (tmp_path / "tasks").exists()


@pytest.mark.parametrize("name", ["", "1st", "class", "asyncio", 'say"""', "say\\hello", "größe", "..", "../evil"])
def test_invalid_task_name_is_rejected(name: str, tmp_path: Path) -> None:
    with pytest.raises(TaskInvalid, match="name"):
        generate(name, "any", 0, tmp_path / "tasks")


def test_unimportable_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(TaskInvalid, match="my-tasks"):
        generate("sayHello", "any", 0, tmp_path / "my-tasks")
