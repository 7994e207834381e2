"""The default journal: without any configuration, a restarted program finds its jobs."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0
PROGRAM = """
import sys, time
import zhero

@zhero.task
def remind(who: str) -> None:
    with open("reminded", "a") as file:
        file.write(who + " ")

if __name__ == "__main__":
    workers, *people = sys.argv[1:]
    node = zhero.Node(tasks=[remind], workers=int(workers))
    node.start()
    for who in people:
        remind.enqueue_soon(who).wait_accepted(30)
    print("ready", flush=True)
    sys.stdin.read()
"""


class Program:
    """An application in its own directory, with its user's environment."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / "app"
        self.user_dir = root / "home"
        for folder in (self.folder, self.user_dir):
            folder.mkdir()
        (self.folder / "app.py").write_text(PROGRAM)
        overrides = ("ZHERO_DATA_DIR", "XDG_STATE_HOME", "STATE_DIRECTORY")
        self.environment = {name: value for name, value in os.environ.items() if name not in overrides}
        self.environment["HOME"] = str(self.user_dir)
        self.running: list[subprocess.Popen[str]] = []

    def start(self, workers: int, *people: str, **environment: str) -> subprocess.Popen[str]:
        """Start the program, and wait until it has enqueued a job for each person. It runs until it is killed."""
        process = subprocess.Popen(
            [sys.executable, "app.py", str(workers), *people],
            cwd=self.folder,
            env={**self.environment, **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.running.append(process)
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        return process

    def run_and_kill(self, *people: str, **environment: str) -> str:
        """Start the program without workers, kill it once it has enqueued its jobs, and return its stderr."""
        process = self.start(0, *people, **environment)
        process.kill()
        return process.communicate(timeout=TIMEOUT_S)[1]

    def reminded(self) -> list[str]:
        file = self.folder / "reminded"
        return file.read_text().split() if file.exists() else []

    def journals(self) -> list[str]:
        """Return the directories that contain journals, without the cluster and slot parts."""
        return sorted(str(path.parents[2].relative_to(self.root)) for path in self.root.rglob("journal.sqlite"))


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Program]:
    instance = Program(tmp_path)
    yield instance
    for process in instance.running:
        if process.poll() is None:
            process.kill()
        process.communicate(timeout=TIMEOUT_S)


def remind_all(program: Program, *people: str) -> None:
    """Restart the program, and wait until the jobs for all people have run."""
    program.start(2)
    deadline = time.monotonic() + TIMEOUT_S
    while len(program.reminded()) < len(people):
        assert time.monotonic() < deadline, program.reminded()
        time.sleep(0.05)
    assert sorted(program.reminded()) == sorted(people)


def test_jobs_survive_when_the_program_is_killed_and_restarted(program: Program) -> None:
    assert program.run_and_kill("ann", "ben") == ""
    assert program.journals() == ["app/.zhero"]
    remind_all(program, "ann", "ben")


@pytest.mark.release
def test_jobs_survive_a_deploy_to_a_new_directory(program: Program) -> None:
    releases = program.root / "releases"
    releases.mkdir()
    code = program.folder / "app.py"
    for release in ("1", "2"):
        program.folder = releases / release
        program.folder.mkdir()
        (program.folder / "app.py").write_text(code.read_text())
        (program.folder / "pyproject.toml").write_text('[project]\nname = "shop"\n')
        if release == "1":
            program.run_and_kill("ann")
    assert program.journals() == [".zhero"]
    remind_all(program, "ann")


@pytest.mark.release
def test_journal_falls_back_to_the_user_state_directory(program: Program) -> None:
    (program.folder / ".zhero").write_text("no folder")
    assert program.run_and_kill("ann") == ""
    assert program.journals() == ["home/.local/state/zhero"]
    remind_all(program, "ann")


@pytest.mark.release
def test_node_refuses_to_start_if_no_directory_is_writable(program: Program) -> None:
    (program.folder / ".zhero").write_text("no folder")
    program.user_dir.rmdir()
    command = [sys.executable, "app.py", "0", "ann"]
    refused = subprocess.run(
        command, cwd=program.folder, env=program.environment, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert "DataDirInvalid" in refused.stderr
    assert 'data_dir = "none"' in refused.stderr
    program.environment["ZHERO_DATA_DIR"] = "none"
    program.start(1, "ben")
    remind_all(program, "ben")
    assert program.journals() == []


@pytest.mark.release
@pytest.mark.parametrize(
    "environment", [{"ZHERO_DATA_DIR": "none"}, {"ZHERO_DURABILITY": "memory"}, {"PYTEST_VERSION": "8"}], ids=str
)
def test_no_journal_is_written_when_it_is_disabled_or_under_pytest(
    program: Program, environment: dict[str, str]
) -> None:
    assert program.run_and_kill("ann", **environment) == ""
    assert program.journals() == []
    assert not list(program.root.rglob(".zhero"))
