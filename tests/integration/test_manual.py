"""Run the code examples in the README and the manual exactly as they are written.

A `python` block is a complete program, and must print the text that follows `->` in its comments. A block that starts
with `# name.py` is written to that file instead.

The `sh` blocks of a section are run in order, in a directory that contains the section's files. `zhero run` keeps
running until the end of the section, and a web server until the next one starts. Every other command must succeed and
print the text that follows `->` in its comment. In that text, `...` matches anything. In a command, ID is replaced by
the last job id that was printed. A page that contains the comment `ONE_SESSION` counts as a single section.

A `console` block is not run. Use it only for sample output, and for commands that need a checkout, a browser or a
particular server.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.processes import children_of
from tests.support.seeds import variants

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(page for page in ROOT.glob("docs/*/*.md") if page.parent.name != "internals")]
TIMEOUT_S = 60.0
SERVER = re.compile(
    r"(?:\w+=\S+ )*(?:(uvicorn|gunicorn|hypercorn|granian|flask run|python manage.py runserver)|zhero run)\b"
)
DJANGO_FILES = ("shop/wsgi.py", "shop/tasks.py")
"""A section with one of these files runs in a project created by `django-admin startproject`."""
GENERATORS = ("django-admin startproject ", "python manage.py startapp ")
"""Commands with these prefixes run first, because the section's files replace some of those that they create."""
INSTALL_PREFIX = "pip install "
"""Commands with this prefix are skipped, because the test environment already has the packages."""
DEFAULT_PORT = "8000"
ONE_SESSION = "<!-- The examples on this page run as one session. -->"

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
FILE = re.compile(r"# ([\w./]+)\n")


@dataclass
class Section:
    """The code blocks under one second-level heading.

    Attributes:
        name: The test id, made from the page and the heading.
        programs: The source of each complete program.
        files: The content of each file, by path.
        steps: Each shell command with its expected output, which may be empty.
    """

    name: str
    programs: list[str] = field(default_factory=list[str])
    files: dict[str, str] = field(default_factory=dict[str, str])
    steps: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])


def parse_sections(page: Path) -> Iterator[Section]:
    content = page.read_text(encoding="utf-8")
    prefix = page.stem if page.parent == ROOT else f"{page.parent.name}-{page.stem}"
    for part in [content] if ONE_SESSION in content else re.split(r"^## ", content, flags=re.MULTILINE):
        heading = part.partition("\n")[0].lower()
        section = Section(f"{prefix}-{re.sub(r'[^a-z0-9]+', '_', heading).strip('_')}")
        for language, text in BLOCK.findall(part):
            named = FILE.match(text)
            if language == "sh":
                section.steps += map(parse_step, text.replace("\\\n", "").splitlines())
            elif named is not None:
                section.files[named[1]] = text
            elif language == "python":
                section.programs.append(text)
        yield section


def parse_step(line: str) -> tuple[str, str]:
    command, _, comment = re.sub(r"\s{2,}#", "\0", line, count=1).partition("\0")
    return command.strip(), comment.partition("-> ")[2].strip()


SECTIONS = [section for page in PAGES for section in parse_sections(page)]
PROGRAMS = {
    f"{section.name}-{number}": program for section in SECTIONS for number, program in enumerate(section.programs, 1)
}
SESSIONS = {section.name: section for section in SECTIONS if section.steps}
RELEASE_SESSIONS = (
    "frameworks-django-django",
    "frameworks-flask-flask",
    "frameworks-fastapi-sessions_startup_jobs_and_workers",
)
"""Long sessions for the release tier. In CI, `test_applications.py` runs these frameworks under a server."""


def expected_lines(program: str) -> list[str]:
    """Return the lines that the program's `->` comments say it prints."""
    return re.findall(r"#.*-> (.*)$", program, re.MULTILINE)


def test_every_example_program_in_the_manual_has_an_expected_output() -> None:
    assert len(PROGRAMS) >= 3
    assert [name for name, program in PROGRAMS.items() if not expected_lines(program)] == []
    assert [section.name for section in SECTIONS if section.files and not section.steps] == []


