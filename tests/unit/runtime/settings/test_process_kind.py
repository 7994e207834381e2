"""Tests of the detection and isolation of test runners and debug reloaders."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.seeds import variants
from zhero._runtime.settings import process_kind
from zhero._runtime.settings.process_kind import (
    PYTEST_RUN_VARIABLE,
    WERKZEUG_RELOADER_MODULE,
    is_reloader,
    is_test,
    wait_for_reloader,
)
from zhero._runtime.settings.resolve import resolve


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("WERKZEUG_RUN_MAIN", "RUN_MAIN", "FLASK_DEBUG"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("command", "variables", "expected"),
    [
        ("manage.py runserver", {}, True),
        ("/srv/shop/manage.py runserver 0.0.0.0:8000", {}, True),
        ("/lib/django/__main__.py runserver", {}, True),
        ("manage.py runserver", {"RUN_MAIN": "true"}, False),
        ("manage.py runserver --noreload", {}, False),
        ("manage.py migrate", {}, False),
        ("/srv/venv/bin/flask --app shop run --debug", {}, True),
        ("/srv/venv/bin/flask run", {"FLASK_DEBUG": "1"}, True),
        ("flask run --debug", {"WERKZEUG_RUN_MAIN": "true"}, False),
        ("flask run --debug --no-reload", {}, False),
        ("flask run", {}, False),
        ("flask run", {"FLASK_DEBUG": "0"}, False),
        ("flask shell --debug", {}, False),
        ("/srv/shop/run.py runserver", {}, False),
    ],
)
def test_django_and_flask_auto_reload_processes_are_detected(
    command: str, variables: dict[str, str], expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", command.split())
    for name, text in variables.items():
        monkeypatch.setenv(name, text)
    assert is_reloader() is expected


def test_auto_reload_process_does_not_join_the_configured_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reloader's child process needs the port and the journal."""
    monkeypatch.chdir(tmp_path)
    arguments = {
        "cluster": "shop",
        "bind": "tcp://10.0.0.3:7040",
        "advertise": "tcp://203.0.113.5:7040",
        "join": "tcp://10.0.0.7:7040",
        "data_dir": "auto",
        "durability": "power",
        "insecure": True,
    }
    assert resolve(**arguments).cluster == "shop"
    monkeypatch.setattr(sys, "argv", ["manage.py", "runserver"])
    isolated = resolve(**arguments)
    assert isolated.cluster not in ("shop", resolve(cluster="blog").cluster)
    assert (isolated.bind, isolated.advertise, isolated.join) == ("tcp://127.0.0.1:0", None, ())
    assert (isolated.data_dir, isolated.durability, isolated.has_default_folder) == (None, "memory", False)
    assert isolated.workers == 0
    assert "debug reloader" in isolated.origins["cluster"]


@pytest.mark.release
@pytest.mark.parametrize("command", [("-m", "unittest", "test_it"), ("manage.py", "test")])
def test_unittest_and_django_test_runners_are_detected(command: tuple[str, ...], tmp_path: Path) -> None:
    program = "from zhero._runtime.settings.process_kind import is_test; print(is_test())\n"
    for name in ("test_it.py", "manage.py"):
        (tmp_path / name).write_text(program)
    result = subprocess.run(
        [sys.executable, *command], cwd=tmp_path, env={**os.environ}, capture_output=True, text=True
    )
    assert "True" in result.stdout
    assert not is_test()


def test_werkzeug_auto_reload_process_is_detected_from_the_imported_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["app.py"])
    monkeypatch.delitem(sys.modules, WERKZEUG_RELOADER_MODULE, raising=False)
    monkeypatch.delitem(sys.modules, "werkzeug", raising=False)
    assert not asyncio.run(wait_for_reloader())
    monkeypatch.setitem(sys.modules, "werkzeug", sys)
    monkeypatch.setattr(process_kind, "RELOADER_WAIT_S", 0.0)
    assert not asyncio.run(wait_for_reloader())
    monkeypatch.setattr(process_kind, "RELOADER_WAIT_S", 60.0)
    monkeypatch.setitem(sys.modules, WERKZEUG_RELOADER_MODULE, sys)
    assert is_reloader()
    assert asyncio.run(wait_for_reloader())
    monkeypatch.setenv("WERKZEUG_RUN_MAIN", "true")
    assert not is_reloader()
    assert not asyncio.run(wait_for_reloader())


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    variants(["-m pytest -qs test_it.py", "-m unittest test_it", "manage.py test"], in_ci=["-m pytest -qs test_it.py"]),
)
def test_subprocess_of_a_test_runner_gets_the_same_cluster_name_as_the_runner(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(PYTEST_RUN_VARIABLE, raising=False)  # the id of the pytest that runs this test
    show = "from zhero._runtime.settings.resolve import resolve; print('cluster', resolve().cluster, flush=True)"
    program = f"import subprocess, sys\n{show}\nsubprocess.run([sys.executable, '-c', {show!r}])\n"
    for name in ("test_it.py", "manage.py"):
        (tmp_path / name).write_text(program)

    def clusters(*arguments: str) -> list[str]:
        result = subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, timeout=60)
        return [line for line in result.stdout.splitlines() if line.startswith("cluster ")]

    runner, child = clusters(*command.split())
    assert runner == child
    assert runner not in clusters(*command.split()) + clusters("-c", show)
