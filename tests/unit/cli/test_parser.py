"""Tests of argument parsing, usage errors, help and shell completion."""

from __future__ import annotations

import argparse
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from zhero._cli.main import main
from zhero._cli.parser import STAGES, build_parser
from zhero._model.rules.search import STATES_BY_STAGE
from zhero._runtime.discovery.secrets import generate as generate_key

Capture = pytest.CaptureFixture[str]


def parse(*argv: str) -> argparse.Namespace:
    return build_parser("0").parse_args(argv)


def test_parser_keeps_parameter_values_as_raw_text() -> None:
    args = parse(
        "enqueue", "t", "-p", "a=1", "-p", "b=x y", "-p", 'c={"d":[1]}', "-p", "e=", "-p", "f=NaN", "-p", "g=a=b"
    )
    assert dict(args.params) == {"a": "1", "b": "x y", "c": '{"d":[1]}', "e": "", "f": "NaN", "g": "a=b"}


def test_deeply_nested_json_argument_is_kept_as_a_string() -> None:
    deep = "[" * 100_000
    assert dict(parse("enqueue", "t", "-p", f"a={deep}").params) == {"a": deep}


def test_time_without_a_utc_offset_is_read_as_local_time() -> None:
    at = datetime(2030, 1, 31, 12)
    assert parse("enqueue", "t", "--at", "2030-01-31T12:00:00").run_at == at.astimezone()
    assert parse("enqueue", "t", "--at", "2030-01-31T12:00:00Z").run_at == at.replace(tzinfo=UTC)


@pytest.mark.release
@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["bogus"], "unknown command 'bogus' (see"),
        (["statuss"], "did you mean status?"),
        (["jobs", "--jsn"], "did you mean --json?"),
        (["retry"], "ID"),
        (["retry", "a", "--all", "b"], "not allowed with"),
        (["jobs", "--limit", "0"], "not a positive integer"),
        (["status", "--bogus"], "--bogus"),
        (["status", "--js"], "--js"),
        (["status", "a\nb"], "unrecognized"),
        (["enqueue"], "NAME"),
        (["enqueue", "t", "-p", "novalue"], "'novalue' is not KEY=VALUE"),
        (["enqueue", "t", "-p", "=1"], "is not KEY=VALUE"),
        (["enqueue", "t", "--json", "{"], "arguments are not valid JSON"),
        (["enqueue", "t", "--json", "[1]"], "must be a JSON object"),
        (["enqueue", "t", "--json", '{"a": NaN}'], "NaN"),
        (["enqueue", "t", "--json", '{"a":' * 100_000], "arguments are not valid JSON"),
        (["enqueue", "t", "--in", "soon"], "soon"),
        (["enqueue", "t", "--at", "tomorrow"], "not an ISO time"),
        (["enqueue", "t", "--in", "1", "--at", "2030-01-01"], "not allowed with"),
        (["generate", "sayHi", "--scope", "some"], "some"),
        (["generate", "sayHi", "--frequency", "5"], "no unit"),
        (["generate", "sayHi", "--frequency", "-1000"], "no unit"),
        (["generate", "sayHi", "--frequency", "often"], "often"),
        (["cancel"], "ID"),
        (["discard", "--all", ""], "argument --all: the text is empty"),
        (["export", "jobs.jsonl", "--data-dir", ""], "argument --data-dir: the text is empty"),
        (["history", "mail", "--name", "sync"], "not allowed with"),
        (["run", "--web", "99999"], "not a port or address such as 8080"),
        (["run", "--web", "::1"], "not a port or address such as 8080"),
        (["run", "--web-password-file", "/nowhere", "--web", "0"], "/nowhere"),
    ],
)
def test_usage_error_prints_one_line_and_exits_with_2(argv: list[str], expected: str, capsys: Capture) -> None:
    assert main(argv) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("zhero: ")
    assert captured.err.count("\n") == 1
    assert expected in captured.err


@pytest.mark.parametrize("option", ["--secret", "--secret-file", "--allow", "--join"])
def test_secret_key_in_an_option_is_redacted(option: str, capsys: Capture) -> None:
    key = generate_key()
    assert main(["members", option, key]) == 2
    assert key[-20:] not in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize(
    "command",
    [
        *("run", "enqueue", "status", "jobs", "failed", "members", "stats", "top", "cancel", "retry", "discard"),
        *("stop-task", "start-task", "generate", "config", "doctor", "job", "completion"),
    ],
)
def test_each_command_has_help_with_an_example(command: str, capsys: Capture) -> None:
    assert main([command, "--help"]) == 0
    assert f"example:\n  zhero {command}" in capsys.readouterr().out


def test_help_is_shown_without_a_command(capsys: Capture) -> None:
    assert main([]) == 2
    captured = capsys.readouterr()
    assert "enqueue" in captured.out
    assert captured.err == ""


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["zhero", "re"], ["reschedule", "retry", "resume"]),
        (["zhero", "config", "--s"], ["--schema"]),
        (["zhero", "import", "jo"], ["jobs.jsonl"]),
        (["zhero", "run", "--key-file", "jo"], ["jobs.jsonl"]),
    ],
)
def test_bash_completes_commands_options_and_files(
    words: list[str], expected: list[str], capsys: Capture, tmp_path: Path
) -> None:
    (tmp_path / "jobs.jsonl").touch()
    assert main(["completion", "bash"]) == 0
    query = f'COMP_WORDS=({" ".join(words)}); COMP_CWORD={len(words) - 1}; _shtab_zhero; echo "${{COMPREPLY[@]}}"'
    result = subprocess.run(
        ["bash", "-c", capsys.readouterr().out + "\n" + query],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
        timeout=30,
    )
    assert result.stdout.split() == expected


def test_zsh_and_fish_scripts_list_commands_and_options(capsys: Capture) -> None:
    for shell in ("zsh", "fish"):
        assert main(["completion", shell]) == 0
        script = capsys.readouterr().out
        assert all(word in script for word in ("start-task", "drain-timeout"))


def test_completion_names_its_missing_extra(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "shtab", None)
    assert main(["completion", "bash"]) == 2
    assert "zhero[standard]" in capsys.readouterr().err


def test_version_option_prints_the_version(capsys: Capture) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("zhero ")


@pytest.mark.release
@pytest.mark.parametrize("command", ["jobs", "failed", "history", "durations"])
@pytest.mark.parametrize(("argv", "name"), [(["mail"], "mail"), (["--name", "mail"], "mail"), ([], None)])
def test_every_list_takes_its_task_in_both_ways(command: str, argv: list[str], name: str | None) -> None:
    assert build_parser("0").parse_command([command, *argv]).name == name


def test_stages_are_those_that_the_core_can_select() -> None:
    assert tuple(STATES_BY_STAGE) == STAGES