@pytest.mark.parametrize("name", PROGRAMS)
def test_program_prints_the_documented_output(name: str, tmp_path: Path) -> None:
    file = tmp_path / "example.py"
    file.write_text(PROGRAMS[name], encoding="utf-8")
    done = subprocess.run(
        [sys.executable, str(file)], cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr
    printed = done.stdout.splitlines()
    assert [line for line in expected_lines(PROGRAMS[name]) if line not in printed] == [], done.stdout


@pytest.mark.parametrize("name", variants(SESSIONS, in_ci=SESSIONS.keys() - RELEASE_SESSIONS))
def test_shell_commands_work_as_documented(name: str, tmp_path: Path) -> None:
    section = SESSIONS[name]
    port = str(free_port())
    shell = Shell(tmp_path, port)
    generators = [command for command, _ in section.steps if command.startswith(GENERATORS)]
    if not generators and not section.files.keys().isdisjoint(DJANGO_FILES):
        generators = ["django-admin startproject shop ."]
    for command in generators:
        shell.run(command, "")
    for file, text in section.files.items():
        shell.write(file, text)
    with ExitStack() as nodes, ExitStack() as web_server:
        for command, expected in section.steps:
            server = SERVER.match(command)
            if server is not None:
                if server[1]:
                    web_server.close()
                (web_server if server[1] else nodes).enter_context(shell.serving(command))
            elif command and not command.startswith((INSTALL_PREFIX, *GENERATORS)):
                if " --ds " in command:
                    pytest.importorskip("pytest_django")
                shell.run(command, expected)


class Shell:
    """A shell that runs the manual's commands in a temporary directory, with servers on a free port."""

    def __init__(self, folder: Path, port: str) -> None:
        self._folder = folder
        self._port = port
        self._last_id = "ID"
        self._has_server = False
        self._environment = {
            **{name: value for name, value in os.environ.items() if name != "ZHERO_DATA_DIR"},  # users do not set it
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
            "UVICORN_PORT": port,
            "GRANIAN_PORT": port,
            "GUNICORN_CMD_ARGS": f"--bind 127.0.0.1:{port}",
        }

    def write(self, file: str, text: str) -> None:
        path = self._folder / file
        path.parent.mkdir(parents=True, exist_ok=True)
        if sys.version_info < (3, 12):  # django.tasks is in Django 6, which needs Python 3.12
            text = text.replace("from django.tasks", "from django_tasks")
        path.write_text(self._localize(text), encoding="utf-8")

    @contextmanager
    def serving(self, command: str) -> Iterator[None]:
        """Run a server in the background, and stop it with SIGTERM on exit."""
        self._has_server = True
        command = self._localize(command)
        log = self._folder / "server.log"
        with (
            log.open("ab") as output,
            subprocess.Popen(
                ["bash", "-c", f"exec env {command}"],
                cwd=self._folder,
                env=self._environment,
                stdout=output,
                stderr=subprocess.STDOUT,
            ) as server,
        ):
            try:
                yield
            except AssertionError as error:
                error.add_note(f"output of {command}:\n{log.read_text(encoding='utf-8')}")
                raise
            finally:
                self._wait_for_workers(log)
                server.send_signal(signal.SIGTERM)
                try:
                    if "granian" in command:
                        self._repeat_signal_to_workers(server)
                    server.wait(TIMEOUT_S)
                finally:
                    server.kill()  # so that a server that hangs does not fail later tests too

    @staticmethod
    def _repeat_signal_to_workers(server):
        """Send SIGTERM to the workers of granian if they have not stopped yet.

        A WSGI worker of granian 2.8 can miss a signal that arrives just after it has logged its start, even without
        zhero. Its main thread then sleeps, and runs the handler only when another signal wakes it.
        """
        with suppress(subprocess.TimeoutExpired):
            server.wait(10)
            return
        for pid in children_of(server.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    @staticmethod
    def _wait_for_workers(log: Path) -> None:
        """Wait until all workers have started, because granian hangs if it is stopped while it spawns one."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while (output := log.read_text(encoding="utf-8")).count("Started worker") < output.count("Spawning worker"):
            assert time.monotonic() < deadline_s, output
            time.sleep(0.05)

    def run(self, command: str, expected: str) -> None:
        """Run a command and check its output. If a server may still be starting, retry until the timeout."""
        command = self._localize(command).replace("ID", self._last_id)
        pattern = ".*".join(map(re.escape, self._localize(expected).split("...")))
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            done = subprocess.run(
                ["bash", "-c", command],
                cwd=self._folder,
                env=self._environment,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
            if done.returncode == 0 and re.search(pattern, done.stdout):
                break
            assert self._has_server, f"{command} -> {expected}: {done}"
            assert time.monotonic() < deadline_s, f"{command} -> {expected}: {done}"
            time.sleep(0.5)
        self._last_id = (re.findall(r"\b[0-9a-f]{32}\b", done.stdout) or [self._last_id])[-1]

    def _localize(self, text: str) -> str:
        """Replace the manual's port and addresses with a free port and loopback addresses."""
        text = text.replace(f":{DEFAULT_PORT}", f":{self._port}").replace(
            f"--port {DEFAULT_PORT}", f"--port {self._port}"
        )
        return text.replace("10.0.0.", "127.0.0.")
