"""Reloads and Ctrl-C under the real development servers, while jobs are running."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment

pytestmark = pytest.mark.slow

JOBS = """
import asyncio, os, subprocess, time, zhero

VERSION = 1
SECONDS = float(os.environ.get("JOB_SECONDS", 20))  # The default `drain_timeout` would let such a job finish.

def note(kind, event):
    with open("events", "a") as file:
        file.write(f"{kind} {event} version={VERSION} tries={zhero.current().tries}\\n")

def work(kind):
    note(kind, "started")
    time.sleep(SECONDS)
    note(kind, "finished")

@zhero.task
async def coroutine():
    await asyncio.to_thread(work, "coroutine")

@zhero.task
def thread():
    work("thread")

@zhero.task(executor="process")
def process():
    work("process")

@zhero.task(delivery="at_most_once")
def once():
    work("once")

@zhero.task(delivery="at_most_once")
def brief():
    note("brief", "started")
    time.sleep(3)
    note("brief", "finished")

@zhero.task
def command():
    script = f"echo command started version=1 tries={zhero.current().tries} >> events; exec sleep 20"
    subprocess.run(["sh", "-c", script], check=True)

@zhero.task
def crash():
    note("crash", "started")
    time.sleep(0.2)
    os._exit(1)

TASKS = [coroutine, thread, process, once, brief, command, crash]

def enqueue(tasks):
    if not os.path.exists("events"):
        for kind in os.environ["KINDS"].split():
            tasks[kind]()

def enqueue_native():
    enqueue({task.name: task.enqueue_soon for task in TASKS})
"""
SETTINGS = """
SECRET_KEY, DEBUG, ROOT_URLCONF, WSGI_APPLICATION = "x", True, "urls", "wsgi.application"
TASKS = {"default": {"BACKEND": "zhero.django.Backend"}}
"""
FLASK = """
import os, threading, time, flask, jobs, zhero.flask
app = flask.Flask(__name__)
node = zhero.flask.Zhero(app, tasks=jobs.TASKS).node

def enqueue():
    while node.state != "running":
        time.sleep(0.05)
    jobs.enqueue_native()

threading.Thread(target=enqueue, daemon=True).start()
"""
FASTAPI = """
import contextlib, fastapi, jobs, zhero.fastapi

@contextlib.asynccontextmanager
async def lifespan(app):
    async with zhero.fastapi.lifespan(jobs.TASKS)(app):
        jobs.enqueue_native()
        yield

app = fastapi.FastAPI(lifespan=lifespan)
"""
BACKEND = {
    "settings.py": SETTINGS,
    "urls.py": """
import asyncio, jobs
from django.tasks import task
urlpatterns = []

@task
def thread():
    jobs.work("thread")

@task
async def coroutine():
    jobs.note("coroutine", "started")
    await asyncio.sleep(jobs.SECONDS)
    jobs.note("coroutine", "finished")
""",
    "wsgi.py": """
import jobs, urls, zhero.django
from django.core.wsgi import get_wsgi_application
application = zhero.django.wsgi(get_wsgi_application())
jobs.enqueue({"thread": urls.thread.enqueue, "coroutine": urls.coroutine.enqueue})
""",
}
"""A project whose auto-reloader never imports zhero, and therefore kills the server soon after Ctrl-C."""
NATIVE = {
    "settings.py": SETTINGS.partition("TASKS")[0] + 'INSTALLED_APPS = ["zhero.django"]\n',
    "urls.py": "urlpatterns = []\n",
    "wsgi.py": """
