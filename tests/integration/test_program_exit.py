"""Jobs that run while their process exits can still use thread pools and process pools."""

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.seeds import variants
from tests.support.waiting import until_sync
from tests.support.web_server import UWSGI_GRACEFUL_STOP

pytestmark = pytest.mark.slow

APP = """
import asyncio, os, pathlib, threading, time
import zhero

@zhero.task
def upload() -> None:
    pathlib.Path("started").touch()
    while node.state == "running":
        time.sleep(0.01)
    from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
    with ThreadPoolExecutor() as threads, ProcessPoolExecutor(1) as processes:
        results = [threads.submit(abs, -1).result(), processes.submit(abs, -2).result()]
    results.append(asyncio.run(asyncio.to_thread(abs, -3)))
    from asgiref.sync import async_to_sync
    results.append(async_to_sync(asyncio.sleep)(0, 4))
    pathlib.Path("finished").write_text(str(results))

node = zhero.Node(tasks=[upload], drain_timeout=20)

def application(environ, start_response):
    pathlib.Path("in-request").touch()
    time.sleep(1)
    start_response("200 OK", [])
    return []

def start():
    node.start()
    upload.enqueue_soon().wait_accepted(10)
    while not os.path.exists("started"):
        time.sleep(0.01)
"""
POOL = "from concurrent.futures import ThreadPoolExecutor; pool = ThreadPoolExecutor(); pool.submit(int); "
PROGRAMS = {
    "pools imported by the job": "import app; app.start()",
    "pool imported first": POOL + "import app; app.start()",
    "pool imported last": "import app; app.start(); " + POOL,
    "enqueued by a pool": POOL
    + "import app, time; app.node.start(); pool.submit(lambda: (time.sleep(1), app.start()))",
    "enqueued after the main thread": "import app, threading as t; app.node.start(); "
    "t.Thread(target=lambda: (t.main_thread().join(), app.start())).start()",
    "multiprocessing child": "import app, multiprocessing as m; p = m.Process(target=app.start); p.start(); p.join()",
}
UWSGI = "uwsgi --http-socket {socket} --master --enable-threads --lazy-apps --die-on-term --module wsgi"
SERVERS = {
    "gunicorn": "gunicorn --bind unix:{socket} wsgi",
    "granian": "granian --interface wsgi --uds {socket} wsgi:application",
    "uwsgi": f"{UWSGI} {UWSGI_GRACEFUL_STOP}",
    "uwsgi with threads": f"{UWSGI} {UWSGI_GRACEFUL_STOP} --threads 2",
}
UWSGI_WARNING = "! uWSGI does not stop gracefully"


@pytest.mark.parametrize("name", variants(PROGRAMS, in_ci=["pools imported by the job"]))
def test_job_can_use_executor_pools_after_the_script_has_ended(name, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    ran = subprocess.run([sys.executable, "-c", PROGRAMS[name]], cwd=tmp_path, capture_output=True, timeout=60)
    assert ran.returncode == 0, ran.stderr
    assert (tmp_path / "finished").exists(), ran.stderr
    assert (tmp_path / "finished").read_text() == "[1, 2, 3, 4]"


SLOW_JOB = """
import asyncio, threading, zhero
from concurrent.futures import ThreadPoolExecutor, thread

@zhero.task
async def report() -> None:
    while node.state == "running":
        await asyncio.sleep(0.01)
    print("finished")

original = threading._shutdown
pool = ThreadPoolExecutor()
pool.submit(int).result()
node = zhero.Node(tasks=[report])
node.start()
report.enqueue_sync()
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ("threading._shutdown = original", "still running after the program's threads have ended"),
        ("del thread._worker", "concurrent.futures.thread._worker"),
    ],
)
def test_changed_internals_of_python_cause_a_warning_and_the_node_still_drains(change, warning, tmp_path):
    ran = subprocess.run([sys.executable, "-c", SLOW_JOB + change], cwd=tmp_path, capture_output=True, timeout=60)
    assert (ran.returncode, ran.stdout) == (0, b"finished\n"), ran.stderr
    assert warning in ran.stderr.decode()


@contextlib.contextmanager
def serving_a_request(command, folder):
    """Start a web server, and yield its process while the worker runs a job and handles a request."""
    address = str(folder / "socket")
    name, *arguments = shlex.split(command.format(socket=address))
    program = Path(sys.executable).with_name(name)
    if not program.exists():
        pytest.skip(f"{name} is not installed")
    (folder / "app.py").write_text(APP)
    (folder / "wsgi.py").write_text("from app import *\nstart()\n")
    with (
        subprocess.Popen([program, *arguments], cwd=folder, stdin=subprocess.DEVNULL, start_new_session=True) as server,
        socket.socket(socket.AF_UNIX) as connection,
    ):
        try:
            until_sync(lambda: connection.connect_ex(address) == 0)
            connection.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            # A worker starts the job and installs its signal handlers before it accepts a request.
            until_sync((folder / "in-request").exists)
            yield server
        finally:
            if server.poll() is None:
                os.killpg(server.pid, signal.SIGKILL)


@pytest.mark.parametrize("name", variants(SERVERS, in_ci=SERVERS.keys() - {"granian"}))
def test_job_can_use_executor_pools_while_the_web_server_stops(name, tmp_path, capfd):
    with serving_a_request(SERVERS[name], tmp_path) as server:
        server.terminate()
        server.wait(30)
    assert (tmp_path / "finished").read_text() == "[1, 2, 3, 4]"
    assert UWSGI_WARNING not in capfd.readouterr().err


@pytest.mark.release
def test_node_warns_if_uwsgi_would_kill_its_jobs_on_sigterm(tmp_path, capfd):
    with serving_a_request(UWSGI, tmp_path):
        (warning,) = [line for line in capfd.readouterr().err.splitlines() if UWSGI_WARNING in line]
    assert UWSGI_GRACEFUL_STOP in warning


@pytest.mark.release
def test_job_runs_in_a_child_process_after_the_working_directory_is_deleted(tmp_path):
    (tmp_path / "release").mkdir()
    (tmp_path / "jobs.py").write_text("import zhero\n@zhero.task(executor='process')\ndef answer(): return 42\n")
    program = """
import os, sys, zhero
sys.path.append(os.path.dirname(os.getcwd()))
from jobs import answer
node = zhero.Node(tasks=[answer])
node.start()
os.rmdir(os.getcwd())
print(node.result_sync(node.enqueue_sync(answer).id, timeout=30))
"""
    ran = subprocess.run([sys.executable, "-c", program], cwd=tmp_path / "release", capture_output=True, timeout=60)
    assert ran.stdout == b"42\n", ran.stderr
