"""A reload of a web server whose node has a fixed port in `advertise`. The new worker needs the port of the old one."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.waiting import until_sync
from tests.support.web_server import served

pytestmark = pytest.mark.slow

WEB = """
import os, time, flask, zhero, zhero.flask
from pathlib import Path

@zhero.task
def hold():
    Path("holding").touch()
    while not Path("release").exists():
        time.sleep(0.01)

@zhero.task(frequency="100ms")
def tick():
    Path(f"tick-{{os.getpid()}}").touch()

app = flask.Flask(__name__)
zhero.flask.Zhero(app, [hold, tick], bind="{address}", advertise="{address}", profile="fast")

@app.get("/hold")
def start_holding():
    hold.enqueue_sync()
    return {{"master": os.getppid()}}
"""


def test_new_worker_starts_its_node_without_a_request(tmp_path: Path) -> None:
    (tmp_path / "web.py").write_text(WEB.format(address=f"tcp://127.0.0.1:{free_port()}"))
    log = tmp_path / "log"
    with served(tmp_path, "gunicorn", "-b", "127.0.0.1:0", "web:app") as ask:
        master = ask("hold")["master"]
        try:
            until_sync((tmp_path / "holding").exists)
            os.kill(master, signal.SIGHUP)
            until_sync(lambda: " in use" in log.read_text())
        finally:
            (tmp_path / "release").touch()
        worker = log.read_text().rpartition("Booting worker with pid: ")[2].split()[0]
        until_sync((tmp_path / f"tick-{worker}").exists)
