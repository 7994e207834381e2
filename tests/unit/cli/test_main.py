"""Tests of the entry point: closed pipes, invalid settings and `zhero config`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from zhero._cli.main import main
from zhero._runtime.settings.settings import SETTINGS

Capture = pytest.CaptureFixture[str]


def test_closed_output_pipe_is_not_an_error(tmp_path: Path) -> None:
    code = "import sys; from zhero._cli.main import main; sys.exit(main(['config']))"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        stderr = process.stderr.read()
        assert process.wait(30) == 0
    assert stderr == b""


def test_config_schema_describes_every_setting(capsys: Capture) -> None:
    assert main(["config", "--schema"]) == 0
    schema = json.loads(capsys.readouterr().out)
    properties = schema["properties"]
    assert [*properties] == [*SETTINGS]
    assert all(entry["description"] for entry in properties.values())
    assert (properties["workers"]["type"], properties["workers"]["minimum"]) == ("integer", 0)
    assert properties["durability"]["enum"] == ["auto", "memory", "process", "power"]
    assert properties["insecure"]["type"] == "boolean"
    assert properties["join"]["anyOf"][1]["items"] == {"type": "string"}
    assert schema["additionalProperties"] is False


def test_config_shows_each_setting_with_its_origin(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "3")
    assert main(["config", "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed["workers"] == {"value": 3, "origin": "ZHERO_WORKERS"}
    assert printed["bind"]["origin"] == "default"
    assert main(["config"]) == 0
    assert ["workers", "3", "ZHERO_WORKERS"] in [row.split() for row in capsys.readouterr().out.splitlines()]


def test_invalid_setting_is_a_usage_error(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "many")
    assert main(["status"]) == 2
    assert "ZHERO_WORKERS" in capsys.readouterr().err
