"""Tests of `--reload`, with real processes and real edits."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.processes import children_of, is_gone
from tests.support.waiting import PATIENCE_S, until_sync

# A job runs until the helper module lets it finish, so it is running or waiting at every restart.
WORK = """
import os, time
import helper

def work(name):
    with open("started", "a") as file:
        print(name, os.getpid(), helper.VERSION, file=file)
    while helper.VERSION < 3:
        time.sleep(0.05)
    with open("finished", "a") as file:
        print(name, helper.VERSION, file=file)
"""
NATIVE = """
import zhero
import work

@zhero.task(executor="{}")
def job(name: str) -> None:
    work.work(name)
"""
CELERY = """
from celery import Celery
import work

app = Celery("shop", broker="zhero://")

@app.task(acks_late=True)
def job(name):
    work.work(name)
"""
SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["zhero.django", "shop"]
TASKS = {"default": {"BACKEND": "zhero.django.Backend"}}
"""
MANAGE = """
import sys
from django.core.management import execute_from_command_line
execute_from_command_line(sys.argv)
"""
RUN = ["-m", "zhero", "run"]
WAYS = {
    "folder": ({"tasks/jobs.py": NATIVE.format("thread")}, RUN, "from tasks.jobs import job; send = job.enqueue_sync"),
    "node": (
        {"app.py": NATIVE.format("process") + "node = zhero.Node([job])"},
        [*RUN, "app:node"],
        "from app import job; send = job.enqueue_sync",
    ),
    "celery": ({"app.py": CELERY}, [*RUN, "--celery", "app"], "from app import job; send = job.delay"),
    "django": (
        {
            "settings.py": SETTINGS,
            "manage.py": MANAGE,
            "shop/__init__.py": "",
            "shop/tasks.py": NATIVE.format("thread"),
        },
        ["manage.py", "zhero"],
        "import django; django.setup(); from shop.tasks import job; send = job.enqueue_sync",
    ),
}


def lines(file: Path) -> list[str]:
    return file.read_text().splitlines() if file.exists() else []


def descendants(pid: int) -> set[int]:
    return {found for child in children_of(pid) for found in (child, *descendants(child))}


@contextlib.contextmanager
def reloading(way: str, project: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[subprocess.Popen[bytes]]:
    files, command, _ = WAYS[way]
    common = {"zhero.toml": 'durability = "process"\nworkers = 1', "work.py": WORK, "helper.py": "VERSION = 1"}
    for name, text in {**common, **files}.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    monkeypatch.chdir(project)
    monkeypatch.delenv("ZHERO_DATA_DIR")
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    if way == "django":
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    with (project / "log").open("wb") as log:
        arguments = [sys.executable, *command, "--reload"]
        process = subprocess.Popen(arguments, stdout=log, stderr=log, start_new_session=True)
    try:
        until_sync(lambda: [*Path(os.environ["ZHERO_RUNTIME_DIR"]).glob("*/*.json")], "the node did not start")
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print((project / "log").read_text())


def enqueue(way: str, *names: str) -> None:
    subprocess.run([sys.executable, "-c", f"{WAYS[way][2]}; [*map(send, {names})]"], check=True, timeout=PATIENCE_S)


def edit_helper(text: str) -> None:
    """Keep the modification time, as two edits within one second do for Python's bytecode cache."""
    before = os.stat("helper.py")
    Path("edited").write_text(text)
    os.utime("edited", ns=(before.st_atime_ns, before.st_mtime_ns))
    os.replace("edited", "helper.py")


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
def test_edit_restarts_the_process_and_keeps_its_jobs(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, log = tmp_path / "started", tmp_path / "log"
    with reloading(way, tmp_path, monkeypatch) as process:
        enqueue(way, "a", "b")
        until_sync(lambda: lines(started))
        earlier = descendants(process.pid)
        edit_helper("VERSION = 2")
        until_sync(lambda: lines(started)[-1].endswith(" 2"), "the edited helper is not used")
        edit_helper("VERSION = (")
        until_sync(lambda: "after the next edit" in log.read_text())
        assert "SyntaxError" in log.read_text()
        edit_helper("VERSION = 3")
        until_sync(lambda: sorted(lines(tmp_path / "finished")) == ["a 3", "b 3"])
        assert log.read_text().count("restarting") == 3  # The journal, the log and the jobs' files restart nothing.
        earlier |= descendants(process.pid)
        process.terminate()
        assert process.wait(PATIENCE_S) == 0
        until_sync(lambda: all(map(is_gone, earlier)))


@pytest.mark.parametrize(
    "way", [pytest.param(way, marks=pytest.mark.slow if way == "folder" else pytest.mark.release) for way in WAYS]
)
def test_ctrl_c_during_a_job_leaves_no_process(way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with reloading(way, tmp_path, monkeypatch) as process:
        enqueue(way, "a")
        until_sync(lambda: lines(tmp_path / "started"))
        earlier = descendants(process.pid)
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(PATIENCE_S) == 0
        until_sync(lambda: all(map(is_gone, earlier)))
        assert "Traceback" not in (tmp_path / "log").read_text()
