"""Under a real web server, a full or failing disk loses no accepted job, and the site stays up."""

from __future__ import annotations

import os
import resource
import shutil
import signal
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.processes import children_of
from tests.support.volumes import small_volumes
from tests.support.waiting import until_sync
from tests.support.web_server import environment

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.timeout(400)]

TASKS = """
import os, zhero

@zhero.task
def record(number: int, padding: bytes) -> None:
    os.mkdir(f"runs/{number}-{os.urandom(4).hex()}")  # A limit on the size of files does not prevent this.

def answer(number):
    try:
        record.options(run_in=number % 3).enqueue_sync(number, os.urandom(5_000))
    except zhero.QueueFull:
        return "refused"
    except (zhero.NotAccepted, zhero.NotReached):
        return "unknown"
    return "accepted"
"""
FLASK = """
import flask, zhero.flask
app = flask.Flask(__name__)
zhero.flask.Zhero(app, tasks=[record])
app.get("/page", endpoint="page")(lambda: "page")
app.get("/enqueue/<int:number>")(answer)
"""
FASTAPI = """
import fastapi, zhero.fastapi
app = fastapi.FastAPI(lifespan=zhero.fastapi.lifespan([record]))
text = fastapi.responses.PlainTextResponse
app.get("/page", response_class=text)(lambda: "page")

@app.get("/enqueue/{number}", response_class=text)
def enqueue(number: int):
    return answer(number)
"""
SERVERS = {
    "gunicorn": (FLASK, "gunicorn -w 2 --threads 4 -b 127.0.0.1:{port} web:app"),
    "uvicorn": (FASTAPI, "uvicorn --workers 2 --timeout-worker-healthcheck 60 --no-access-log --port {port} web:app"),
}


@contextmanager
def full_disk(volume: Path, master: int):
    for reserve in volume.rglob("reserve"):
        reserve.unlink()
    with suppress(OSError):
        (volume / "other").write_bytes(bytes(shutil.disk_usage(volume).total))
    yield
    (volume / "other").unlink()


@contextmanager
def failing_disk(volume: Path, master: int):
    def limit(size: int) -> None:
        for pid in (master, *children_of(master)):
            with suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))

    limit(2_000)
    yield
    limit(resource.RLIM_INFINITY)


@pytest.mark.parametrize("fault", [full_disk, failing_disk])
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("event", ["none", "kill", "reload"])
def test_site_stays_up_and_recovers(tmp_path: Path, monkeypatch, server: str, fault, event: str) -> None:
    monkeypatch.delenv("ZHERO_DATA_DIR")
    (source, command), port = SERVERS[server], free_port()
    (tmp_path / "web.py").write_text(TASKS + source)
    (tmp_path / "zhero.toml").touch()
    (tmp_path / "runs").mkdir()
    answers, has_ended = dict[int, str](), threading.Event()

    def get(path: str) -> str:
        with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=60) as response:
            return response.read().decode()
        return "unknown"

    def enqueue() -> None:
        for number in count():
            if has_ended.wait(0.02):
                return
            answers[number] = get(f"enqueue/{number}")

    def wait_for(answer: str) -> None:
        first = len(answers)
        until_sync(lambda: [*answers.values()][first:][-20:] == [answer] * 20, timeout_s=120)

    def runs() -> list[int]:
        return sorted(int(name.partition("-")[0]) for name in os.listdir(tmp_path / "runs"))

    with small_volumes(tmp_path, [".zhero"], 100) as volumes, ThreadPoolExecutor() as threads:
        arguments = [*volumes.launcher, sys.executable, "-m", *command.format(port=port).split()]
        process = subprocess.Popen(arguments, env=environment(tmp_path), stderr=subprocess.PIPE, text=True)
        log = threads.submit(process.stderr.read)
        threads.submit(enqueue)
        try:
            wait_for("accepted")
            workers = children_of(process.pid)
            holders = {int(lock.read_text()) for lock in volumes.folder.glob(".zhero/*/*/lock")}
            with fault(volumes.folder / ".zhero", process.pid):
                wait_for("refused")
                if event == "reload":
                    process.send_signal(signal.SIGHUP)
                    until_sync(lambda: not holders & children_of(process.pid), timeout_s=120)
                    wait_for("refused")
                if event == "kill":
                    for pid in holders:
                        os.kill(pid, signal.SIGKILL)
                    wait_for("refused")
                assert {get("page") for _ in range(20)} == {"page"}
            wait_for("accepted")
            has_ended.set()
            accepted = {number for number, answer in answers.copy().items() if answer == "accepted"}
            until_sync(lambda: accepted <= set(runs()), timeout_s=60)
            assert event != "none" or children_of(process.pid) == workers
        finally:
            has_ended.set()
            process.terminate()
            process.wait()
            print(log.result())
            process.stderr.close()
    assert not [number for number in runs() if answers[number] == "refused"]
    assert event != "none" or runs() == sorted(set(runs()))
