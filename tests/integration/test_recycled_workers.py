"""Tasks that cannot restart wait in a web server whose workers are recycled and reloaded."""

import os
import signal

import pytest

from tests.support.processes import children_of
from tests.support.waiting import until_sync
from tests.support.web_server import served

pytestmark = pytest.mark.release

SHOP = """
import os, time, zhero
from pathlib import Path
from celery import Celery

app = Celery("shop", broker="zhero://")

def work(name):
    worker = os.environ["WEB_WORKER"]
    with open("started", "a") as file:
        print(name, file=file)
    # The node has one slot, so it has started this task after the one that saw it stopping.
    if Path(f"late-{worker}").exists():
        time.sleep(60)
    while not (Path(f"stopping-{worker}").exists() or Path("release").exists()):
        time.sleep(0.01)
    if Path(f"stopping-{worker}").exists():
        Path(f"late-{worker}").touch()

@app.task
def early_ack(name):
    work(name)

@zhero.task(delivery="at_most_once", executor="process")
def once(name):
    work(name)
"""
WEB = """
import json, os, threading, time, zhero.celery, shop
from pathlib import Path

os.environ["WEB_WORKER"] = str(os.getpid())
node = zhero.celery.node(shop.app, tasks=[shop.once], workers=1, drain_timeout=10)
node.start()

def watch():
    while node.state != "draining":
        time.sleep(0.01)
    Path(f"stopping-{os.getpid()}").touch()

threading.Thread(target=watch, daemon=True).start()

def application(environ, respond):
    if environ["PATH_INFO"] == "/send":
        for number in range(6):
            shop.early_ack.delay(f"celery-{number}")
            shop.once.enqueue_sync(f"native-{number}")
    respond("200 OK", [("content-type", "application/json")])
    counts = {"waiting": len(node.all_jobs_sync()), "failed": len(node.failed_jobs_sync())}
    return [json.dumps({"master": os.getppid(), "worker": os.getpid(), **counts}).encode()]
"""


def test_no_waiting_task_fails_under_max_requests_and_reloads(tmp_path, monkeypatch):
    monkeypatch.delenv("ZHERO_DATA_DIR")
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "web.py").write_text(WEB)
    (started := tmp_path / "started").touch()
    with served(tmp_path, "gunicorn", "--max-requests", "5", "-b", "127.0.0.1:0", "web") as ask:
        master = ask("send")["master"]
        for count, cause in enumerate(["requests", "reload", "requests", "reload", "requests"], 1):
            until_sync(lambda count=count: len(started.read_text().split()) >= count)
            worker = ask("")["worker"]
            if cause == "reload":
                os.kill(master, signal.SIGHUP)
                until_sync(lambda worker=worker: worker not in children_of(master))
            until_sync(lambda worker=worker: ask("")["worker"] != worker)
        (tmp_path / "release").touch()
        until_sync(lambda: len(started.read_text().split()) >= 12)
        until_sync(lambda: not ask("")["waiting"])
        assert ask("")["failed"] == 0
    assert sorted(started.read_text().split()) == [f"{kind}-{n}" for kind in ("celery", "native") for n in range(6)]
