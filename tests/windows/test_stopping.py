"""Ctrl-C, Ctrl-Break and reloads stop a node gracefully."""

from __future__ import annotations

import contextlib
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.waiting import PATIENCE_S, until_sync
from tests.windows.consoles import Console, console
from zhero._api.hosting.serving import SIGNAL_MERGE_S

pytestmark = pytest.mark.release
keys = pytest.mark.parametrize("key", ["ctrl-c", "ctrl-break"])

WORKER = """
import threading, zhero
from tests.windows import consoles, process_tasks as tasks

def node():
    consoles.imitate_ctrl_break()
    node = zhero.Node([tasks.finishes_on_request], drain_timeout=1000)
    node.start()
    threading.Thread(target=tasks.finishes_on_request.enqueue_sync).start()
    return node
"""

WAITING_SCRIPT = """
import zhero
from tests.windows import consoles, process_tasks as tasks

with consoles.running(zhero.Node([tasks.never_runs], queues={"default": 1})):
    job = tasks.never_runs.enqueue_sync()
    try:
        print("waiting")
        job.result_sync()
    except KeyboardInterrupt:
        print("interrupted")
"""

TASKS = """
import asyncio, pathlib
import zhero
from tests.windows import consoles

consoles.imitate_ctrl_break()

@zhero.task
async def report():
    print("report began")
    try:
        while not pathlib.Path("proceed").exists():
            await asyncio.sleep(0.01)
    except asyncio.CancelledError:
        print("report interrupted")
        raise
    print("report finished in", VERSION)

VERSION = "old code"
"""

PROJECT = {
    "shop/__init__.py": "",
    "shop/tasks.py": TASKS,
    "manage.py": """
import os, sys
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line(sys.argv)
""",
    "settings.py": """
SECRET_KEY, DEBUG, ROOT_URLCONF, WSGI_APPLICATION = "test", True, "urls", "wsgi.application"
INSTALLED_APPS = ["zhero.django", "shop"]
TASKS = {"default": {"BACKEND": "zhero.django.Backend"}}
import shop.tasks
""",
    "wsgi.py": """
import zhero.django
from django.core.wsgi import get_wsgi_application

application = zhero.django.wsgi(get_wsgi_application())
""",
    "asgi.py": """
import os, zhero.django
from django.core.asgi import get_asgi_application

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
application = zhero.django.asgi(get_asgi_application())
""",
    "urls.py": """
from django.http import HttpResponse
from django.urls import path
from shop.tasks import report

urlpatterns = [path("", lambda request: HttpResponse(report.enqueue_sync().id))]
""",
}

UVICORN = """
import os, signal, sys, uvicorn
from tests.windows import consoles

consoles.imitate_ctrl_break()
if sys.platform == "win32":
    # uvicorn sends Ctrl-C to a process that leads no group. Windows then signals the whole console, but Wine nobody.
    kill = os.kill
    os.kill = lambda pid, number: kill(0 if number == signal.CTRL_C_EVENT else pid, number)
uvicorn.main()
"""


@keys
def test_worker_lets_a_process_job_finish(key: str) -> None:
    Path("worker.py").write_text(WORKER)
    with console("-m", "zhero", "run", "worker:node") as worker:
        until_sync(Path("began").exists)
        worker.press(key)
        worker.wait_for("draining")
        Path("proceed").touch()
        assert worker.process.wait(PATIENCE_S) == 0
    assert Path("finished").exists()


def test_second_ctrl_c_interrupts_the_job() -> None:
    Path("worker.py").write_text(WORKER)
    with console("-m", "zhero", "run", "worker:node") as worker:
        until_sync(Path("began").exists)
        worker.press("ctrl-c")
        worker.wait_for("draining")
        time.sleep(SIGNAL_MERGE_S)
        worker.press("ctrl-c")
        assert worker.process.wait(PATIENCE_S) == 1
        assert "lost at shutdown: 1" in worker.output


def test_ctrl_c_ends_the_wait_for_a_result() -> None:
    with console("-c", WAITING_SCRIPT) as script:
        script.wait_for("waiting")
        script.press("ctrl-c")
        script.wait_for("interrupted")
        script.process.wait(PATIENCE_S)


# --- development servers ----------------------------------------------------------------------------------------------

Server = Callable[[], contextlib.AbstractContextManager[Console]]


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture(params=["runserver", "uvicorn"])
def server(request: pytest.FixtureRequest, port: int, monkeypatch: pytest.MonkeyPatch) -> Server:
    """Create a project with a journal, and return a function that runs its development server."""
    pytest.importorskip("django")
    monkeypatch.setenv("ZHERO_DATA_DIR", "auto")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    Path("shop").mkdir()
    for name, text in PROJECT.items():
        Path(name).write_text(text)
    if request.param == "runserver":
        return lambda: console("manage.py", "runserver", str(port))
    pytest.importorskip("uvicorn")
    return lambda: console("-c", UVICORN, "asgi:application", "--reload", "--port", str(port))


def start_report(program: Console, port: int) -> None:
    def request() -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError), opener.open(f"http://127.0.0.1:{port}/", timeout=PATIENCE_S):
            return True
        return False

    until_sync(request, timeout_s=4 * PATIENCE_S)  # Under Wine, a reloader and its server start slowly.
    program.wait_for("report began")


def test_reload_runs_the_interrupted_job_with_the_new_code(server: Server, port: int) -> None:
    with server() as program:
        start_report(program, port)

        def has_noticed() -> bool:  # The reloader may not be watching yet.
            Path("shop/tasks.py").write_text(TASKS.replace("old code", "new code"))
            time.sleep(0.5)
            return "eloading" in program.output.partition("report began")[2]

        until_sync(has_noticed)
        program.wait_for("report began", 2)
        assert "report interrupted" in program.output
        Path("proceed").touch()
        program.wait_for("report finished in new code")


@keys
def test_stop_of_the_server_interrupts_the_job_and_keeps_it(server: Server, port: int, key: str) -> None:
    with server() as program:
        start_report(program, port)
        program.press(key)
        program.wait_for("report interrupted")
        program.process.wait(PATIENCE_S)
    Path("ctrl-break").unlink(missing_ok=True)
    Path("proceed").touch()
    with server() as program:
        program.wait_for("report finished in old code")
