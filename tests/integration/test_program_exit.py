"""Jobs that run while their process exits can still use thread pools and process pools."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import until_sync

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
SERVERS = {
    "gunicorn": "--bind unix:{folder}/socket wsgi",
    "granian": "--interface wsgi --uds {folder}/socket wsgi:application",
    "uwsgi": "--http-socket {folder}/socket --master --enable-threads --lazy-apps --die-on-term --module wsgi",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_job_can_use_executor_pools_after_the_script_has_ended(name, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    ran = subprocess.run([sys.executable, "-c", PROGRAMS[name]], cwd=tmp_path, capture_output=True, timeout=60)
    assert ran.returncode == 0, ran.stderr
    assert (tmp_path / "finished").exists(), ran.stderr
    assert (tmp_path / "finished").read_text() == "[1, 2, 3, 4]"


def replies(path):
    """Return whether a web server answers a request on this Unix socket."""
    with socket.socket(socket.AF_UNIX) as connection:
        if connection.connect_ex(str(path)):
            return False
        connection.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        return connection.recv(100).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("name", SERVERS)
def test_job_can_use_executor_pools_while_the_web_server_stops(name, tmp_path):
    program = Path(sys.executable).with_name(name)
    if not program.exists():
        pytest.skip(f"{name} is not installed")
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "wsgi.py").write_text("from app import *\nstart()\n")
    command = [program, *SERVERS[name].format(folder=tmp_path).split()]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.DEVNULL, start_new_session=True) as server:
        try:
            until_sync((tmp_path / "started").exists)
            # A worker installs its signal handlers after it has loaded the application, and before it replies.
            until_sync(lambda: replies(tmp_path / "socket"))
            server.terminate()
            server.wait(30)
        finally:
            if server.poll() is None:
                os.killpg(server.pid, signal.SIGKILL)
    assert (tmp_path / "finished").read_text() == "[1, 2, 3, 4]"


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
