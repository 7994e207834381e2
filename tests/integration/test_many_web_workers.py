"""A gunicorn server with 64 workers, of which two are members, serves every request and loses no job."""

import os
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest

from tests.support.processes import children_of
from tests.support.waiting import until_sync
from tests.support.web_server import served

pytestmark = [pytest.mark.release, pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(600)]

WORKERS_COUNT = 64
WEB = """
import os, flask, zhero, zhero.flask

@zhero.task
def double(number: int) -> int:
    with open("runs", "a") as file:
        print(number, file=file)
    return 2 * number

app = flask.Flask(__name__)
background = zhero.flask.Zhero(app, tasks=[double], nodes_per_host=2)

@app.get("/double/<int:number>")
def serve(number):
    with open("requests", "a") as file:
        print(number, os.getpid(), file=file)
    job = double.enqueue_sync(number)
    return {"result": None if number % 4 else job.result_sync(60)}

@app.get("/status")
def status():
    members = [member.pid for member in background.node.status_sync().members if member.standing == "alive"]
    return {"master": os.getppid(), "members": members, "unfinished": len(background.node.all_jobs_sync())}
"""


@contextmanager
def load(ask):
    """Send requests from several threads, and yield the reply or the error for each number."""
    outcomes, numbers, has_ended = {}, count(), threading.Event()

    def send():
        while not has_ended.wait(0.05):
            number = next(numbers)
            try:
                outcomes[number] = ask(f"double/{number}")["result"]
            except OSError as error:
                outcomes[number] = error

    with ThreadPoolExecutor() as pool:
        threads = [pool.submit(send) for _ in range(8)]
        try:
            yield outcomes
        finally:
            has_ended.set()
    for thread in threads:
        thread.result()


def test_64_workers_serve_through_recycling_a_reload_and_a_killed_member(tmp_path, monkeypatch):
    monkeypatch.delenv("ZHERO_DATA_DIR")
    (tmp_path / "zhero.toml").touch()
    (tmp_path / "web.py").write_text(WEB)
    options = f"-w {WORKERS_COUNT} --preload --max-requests 8 --max-requests-jitter 4 --timeout 120 -b 127.0.0.1:0"
    with served(tmp_path, "gunicorn", *options.split(), "web:app") as ask:
        master = ask("status")["master"]

        def two_members():
            members = ask("status")["members"]
            return len(members) == 2 and members

        def serve(requests_count):
            goal = len(outcomes) + requests_count
            until_sync(lambda: len(outcomes) >= goal, timeout_s=240)

        until_sync(lambda: len(children_of(master)) == WORKERS_COUNT, timeout_s=120)
        first_members = until_sync(two_members)
        with load(ask) as outcomes:
            until_sync(lambda: not children_of(master) >= {*first_members}, "a recycled member", timeout_s=240)
            serve(200)
            old = children_of(master)
            os.kill(master, signal.SIGHUP)
            until_sync(lambda: not old & children_of(master), timeout_s=120)
            serve(200)
            victim = until_sync(two_members)[0]
            os.kill(victim, signal.SIGKILL)
            serve(400)
            assert victim not in until_sync(two_members)
        until_sync(lambda: not ask("status")["unfinished"])

    served_by = dict(map(int, line.split()) for line in (tmp_path / "requests").read_text().splitlines())
    failed = {number: outcome for number, outcome in outcomes.items() if isinstance(outcome, OSError)}
    # The killed process cannot finish the one request that it was serving.
    assert len(failed) <= 1, failed
    assert all(served_by.get(number, victim) == victim for number in failed), failed
    results = {number: outcome for number, outcome in outcomes.items() if number not in failed}
    assert results == {number: None if number % 4 else 2 * number for number in results}
    runs = Counter(map(int, (tmp_path / "runs").read_text().split()))
    assert runs.keys() >= results.keys()
    # Only the jobs that the killed member was running, or had just finished, run again.
    assert sum(runs.values()) - len(runs) <= 8
