"""A web server starts its node at boot. When it stops, running jobs finish and waiting jobs stay in the journal."""

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, UWSGI_GRACEFUL_STOP, environment

pytestmark = pytest.mark.slow

BACKLOG = 20
TASKS = f"""
import os, pathlib, time, zhero

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

@zhero.task
def waiting(number: int) -> None:
    note(f"waiting {{number}} attempt {{zhero.current().attempt}}")

@zhero.task(frequency="1h", run_on_start=True)
def running() -> None:
    if not pathlib.Path("notes").exists():
        for number in range({BACKLOG}):
            waiting.enqueue_sync(number)
        note("started")
        while zhero.current().node.state == "running":
            time.sleep(0.01)
        time.sleep(0.3)
        note("finished")
"""
DJANGO = """
import django.conf, zhero.django
django.conf.settings.configure(INSTALLED_APPS=["shop"], TASKS={{"default": {{"BACKEND": "zhero.django.Backend"}}}})
from django.core.{0} import get_{0}_application
app = zhero.django.{0}(get_{0}_application())
"""
APPLICATIONS = {
    "flask": "import flask, zhero.flask\napp = flask.Flask('app')\nzhero.flask.Zhero(app, tasks=tasks)",
    "flask as asgi": "import asgiref.wsgi, flask, zhero.flask\nsite = flask.Flask('app')\n"
    "zhero.flask.Zhero(site, tasks=tasks)\napp = asgiref.wsgi.WsgiToAsgi(site)",
    "fastapi": "import fastapi, zhero.fastapi\napp = fastapi.FastAPI(lifespan=zhero.fastapi.lifespan(tasks=tasks))",
    "django": DJANGO.format("wsgi"),
    "django as asgi": DJANGO.format("asgi"),
    "plain wsgi": "import zhero\nzhero.Node(tasks).start()\ndef app(environ, start): ...",
    "starlette": "import contextlib, starlette.applications, zhero\n@contextlib.asynccontextmanager\n"
    "async def lifespan(app):\n    async with zhero.Node(tasks):\n        yield\n"
    "app = starlette.applications.Starlette(lifespan=lifespan)",
    "worker": "import zhero\nzhero.run(zhero.Node(tasks))",
}
GUNICORN, UVICORN = "gunicorn --bind 127.0.0.1:{port} app:app", "uvicorn --port {port} app:app"
UWSGI = f"uwsgi --http-socket 127.0.0.1:{{port}} --master --enable-threads --module app:app {UWSGI_GRACEFUL_STOP}"
CASES = [
    ("flask", GUNICORN),
    ("flask", f"{GUNICORN} --preload"),
    ("flask", f"{UVICORN} --interface wsgi"),
    ("flask", "hypercorn --bind 127.0.0.1:{port} app:app"),
    ("flask", "granian --interface wsgi --port {port} app:app"),
    ("flask", UWSGI),
    ("flask as asgi", UVICORN),
    ("flask as asgi", f"{GUNICORN} -k asgi"),
    ("flask as asgi", f"{GUNICORN} -k asgi --preload"),
    ("flask as asgi", f"{GUNICORN} -k uvicorn_worker.UvicornWorker"),
    ("fastapi", UVICORN),
    ("fastapi", f"{GUNICORN} -k uvicorn_worker.UvicornWorker"),
    ("django", GUNICORN),
    ("django", f"{UVICORN} --interface wsgi"),
    ("django as asgi", UVICORN),
    ("plain wsgi", GUNICORN),
    ("starlette", UVICORN),
    ("starlette", "python -c 'import uvicorn; uvicorn.run(\"app:app\", port={port})'"),
    ("worker", "python app.py"),
]
IN_CI = [("flask", f"{UVICORN} --interface wsgi"), ("fastapi", UVICORN), ("django", GUNICORN)]


def write_application(folder, tasks, application):
    (folder / "shop").mkdir()
    (folder / "shop" / "__init__.py").touch()
    (folder / "shop" / "tasks.py").write_text(tasks)
    (folder / "app.py").write_text(f"from shop import tasks\n{APPLICATIONS[application]}")


@contextlib.contextmanager
def serving(folder, command):
    name, *arguments = shlex.split(command.format(port=free_port()))
    program = Path(sys.executable).with_name(name)
    if not program.exists():
        pytest.skip(f"{name} is not installed")
    variables = environment(folder) | {"ZHERO_CLUSTER": "shop", "ZHERO_WORKERS": "1", "ZHERO_DURABLE_DISK": "1"}
    del variables[
        "ZHERO_DATA_DIR"
    ]  # The default journal, which also counts as durable if the tests run in a container.
    with subprocess.Popen(
        [program, *arguments], cwd=folder, env=variables, stdin=subprocess.DEVNULL, start_new_session=True
    ) as server:
        try:
            yield server
            server.terminate()
            server.wait(TIMEOUT_S)
        finally:
            if server.poll() is None:
                os.killpg(server.pid, signal.SIGKILL)


@pytest.mark.parametrize(("application", "command"), variants(CASES, in_ci=IN_CI))
def test_stop_finishes_the_running_job_and_keeps_the_backlog(tmp_path, capfd, application, command):
    write_application(tmp_path, TASKS, application)

    def notes():
        return (tmp_path / "notes").read_text().splitlines() if (tmp_path / "notes").exists() else []

    with serving(tmp_path, command):
        until_sync(notes)
    assert notes() == ["started", "finished"]
    with serving(tmp_path, command):
        until_sync(lambda: len(notes()) == 2 + BACKLOG)
    assert notes()[2:] == [f"waiting {number} attempt 1" for number in range(BACKLOG)]
    assert [line for line in capfd.readouterr().err.splitlines() if line.startswith("! ")] == []


@pytest.mark.parametrize("application", variants(["flask", "fastapi", "django as asgi"], in_ci=["fastapi"]))
def test_worker_of_hypercorn_drains_on_sigterm(tmp_path, capfd, application):
    # In a graceful stop, hypercorn sends that signal to all workers as soon as one has exited.
    write_application(tmp_path, TASKS.replace('note("started")', "note(os.getpid())"), application)
    notes = tmp_path / "notes"
    with serving(tmp_path, "hypercorn --bind 127.0.0.1:{port} app:app") as server:
        worker = int(until_sync(lambda: notes.exists() and notes.read_text()))
        os.kill(worker, signal.SIGTERM)
        server.wait(TIMEOUT_S)  # A signal while hypercorn stops by itself can deadlock it on its own lock.
    assert notes.read_text().split() == [str(worker), "finished"]
    assert "! " not in capfd.readouterr().err


@pytest.mark.release
def test_django_under_a_server_without_lifespan_starts_at_the_first_request_and_drains(tmp_path):
    write_application(tmp_path, TASKS, "django as asgi")
    port, notes = free_port(), tmp_path / "notes"

    def has_sent_request():
        with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\nHost: localhost\r\n\r\n")
            return connection.recv(1)

    with serving(tmp_path, f"uvicorn --lifespan off --port {port} app:app"):
        until_sync(has_sent_request)
        until_sync(notes.exists)
    assert notes.read_text().split() == ["started", "finished"]
