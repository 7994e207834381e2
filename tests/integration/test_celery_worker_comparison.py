"""Run one application under Celery's prefork worker with Redis and under zhero, and compare what it observes."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.json_lines import read_complete_lines
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="children are forked only on Linux")]

APPLICATION = """
import json, os, signal, threading, time
from celery import Celery, signals
from celery.utils.log import current_process_index, get_task_logger

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.update(worker_concurrency=1, worker_max_tasks_per_child=2, worker_lost_wait=0.1)
# All databases of a Redis server share the channels that announce results.
app.conf.result_backend_transport_options = {"global_keyprefix": os.path.basename(os.getcwd())}
threading.Thread(target=time.sleep, args=[600], daemon=True).start()  # as an exporter of traces does
model = None

def note(*values):
    with open("events", "a") as file:
        file.write(json.dumps([os.getpid(), *values]) + "\\n")

def record(signal, sender, task_id=None, request=None, exception=None, **_):
    global model
    model = "loaded" if signal is signals.worker_init else model
    if signal in (signals.worker_init, signals.worker_ready):
        exception = getattr(sender, "controller", sender).concurrency != 1 and ValueError()
    note(signal.name, task_id or getattr(request, "id", None), exception and type(exception).__name__)

for name in signals.__all__:
    if name.startswith(("celeryd_", "worker_", "task_", "after_setup")) and name != "task_sent":
        getattr(signals, name).connect(record)

@app.task
def work(action):
    assert __import__("billiard").current_process().name.startswith("ForkPoolWorker-")
    get_task_logger("created.late").warning("working")
    if action == "fail":
        raise ValueError("no stock")
    if action == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    while action == "hold" and not os.path.exists("released"):
        time.sleep(0.02)
    return [model, current_process_index(), __import__("billiard").current_process().index]
"""
SENDER = """
import json, sys, shop
for line in sys.stdin:
    result = shop.work.apply_async([line.split()[0]], task_id=line.strip())
    value = result.get(60, propagate=False)
    print(json.dumps([result.state, type(value).__name__ if result.failed() else value]), flush=True)
"""


@contextmanager
def running(*command: str, **options: Any) -> Generator[subprocess.Popen[str]]:
    with subprocess.Popen(command, text=True, process_group=0, **options) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def scenario(folder: Path, broker: str, backend: str, last: str, *command: str) -> dict[str, Any]:
    """Take a worker through its life cycle, and return the results and the signals."""
    folder.mkdir()
    (folder / "shop.py").write_text(APPLICATION)
    (folder / "events").touch()
    options: dict[str, Any] = {"cwd": folder, "env": {**environment(folder), "BROKER": broker, "BACKEND": backend}}

    def events() -> list[list[Any]]:
        return read_complete_lines(folder / "events")

    def has(name: str, task_id: str | None = None) -> Callable[[], bool]:
        return lambda: any(event[1:3] == [name, task_id] for event in events())

    with (
        (folder / "log").open("w") as log,
        running(sys.executable, "-m", *command, stderr=log, **options) as worker,
        running(sys.executable, "-c", SENDER, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as sender,
    ):
        assert sender.stdin is not None
        assert sender.stdout is not None
        until_sync(has("worker_ready"))
        results = []
        for task_id in ("work 1", "fail 2", "work 3", "die 4", last):
            print(task_id, file=sender.stdin, flush=True)
            if task_id == "hold 5":
                until_sync(has("task_prerun", task_id))
                worker.terminate()
                until_sync(has("worker_shutting_down"))
                (folder / "released").touch()
            results.append(json.loads(sender.stdout.readline()))
            if task_id == "fail 2":
                until_sync(has("worker_process_shutdown"))
            until_sync(has("task_failure" if task_id == "die 4" else "task_postrun", task_id))
        if last != "hold 5":
            worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0
    lines = [line for line in (folder / "log").read_text().splitlines() if line.endswith(" working")]
    assert len(lines) == len(results), lines
    assert all("/ForkPoolWorker-" in line for line in lines), lines
    by_process: dict[int, list[Any]] = {worker.pid: []}
    forks = [event for event in events() if event[1] == "worker_before_create_process"]
    for pid, *event in (event for event in events() if event not in forks):
        by_process.setdefault(pid, []).append(event)
    # Celery replaces a child at once, and zhero when a task needs one, so those signals have no fixed place.
    order = [event[1:] for event in events() if "_process" not in event[1]]
    main, *children = by_process.values()
    return {"results": results, "main": main, "children": children, "order": order, "forks": len(forks)}


# Celery's child needs 30 seconds to exit if it finishes a task during the stop.
@pytest.mark.parametrize("last", ["work 5", pytest.param("hold 5", marks=pytest.mark.release)], ids=["idle", "busy"])
def test_signals_states_and_results_match_those_of_celerys_worker(tmp_path: Path, last: str) -> None:
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed, so Celery's own worker cannot run")
    pytest.importorskip("celery")
    pytest.importorskip("redis")
    with ExitStack() as stack:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        arguments = ["--bind", "127.0.0.1", "--port", str(port), "--save", "", "--logfile", "redis.log"]
        stack.enter_context(running("redis-server", *arguments, cwd=tmp_path))
        until_sync(lambda: (log := tmp_path / "redis.log").exists() and "Ready to accept" in log.read_text())
        url = f"redis://127.0.0.1:{port}"
        celery = ["celery", "-A", "shop", "worker", "--without-mingle", "--without-gossip", "--without-heartbeat"]
        zhero = ["zhero", "run", "--celery", "shop:app", "--no-data"]
        with ThreadPoolExecutor(1) as pool:
            reference = pool.submit(scenario, tmp_path / "celery", url, url, last, *celery)
            actual = scenario(tmp_path / "zhero", "zhero://", url, last, *zhero)
        expected = reference.result()
    assert expected["results"] == [
        ["SUCCESS", ["loaded", 1, 0]],
        ["FAILURE", "ValueError"],
        ["SUCCESS", ["loaded", 1, 0]],
        ["FAILURE", "WorkerLostError"],
        ["SUCCESS", ["loaded", 1, 0]],
    ]
    for aspect in expected:
        assert actual[aspect] == expected[aspect], aspect
