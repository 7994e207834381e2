"""Run the code examples in the README and the manual exactly as they are written.

A `python` block is a complete program, and must print the text that follows `->` in its comments. A block that starts
with `# name.py` is written to that file instead, and one that starts with `# name.py (continued)` is appended to it.

Most guides show the files of an application, and leave it to a *driver* to call them and check what they do. The driver
of `docs/guides/tasks.md` is the program `manual/guides/tasks.py` in this folder. It runs in a directory with all files
of its page, and with `manual/myapp.py`, which stands for the reader's own code.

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
import shutil
import signal
import subprocess
import sys
import time
import venv
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support.manual import BLOCK, FILE, write_files
from tests.support.ports import free_port
from tests.support.processes import children_of
from tests.support.seeds import variants

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(page for page in ROOT.glob("docs/*/*.md") if page.parent.name != "internals")]
TIMEOUT_S = 60.0
SERVER = re.compile(
    r"(?:\w+=\S+ )*"
    r"(?:(uvicorn|gunicorn|hypercorn|granian|flask run|python manage.py runserver)|zhero run|python manage.py zhero)\b"
)
DJANGO_FILE = "shop/wsgi.py"
"""A section with this file runs in the project that `DJANGO_GENERATORS` create."""
DJANGO_GENERATORS = ("django-admin startproject shop .", "python manage.py startapp orders")
INSTALL_PREFIX = "pip install "
"""Commands with this prefix are skipped, because the test environment already has the packages."""
DEFAULT_PORT = "8000"
ONE_SESSION = "<!-- The examples on this page run as one session. -->"
PROGRAMS_FOLDER = Path(sys.executable).parent
DRIVERS = Path(__file__).parent / "manual"


@dataclass
class Section:
    """The code blocks under one second-level heading.

    Attributes:
        name: The test id, made from the page and the heading.
        page: The page that has the section.
        text: The Markdown of the section.
        programs: The source of each complete program.
        files: The path of each file.
        steps: Each shell command with its expected output, which may be empty.
    """

    name: str
    page: Path
    text: str
    programs: list[str] = field(default_factory=list[str])
    files: set[str] = field(default_factory=set[str])
    steps: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])


def parse_sections(page: Path) -> Iterator[Section]:
    content = page.read_text(encoding="utf-8")
    prefix = page.stem if page.parent == ROOT else f"{page.parent.name}-{page.stem}"
    for part in [content] if ONE_SESSION in content else re.split(r"^## ", content, flags=re.MULTILINE):
        heading = part.partition("\n")[0].lower()
        section = Section(f"{prefix}-{re.sub(r'[^a-z0-9]+', '_', heading).strip('_')}", page, part)
        for language, text in BLOCK.findall(part):
            named = FILE.match(text)
            if language == "sh":
                section.steps += map(parse_step, text.replace("\\\n", "").splitlines())
            elif named is not None:
                section.files.add(named[1])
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
    "frameworks-celery-setup",
    "frameworks-django-django",
    "frameworks-fastapi-fastapi",
    "frameworks-flask-flask",
    "guides-testing-local_development",
    "guides-streams-streams",
    "production-storage-backup_and_restore",
    "production-checklist-production_checklist",
    "production-dashboard-mounting_the_dashboard_in_your_application",
    "production-hosts-several_hosts",
    "start-tutorial-tutorial",
)
"""Long sessions for the release tier. In CI, `test_server_stop.py` runs each framework under a server."""

OTHER_SERVERS = {
    "fastapi-hypercorn": "hypercorn --bind 127.0.0.1:8000 --workers 2 main:app",
    "fastapi-granian": "granian --interface asgi --workers 2 main:app",
    "fastapi-gunicorn": "gunicorn --worker-class uvicorn_worker.UvicornWorker --workers 2 main:app",
    "flask-granian": "granian --interface wsgi --workers 3 app:app",
    "flask-development": "flask run --port 8000",
    "flask-preload": "gunicorn --preload --workers 3 app:app",
}
"""The servers that a framework's page mentions without showing them. Each key begins with the name of the page."""

FURTHER_STEPS = {
    "frameworks-django-django": [
        (
            "python manage.py shell -c 'from orders.tasks import *;"
            " print(render_invoice.enqueue_sync(1).result_sync())'",
            "invoice for 1999 cents",
        ),
    ],
    "frameworks-fastapi-fastapi": [("zhero history delete_drafts", "succeeded"), ("zhero search ann@", "succeeded")],
    "frameworks-flask-flask": [
        ("zhero history send_welcome", "succeeded"),
        ("ZHERO_WORKERS=0 gunicorn --workers 2 app:app", ""),
        ("curl -X POST localhost:8000/reports/july", '{"job":"..."}'),
        ("curl localhost:8000/results/ID", "reports/july.pdf"),
        ("zhero members", "0/0"),
    ],
}
"""Commands that check what a page only describes, with their output. They run at the end of the session."""

DRIVEN_PAGES = {
    f"{driver.parent.name}-{driver.stem}": ROOT / "docs" / driver.relative_to(DRIVERS).with_suffix(".md")
    for driver in sorted(DRIVERS.glob("*/*.py"))
}
CI_PAGES = [f"guides-{name}" for name in ("enqueueing", "outbox", "retries", "steps", "tasks")]
"""The pages whose drivers run in CI. The release tier runs the others."""


