"""Sending Celery tasks and native tasks from a process in which gevent has replaced threads with greenlets."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment, served

pytest.importorskip("gevent")
pytestmark = pytest.mark.slow

APP = """
import json, os, time, zhero, zhero.celery
from celery import Celery

app = Celery("shop", broker="zhero://", backend="file://results")
app.conf.worker_pool = "threads"

@app.task(name="double")
def double(x):
    return 2 * x

@zhero.task
def triple(x, after="."):
    while not os.path.exists(after):
        time.sleep(0.01)
    return 3 * x

def both(x):
    return [double.delay(x).get(60, interval=0.02), triple.enqueue_sync(x).result_sync(60)]

def web(environ, start_response):
    start_response("200 OK", [("content-type", "application/json")])
    return [json.dumps(both(int(environ["PATH_INFO"][1:]))).encode()]

if __name__ == "__main__":
    node = zhero.celery.node(app, [triple], workers=4)
    node.start()
    open("ready", "w").close()
    input()
"""

SENDER = """
from gevent import monkey; monkey.patch_all()
import os, gevent, pytest, zhero
from shop import both, double, triple
from zhero._api.client.session import close_sessions

assert both(1) == [2, 3]  # No other greenlet or timer keeps gevent's loop alive.
calls = [gevent.spawn(both, x) for x in range(30)]
assert [call.get() for call in calls] == [[2 * x, 3 * x] for x in range(30)]

# The job ends only if this greenlet runs while the others wait.
job = triple.enqueue_sync(5, "released")
waits = [gevent.spawn(job.result_sync), *(gevent.spawn(zhero.get_hub().result_sync, job.id) for _ in range(2))]
with pytest.raises(TimeoutError):
    job.result_sync(0.05)
with pytest.raises(gevent.Timeout), gevent.Timeout(0.05):
    zhero.get_hub().result_sync(job.id)
assert both(2) == [4, 6]
open("released", "w").close()
assert [wait.get() for wait in waits] == [15] * 3

later = double.apply_async([1], countdown=600)
later.revoke()
assert (later.state, zhero.get_hub().all_jobs_sync("double")) == ("REVOKED", {})
for refused in (lambda: next(job.follow_sync()), zhero.Client().__enter__):
    with pytest.raises(zhero.NotRunning, match="gevent"):
        refused()

# Each new session now resolves a host name, for which asyncio needs another thread.
os.environ["ZHERO_JOIN"] = zhero.get_hub().status_sync().members[0].endpoint.replace("127.0.0.1", "localhost")

def open_files():
    assert triple.enqueue_sync(1).result_sync() == 3
    close_sessions()
    return len(os.listdir("/dev/fd"))

before = open_files()
assert min([open_files() for _ in range(12)][-4:]) < before + 8
triple.on(zhero.get_hub()).enqueue_soon(7, "last")
"""

SLOW_THREAD = """
from gevent import monkey; monkey.patch_all()
import os, sys, gevent.hub, zhero._api.client.session
from shop import triple

destroy, begun = gevent.hub.Hub.destroy, []

def destroy_slowly(hub, **options):
    begun.append(hub)
    os.write(1, b"(")
    monkey.get_original("time", "sleep")(1)
    if not sys.is_finalizing():
        destroy(hub, **options)
        os.write(1, b")")

gevent.hub.Hub.destroy = destroy_slowly
triple.enqueue_sync(1)
if sys.argv[1] == "idle":
    zhero._api.client.session.IDLE_S = 0.01
    while not begun:
        gevent.sleep(0.01)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gevent")
    (folder / "shop.py").write_text(APP)
    (folder / "results").mkdir()
    options = {"cwd": folder, "env": environment(folder), "stdin": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "shop.py"], **options) as node:
        until_sync((folder / "ready").exists)
        yield folder
        node.kill()


def test_greenlets_send_and_wait_without_blocking_each_other(folder):
    options = {"cwd": folder, "env": environment(folder), "text": True, "timeout": TIMEOUT_S}
    run = subprocess.run([sys.executable, "-c", SENDER], **options, capture_output=True)
    assert (run.returncode, run.stderr) == (0, ""), run.stderr
    count = "import zhero; print(len(zhero.get_hub().all_jobs_sync(text='last')))"
    assert subprocess.check_output([sys.executable, "-c", count], **options) == "1\n"


@pytest.mark.release
@pytest.mark.parametrize("session", ["open", "idle"])
def test_exit_waits_until_the_thread_of_a_session_has_left_gevent(folder, session):
    options = {"cwd": folder, "env": environment(folder), "text": True, "timeout": TIMEOUT_S}
    output = subprocess.check_output([sys.executable, "-c", SLOW_THREAD, session], **options)
    assert output.count("(") == output.count(")") > 0


@pytest.mark.release
@pytest.mark.parametrize("options", [[], ["--preload"]])
def test_gunicorn_with_gevent_workers_sends_tasks(folder, options):
    command = ["gunicorn", "-k", "gevent", *options, "-b", "127.0.0.1:0", "shop:web"]
    with served(folder, *command) as ask, ThreadPoolExecutor(10) as pool:
        assert list(pool.map(ask, map(str, range(20)))) == [[2 * x, 3 * x] for x in range(20)]
    assert "Traceback" not in (folder / "log").read_text()
