"""Reloads of a gunicorn server with one member keep the order of jobs, and lose no message."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from tests.support.processes import children_of
from tests.support.waiting import until_sync
from tests.support.web_server import served

pytestmark = [pytest.mark.release, pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(400)]

WORKERS_COUNT = 4
CALLERS_COUNT = 3
RELOADS_COUNT = 3
WEB = """
import os, time, flask, zhero, zhero.flask
from typing import Annotated

said = zhero.Message("said", int, queued=True)

@zhero.task
def slow() -> None:
    time.sleep(2)

@zhero.task
def post(caller: Annotated[int, zhero.Limit(in_order=True)], number: int) -> None:
    with open(f"posted-{caller}", "a") as file:
        print(number, file=file)

@zhero.task(result_ttl="1h")
async def chat() -> list[int]:
    heard = []
    while (number := await said.receive()) >= 0:
        heard.append(number)
    return heard

app = flask.Flask(__name__)
zhero.flask.Zhero(app, tasks=[slow, post, chat], nodes_per_host=1)

@app.get("/begin")
def begin():
    return {"master": os.getppid(), "chat": chat.enqueue_sync().id}

@app.get("/slow")
def delay_the_stop():
    return {"id": slow.enqueue_sync().id}

@app.get("/post/<int:caller>/<int:number>")
def enqueue(caller, number):
    return {"id": post.enqueue_sync(caller, number).id}

@app.get("/say/<job>/<int:number>")
def say(job, number):
    return {"is_new": said.send_sync(job, number, key=number)}

@app.get("/end/<job>")
def end(job):
    said.send_sync(job, -1)
    return {"heard": chat.get_job_sync(job).result_sync(60)}
"""


def test_reloads_under_load_keep_the_order_and_every_message(tmp_path, monkeypatch):
    monkeypatch.delenv("ZHERO_DATA_DIR")
    (tmp_path / "zhero.toml").touch()
    (tmp_path / "web.py").write_text(WEB)
    options = f"-w {WORKERS_COUNT} --threads 2 --timeout 120 -b 127.0.0.1:0"
    has_ended, posts, messages = threading.Event(), [[] for _ in range(CALLERS_COUNT)], []
    with served(tmp_path, "gunicorn", *options.split(), "web:app") as ask, ThreadPoolExecutor(8) as pool:
        began = ask("begin")

        def repeat(path, accepted, pause_s):
            for number in count():
                if has_ended.wait(pause_s):
                    return
                assert all(ask(f"{path}/{number}").values())
                accepted.append(number)

        def serve(requests_count):
            goal = len(posts[0]) + requests_count
            until_sync(lambda: len(posts[0]) >= goal or any(thread.done() for thread in threads), timeout_s=120)

        threads = [pool.submit(repeat, f"post/{caller}", accepted, 0.01) for caller, accepted in enumerate(posts)]
        threads.append(pool.submit(repeat, f"say/{began['chat']}", messages, 0.1))
        try:
            for _ in range(RELOADS_COUNT):
                serve(50)
                ask("slow")
                old = children_of(began["master"])
                os.kill(began["master"], signal.SIGHUP)
                until_sync(lambda old=old: not old & children_of(began["master"]), timeout_s=120)
            serve(50)
        finally:
            has_ended.set()
        for thread in threads:
            thread.result()
        assert ask(f"end/{began['chat']}")["heard"] == messages

        def posted():
            return [[*map(int, (tmp_path / f"posted-{n}").read_text().split())] for n in range(CALLERS_COUNT)]

        until_sync(lambda: sum(map(len, posted())) >= sum(map(len, posts)), timeout_s=60)
    assert posted() == posts
    assert not [*tmp_path.rglob("inbox")]