def expected_lines(program: str) -> list[str]:
    """Return the lines that the program's `->` comments say it prints."""
    return re.findall(r"#.*-> (.*)$", program, re.MULTILINE)


def test_every_example_program_in_the_manual_has_an_expected_output() -> None:
    assert len(PROGRAMS) >= 3
    assert [name for name, program in PROGRAMS.items() if not expected_lines(program)] == []


def test_every_file_in_the_manual_is_used_by_commands_or_a_driver() -> None:
    unused = [section for section in SECTIONS if section.files and not section.steps]
    assert [section.name for section in unused if section.page not in DRIVEN_PAGES.values()] == []


def test_further_steps_belong_to_sessions() -> None:
    assert FURTHER_STEPS.keys() <= SESSIONS.keys()


@pytest.mark.parametrize("name", variants(DRIVEN_PAGES, in_ci=CI_PAGES))
def test_application_code_works_as_documented(name: str, tmp_path: Path) -> None:
    page = DRIVEN_PAGES[name]
    write_files(page.read_text(encoding="utf-8"), tmp_path)
    shutil.copy(DRIVERS / "myapp.py", tmp_path)
    shutil.copy(DRIVERS / page.parent.name / f"{page.stem}.py", tmp_path / "driver.py")
    done = subprocess.run(
        [sys.executable, "driver.py"], cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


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
    run_session(section, [*section.steps, *FURTHER_STEPS.get(name, [])], tmp_path)


@pytest.mark.parametrize("name", variants(OTHER_SERVERS, in_ci=["fastapi-granian"]))
def test_framework_example_works_under_another_server(name: str, tmp_path: Path) -> None:
    """Run the commands of a page up to its second server, with another server in place of the first."""
    framework = name.partition("-")[0]
    section = SESSIONS[f"frameworks-{framework}-{framework}"]
    first, second, *_ = (index for index, (command, _) in enumerate(section.steps) if SERVER.match(command))
    steps = [*section.steps[:first], (OTHER_SERVERS[name], ""), *section.steps[first + 1 : second]]
    run_session(section, steps, tmp_path)


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_installed_package_runs_the_tutorial(source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install the working tree as a wheel, or the last commit from a git URL."""
    monkeypatch.delenv("PYTHONPATH", raising=False)
    environment, project = tmp_path / "venv", tmp_path / "project"
    project.mkdir()
    venv.create(environment)
    python = environment / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--quiet"]
    requirement = f"git+{ROOT.as_uri()}"
    if source == "wheel":
        subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", tmp_path, ROOT], check=True)
        (requirement,) = tmp_path.glob("zhero-*.whl")
    subprocess.run([*pip, "--python", python, "install", requirement], cwd=project, check=True)

    program = "import importlib.metadata as m; print(*m.files('zhero'), sep='\\n')"
    files = [
        Path(line) for line in subprocess.check_output([python, "-c", program], cwd=project, text=True).splitlines()
    ]
    assert {file.parts[0] for file in files if ".dist-info" not in file.parts[0]} == {"zhero", ".."}  # ../bin/zhero
    assert not [file for file in files if {"sim", "simulator", "demo"} & {*file.with_suffix("").parts}]
    static = {file.relative_to(ROOT) for file in (ROOT / "zhero/_dashboard/static").rglob("*") if file.is_file()}
    assert static
    assert static <= set(files)

    tutorial = SESSIONS["start-tutorial-tutorial"]
    run_session(tutorial, [("command -v zhero", str(environment)), *tutorial.steps], project, python.parent)


def run_session(section: Section, steps: list[tuple[str, str]], folder: Path, programs: Path = PROGRAMS_FOLDER) -> None:
    shell = Shell(folder, str(free_port()), programs)
    if DJANGO_FILE in section.files:
        for command in DJANGO_GENERATORS:
            shell.run(command, "")
    shell.write_files(section.text)
    with ExitStack() as nodes, ExitStack() as web_server:
        for command, expected in steps:
            server = SERVER.match(command)
            if server is not None:
                if server[1]:
                    web_server.close()
                (web_server if server[1] else nodes).enter_context(shell.serving(command))
            elif command and not command.startswith(INSTALL_PREFIX):
                if " --ds " in command:
                    pytest.importorskip("pytest_django")
                shell.run(command, expected)


class Shell:
    """A shell that runs the manual's commands in a temporary directory, with servers on a free port."""

    def __init__(self, folder: Path, port: str, programs: Path) -> None:
        self._folder = folder
        self._port = port
        self._last_id = "ID"
        self._has_server = False
        self._environment = {
            **{name: value for name, value in os.environ.items() if name != "ZHERO_DATA_DIR"},  # users do not set it
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
            "UVICORN_PORT": port,
            "GRANIAN_PORT": port,
            "GUNICORN_CMD_ARGS": f"--bind 127.0.0.1:{port}",
        }

    def write_files(self, markdown: str) -> None:
        shutil.copy(DRIVERS / "myapp.py", self._folder)
        write_files(self._localize(markdown), self._folder)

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