import jobs, zhero
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
zhero.Node(tasks=jobs.TASKS).start()
jobs.enqueue_native()
""",
}
ALL_KINDS = "coroutine thread process"
SERVERS = {
    "runserver with the backend": ("django runserver {port}", BACKEND, "coroutine thread"),
    "runserver": ("django runserver {port}", NATIVE, ALL_KINDS),
    "runserver --noreload": ("django runserver --noreload {port}", NATIVE, ALL_KINDS),
    "uvicorn --reload": ("uvicorn --reload --port {port} app:app", {"app.py": FASTAPI}, ALL_KINDS),
    "fastapi dev": ("fastapi dev --port {port} app.py", {"app.py": FASTAPI}, ALL_KINDS),
    "flask run --debug": ("flask run --debug --port {port}", {"app.py": FLASK}, ALL_KINDS),
    "uvicorn": ("uvicorn --port {port} app:app", {"app.py": FASTAPI}, ALL_KINDS),
}


class Project:
    """An application in a folder, and the server that runs it."""

    def __init__(self, folder: Path, server: str, **variables: str) -> None:
        self.folder = folder
        self.command, files, kinds = SERVERS[server]
        if server == "fastapi dev":
            pytest.importorskip("fastapi_cli")
        for name, text in {"zhero.toml": "", "jobs.py": JOBS, **files}.items():
            (folder / name).write_text(text)
        self.variables = {
            **environment(folder),
            "DJANGO_SETTINGS_MODULE": "settings",
            "ZHERO_CRASH_DELAY": "1h",  # After two deaths, a job would not start again during the test.
            "ZHERO_DATA_DIR": "",
            "KINDS": kinds,
            **variables,
        }
        self.kinds = self.variables["KINDS"].split()

    @contextlib.contextmanager
    def serve(self) -> Iterator[subprocess.Popen[bytes]]:
        with (self.folder / "log").open("a") as log:
            server = subprocess.Popen(
                [sys.executable, "-m", *self.command.format(port=free_port()).split()],
                cwd=self.folder,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # A background shell ignores it.
            )
        try:
            yield server
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
            print(self.read("log"), self.read("events"))

    def read(self, name: str) -> str:
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def have_started(self, version: int, times: int = 1) -> bool:
        events = self.read("events")
        return all(events.count(f"{kind} started version={version} tries=1") >= times for kind in self.kinds)

    def save_until_reloaded(self) -> None:
        """Change the code. Repeat that, because a reloader misses a change that precedes its first scan."""
        saved_at = 0.0

        def is_reloading() -> bool:
            nonlocal saved_at
            if "reloading" in self.read("log").lower():
                return True
            if time.monotonic() - saved_at > 1.5:
                (self.folder / "jobs.py").write_text(JOBS.replace("VERSION = 1", "VERSION = 2  # edited"))
                saved_at = time.monotonic()
            return False

        until_sync(is_reloading)

    def press_ctrl_c(self, server: subprocess.Popen[bytes]) -> None:
        """Send SIGINT to all processes of the server, as a terminal does, and wait until it has exited."""
        if self.command.startswith(("uvicorn --reload", "fastapi dev")):
            # The reloader reacts with a SIGTERM for its worker. If uvicorn handles that signal first, it takes the
            # SIGINT for a second Ctrl-C, and exits without the application's shutdown.
            shutdowns = self.read("log").count("Shutting down")
            server.send_signal(signal.SIGSTOP)
            os.killpg(server.pid, signal.SIGINT)
            until_sync(lambda: self.read("log").count("Shutting down") > shutdowns)
            server.send_signal(signal.SIGCONT)
        else:
            os.killpg(server.pid, signal.SIGINT)
        server.wait(TIMEOUT_S)


@pytest.mark.parametrize(
    "server",
    [
        "runserver with the backend",
        *(pytest.param(name, marks=pytest.mark.release) for name in [*SERVERS][1:-1]),
    ],
)
def test_jobs_continue_with_the_new_code_after_a_reload_and_ctrl_c(server: str, tmp_path: Path) -> None:
    project = Project(tmp_path, server)
    reloads = "--noreload" not in server
    version = 2 if reloads else 1
    with project.serve() as process:
        until_sync(lambda: project.have_started(1))
        if reloads:
            project.save_until_reloaded()
            until_sync(lambda: project.have_started(2))
        project.press_ctrl_c(process)
    for _ in range(2):
        starts = project.read("events").count(f"thread started version={version}")
        with project.serve() as process:
            until_sync(lambda starts=starts: project.have_started(version, starts + 1))
            project.press_ctrl_c(process)
    assert "finished" not in project.read("events")
    assert not any(line.startswith(("! ", "Traceback")) for line in project.read("log").splitlines())


@pytest.mark.release
@pytest.mark.parametrize(
    ("server", "variables"),
    [
        ("flask run --debug", {"KINDS": "once"}),
        pytest.param("runserver", {"KINDS": "once"}, marks=pytest.mark.release),
        pytest.param("runserver", {"ZHERO_DRAIN_TIMEOUT": "20"}, marks=pytest.mark.release),
        pytest.param("uvicorn --reload", {"ZHERO_DRAIN_TIMEOUT": "20"}, marks=pytest.mark.release),
        pytest.param("uvicorn", {}, marks=pytest.mark.release),
    ],
    ids=str,
)
def test_ctrl_c_lets_jobs_finish_where_the_short_drain_does_not_apply(
    server: str, variables: dict[str, str], tmp_path: Path
) -> None:
    project = Project(tmp_path, server, JOB_SECONDS="2", **variables)
    with project.serve() as process:
        until_sync(lambda: project.have_started(1))
        project.press_ctrl_c(process)
    assert project.read("events").count("finished") == len(project.kinds)


@pytest.mark.release
def test_short_drain_follows_the_last_at_most_once_job(tmp_path: Path) -> None:
    project = Project(tmp_path, "uvicorn --reload", KINDS="brief thread")
    with project.serve() as process:
        until_sync(lambda: project.have_started(1))
        project.press_ctrl_c(process)
    assert [line.split()[0] for line in project.read("events").splitlines() if "finished" in line] == ["brief"]


@pytest.mark.release
def test_job_whose_command_receives_ctrl_c_runs_again(tmp_path: Path) -> None:
    project = Project(tmp_path, "uvicorn --reload", KINDS="command")
    for times in (1, 2):
        with project.serve() as process:
            until_sync(lambda times=times: project.have_started(1, times))
            project.press_ctrl_c(process)
    assert not any(word in project.read("log") for word in ("! ", "Error"))


@pytest.mark.release
def test_sigterm_for_the_reloader_alone_stops_the_server_gracefully(tmp_path: Path) -> None:
    project = Project(tmp_path, "runserver", JOB_SECONDS="2", KINDS="once")
    with project.serve() as process:
        until_sync(lambda: project.have_started(1))
        process.terminate()
        process.wait(TIMEOUT_S)
    assert "once finished" in project.read("events")


@pytest.mark.release
def test_job_that_crashes_the_server_still_waits_and_shows_why(tmp_path: Path) -> None:
    project = Project(tmp_path, "runserver", KINDS="crash")
    for _ in range(2):
        with project.serve() as process:
            process.wait(TIMEOUT_S)

    def list_jobs() -> str:
        command = [sys.executable, "-m", "zhero", "jobs"]
        return subprocess.run(command, cwd=tmp_path, env=project.variables, capture_output=True, text=True).stdout

    with project.serve():
        until_sync(lambda: "several nodes have died while running it" in list_jobs())
    assert project.read("events").count("crash started") == 2
