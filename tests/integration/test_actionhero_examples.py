"""Run the two examples from ActionHero's task documentation under a real `zhero run`.

In ActionHero, a task finished by calling `next`, and both `next(true)` and `next(null, true)` meant success. In zhero,
a task succeeds by returning any value, including True and None.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.waiting import until_sync

TIMEOUT_S = 20.0
GREETINGS_FILE = Path(__file__).parents[2] / "tasks" / "greetings.py"

HELLO = """\
async def run(api, params):
    api.log("----- Hi There! ----", "green")
    return True


say_hello = {
    "name": "sayHello",
    "description": "I say hello",
    "scope": "any",
    "frequency": 1000,
    "run": run,
}
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a project in the working directory, and return its empty tasks folder."""
    (tmp_path / "zhero.toml").touch()
    (tmp_path / "tasks").mkdir()
    monkeypatch.chdir(tmp_path)
    return tmp_path / "tasks"


@contextmanager
def running_node(folder: Path) -> Generator[Callable[[], str]]:
    """Start `zhero run`, and yield a function that reads its output. On exit, check that SIGTERM stops it cleanly."""
    log_file = folder.parent / "output.log"
    runtime_dir = Path(os.environ["ZHERO_RUNTIME_DIR"])
    with open(log_file, "wb") as file:
        process = subprocess.Popen(
            [sys.executable, "-m", "zhero", "run", "--tasks", str(folder)], stdout=file, stderr=file
        )
    try:
        until_sync(lambda: process.poll() is not None or list(runtime_dir.glob("*/*.json")), "the node did not start")
        yield log_file.read_text
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 0, log_file.read_text()
    finally:
        process.kill()  # does nothing if it has already exited
        process.wait()


def run_command(*argv: str) -> str:
    """Run a zhero command, check that it succeeds, and return its stdout."""
    done = subprocess.run(
        [sys.executable, "-m", "zhero", *argv], capture_output=True, text=True, check=False, timeout=TIMEOUT_S
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_periodic_task_defined_as_a_dict_runs_repeatedly_without_errors(folder: Path) -> None:
    (folder / "any_name.py").write_text(HELLO)
    with running_node(folder) as read_output:
        until_sync(lambda: read_output().count("job succeeded task=sayHello") >= 2, "sayHello did not run twice")
    assert read_output().count("----- Hi There! ----") >= 2
    assert "failed" not in read_output()


@pytest.mark.slow
def test_two_tasks_defined_in_one_file_both_run_successfully(folder: Path) -> None:
    shutil.copy(GREETINGS_FILE, folder)
    with running_node(folder) as read_output:
        assert run_command("enqueue", "sayGoodbye", "--wait") == "null\n"
        assert read_output().count("----- Goodbye! ----") == 1
        until_sync(lambda: "job succeeded task=sayHello" in read_output(), "sayHello did not run")
        assert "----- Hi There! ----" in read_output()
        counters = json.loads(run_command("stats", "--json"))["tasks"]
        assert counters["sayGoodbye"]["succeeded"] == 1
        assert counters["sayHello"]["succeeded"] >= 1
        assert counters["sayHello"]["dead"] == counters["sayGoodbye"]["dead"] == 0
