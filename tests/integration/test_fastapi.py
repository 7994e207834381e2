"""FastAPI under uvicorn: one node per worker, durable background tasks, and the job routes."""

from __future__ import annotations

import json
import os
import signal
import urllib.error
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from websockets.sync.client import connect

from tests.support.waiting import until_sync
from tests.support.web_server import LISTENING_LINE, TIMEOUT_S, served

pytestmark = pytest.mark.slow

APP = """
import asyncio, os, shutil, sys, time
from os import remove
import pytest
from contextlib import asynccontextmanager
from fastapi import FastAPI, Request, WebSocket
from pydantic import BaseModel
import zhero, zhero.fastapi
from zhero.fastapi import BackgroundTasks, Node

def note(text):
    with open("notes", "a") as file:
        file.write(f"{text}\\n")

class Order(BaseModel):
    number: int

@zhero.task
async def slow(seconds: float) -> int:
    await asyncio.sleep(seconds)
    return os.getpid()

@asynccontextmanager
async def own(app):
    app.state.database = "open"
    yield
    app.state.database = "closed"

app = FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[slow], around=own))
app.include_router(zhero.fastapi.router(lambda request, job: "key" in request.query_params), prefix="/jobs")

def greet(name: str, order: Order) -> None:
    note(f"{name} {order.number}")

async def later(seconds: float) -> None:
    note(f"begun {os.getpid()}")
    await asyncio.sleep(seconds)
    note(f"ended {os.getpid()}")

@app.get("/greet")
async def greeted(background: BackgroundTasks):
    background.add_task(greet, "ann", order=Order(number=7))
    background.add_task(later, 2)
    return {"pid": os.getpid()}

@app.get("/refused")
async def refused(background: BackgroundTasks):
    errors = []
    for function in (lambda: None, shutil.rmtree, os.remove, pytest.main):
        try:
            background.add_task(function)
        except zhero.ParamsInvalid as error:
            errors.append(str(error))
    return errors

@app.get("/forged")
async def forged(node: Node, function: str):
    job = await node.enqueue("zhero.function", {"function": function, "params": {"path": "kept"}})
    try:
        return await job.result(10)
    except zhero.JobFailed as error:
        return str(error)

inner = FastAPI()
app.mount("/v2", inner)

@inner.get("/members")
async def members(node: Node, background: BackgroundTasks):
    background.add_task(note, "mounted")
    return len(node.members())

@inner.websocket("/socket")
async def socket(socket: WebSocket, node: Node, background: BackgroundTasks):
    await socket.accept()
    async for text in socket.iter_text():
        background.add_task(note, text)
        await socket.send_json(await (await node.enqueue(slow, {"seconds": 0})).result(30))

@app.get("/slow")
async def enqueue(request: Request, node: Node, seconds: float):
    return {"id": (await slow.enqueue(seconds)).id, "members": len(node.members()), "db": request.app.state.database}
"""


def all_workers_joined(get: Callable[[str], Any]) -> bool:
    """Return whether the server responds and all three workers have joined the cluster."""
    try:
        return bool(get("slow?seconds=0")["members"] == 3)
    except urllib.error.URLError:
        return False


@pytest.fixture
def ask(tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Run the application under uvicorn with three workers, and yield a function that sends requests."""
    (tmp_path / "app.py").write_text(APP)
    with served(tmp_path, "uvicorn", "--port", "0", "--workers", "3", "app:app") as ask:
        until_sync(lambda: all_workers_joined(ask))
        yield ask


def test_background_task_runs_again_after_its_worker_is_killed(ask: Callable[..., Any], tmp_path: Path) -> None:
    def notes() -> list[str]:
        return (tmp_path / "notes").read_text().splitlines() if (tmp_path / "notes").exists() else []

    ask("greet")
    begun = int(until_sync(lambda: [line for line in notes() if line.startswith("begun")])[0].split()[1])
    os.kill(begun, signal.SIGKILL)
    ended = until_sync(lambda: [line for line in notes() if line.startswith("ended")])
    assert ended != [f"ended {begun}"]
    assert "ann 7" in notes()


@pytest.mark.release
def test_background_task_must_be_a_function_from_the_applications_own_modules(
    ask: Callable[..., Any], tmp_path: Path
) -> None:
    first, *others = ask("refused")
    assert "cannot be imported by other processes" in first
    assert ["this application's modules" in line for line in others] == [True] * 3
    (tmp_path / "kept").touch()
    for name in ("os:remove", "app:remove", "shutil:rmtree", "app:shutil.rmtree", "antigravity:fly", "nothing:here"):
        assert "this application's modules" in ask(f"forged?function={name}"), name
    assert (tmp_path / "kept").exists()


def test_job_routes_serve_only_authorized_requests(ask: Callable[..., Any]) -> None:
    job = ask("slow?seconds=1")
    assert job["db"] == "open"
    with pytest.raises(urllib.error.HTTPError, match="404") as refused:
        ask(f"jobs/{job['id']}")
    refused.value.close()
    assert ask(f"jobs/{job['id']}?key=1")["state"] in ("waiting", "running")
    events = [
        json.loads(line.removeprefix("data: "))
        for line in ask(f"jobs/{job['id']}/events?key=1").splitlines()
        if line.startswith("data: ")
    ]
    assert events[-1]["state"] == "succeeded"
    assert isinstance(ask(f"jobs/{job['id']}/result?key=1")["result"], int)
    long = ask("slow?seconds=600")
    assert ask(f"jobs/{long['id']}?key=1", method="DELETE")["cancelled"]


@pytest.mark.release
def test_mounted_sub_application_can_use_the_node(ask: Callable[..., Any], tmp_path: Path) -> None:
    until_sync(lambda: ask("v2/members") == 3)
    until_sync(lambda: (tmp_path / "notes").exists() and "mounted" in (tmp_path / "notes").read_text())


@pytest.mark.release
def test_websocket_route_runs_jobs_while_it_is_open(ask: Callable[..., Any], tmp_path: Path) -> None:
    port = LISTENING_LINE.findall((tmp_path / "log").read_text())[0]
    with connect(f"ws://127.0.0.1:{port}/v2/socket", open_timeout=TIMEOUT_S) as socket:
        socket.send("hello")
        assert socket.recv(TIMEOUT_S).isdigit()  # The result of a job.
        until_sync(lambda: (tmp_path / "notes").exists() and "hello" in (tmp_path / "notes").read_text())
