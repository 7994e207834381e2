"""A successful response means that its background tasks were accepted."""

import functools
import subprocess
import sys
from typing import Annotated

import pytest
from fastapi import Depends, FastAPI, HTTPException, Response, WebSocket
from fastapi.testclient import TestClient
from starlette.background import BackgroundTask

import zhero
from tests.support.waiting import until_sync
from tests.support.web_server import environment, served
from zhero._system.diagnostics.private_names import warn_of_change
from zhero.fastapi import BackgroundTasks, Node, lifespan


@zhero.task
def send(value) -> None: ...


inner = FastAPI()


def logged(function):
    @functools.wraps(function)
    def wrapper(): ...

    return wrapper


def bare(): ...


@logged
def decorated(): ...


def commit_fails():
    yield
    raise HTTPException(409)


@inner.post("/failed_commit")
def failed_commit(database: Annotated[None, Depends(commit_fails, scope="function")], background: BackgroundTasks):
    background.add_task(send, "never")


@inner.post("/function/{how}")
def add_function(how: str, background: BackgroundTasks):
    try:
        background.add_task(decorated if how == "decorated" else logged(bare))
    except zhero.ParamsInvalid as error:
        return str(error)
    return "accepted"


@inner.post("/passed_on")
def passed_on(background: BackgroundTasks):
    background.add_task(send, "passed on")
    return Response(background=background)


@inner.post("/{how}")
def add(how: str, background: BackgroundTasks):
    background.add_task(send, {"object": object(), "large": "x" * 17_000_000}.get(how, how))
    if how == "raise":
        raise HTTPException(409)
    return Response(background=BackgroundTask(int)) if how == "response" else None


@inner.websocket("/socket")
async def socket(socket: WebSocket, node: Node, background: BackgroundTasks):
    await socket.accept()
    background.add_task(send, "socket")
    await socket.send_json([job.params for job in (await node.all_jobs()).values()])


@pytest.fixture
def client():
    app = FastAPI(lifespan=lifespan([send], workers=0, data_dir="none", max_jobs=2))
    app.mount("/v2", inner)
    with TestClient(app, raise_server_exceptions=False) as client:
        yield client


@pytest.mark.parametrize(
    ("how", "status", "count"),
    [
        ("plain", 200, 1),
        ("response", 200, 1),
        ("raise", 409, 0),
        ("failed_commit", 409, 0),
        ("object", 500, 0),
        ("large", 500, 0),
    ],
)
def test_job_is_enqueued_only_if_the_request_succeeds(client, how, status, count):
    assert client.post(f"/v2/{how}").status_code == status
    assert len(client.portal.call(client.app.state.zhero.all_jobs)) == count


def test_route_returns_503_when_the_queue_is_full(client):
    assert [client.post("/v2/plain").status_code for _ in range(3)] == [200, 200, 503]


def test_route_returns_503_when_the_node_has_stopped(client):
    client.portal.call(client.app.state.zhero.aclose)
    assert client.post("/v2/plain").status_code == 503


def test_websocket_route_of_a_mounted_application_can_use_the_node(client):
    client.post("/v2/plain")
    with client.websocket_connect("/v2/socket") as socket:
        assert {"value": "plain"} in socket.receive_json()


@pytest.mark.parametrize(("how", "count"), [("plain", 1), ("response", 1), ("raise", 0)])
def test_jobs_are_enqueued_even_if_the_internal_cleanup_hook_of_fastapi_is_missing(
    client, monkeypatch, caplog, how, count
):
    warn_of_change.cache_clear()
    monkeypatch.setattr("zhero.fastapi._ROUTE_EXIT_STACK", "missing")
    client.post(f"/v2/{how}")
    assert len(client.portal.call(client.app.state.zhero.all_jobs)) == count
    assert "enqueued only after the response" in caplog.text


def test_wrapper_around_a_task_is_rejected_because_workers_would_not_call_the_wrapper(client):
    assert "different object" in client.post("/v2/function/wrapped").json()
    assert client.post("/v2/function/decorated").json() == "accepted"


def test_background_tasks_can_be_passed_to_a_response(client):
    assert TestClient(client.app, raise_server_exceptions=True).post("/v2/passed_on").status_code == 200
    assert len(client.portal.call(client.app.state.zhero.all_jobs)) == 1


SPLIT_APPLICATION = """
import pathlib, fastapi, zhero.fastapi

def write(text: str) -> None:
    pathlib.Path("written").write_text(text)

app = fastapi.FastAPI(lifespan=zhero.fastapi.lifespan(nodes_per_host=0))

@app.get("/")
def route(background: zhero.fastapi.BackgroundTasks):
    background.add_task(write, "by the worker")
"""


@pytest.mark.slow
def test_separate_worker_runs_the_plain_functions_of_background_tasks(tmp_path):
    (tmp_path / "zhero.toml").touch()
    (tmp_path / "shop.py").write_text(SPLIT_APPLICATION)
    command, variables = [sys.executable, "-m", "zhero"], environment(tmp_path)
    with subprocess.Popen([*command, "run", "--tasks", "shop.py"], cwd=tmp_path, env=variables) as worker:
        try:
            until_sync(lambda: any((tmp_path / "run").glob("*/*.json")))
            with served(tmp_path, "uvicorn", "--port", "0", "shop:app") as ask:
                ask("")
                until_sync(lambda: (tmp_path / "written").exists())
        finally:
            worker.terminate()
