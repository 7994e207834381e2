"""The routes of `zhero.fastapi.router`: progress, cancellation, and event streams while the server stops."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import urllib.error
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from tests.support.ports import free_port
from tests.support.waiting import PATIENCE_S, until_sync
from tests.support.web_server import environment

pytestmark = pytest.mark.slow

APP = """
import asyncio, os, pathlib, zhero, zhero.fastapi, zhero._api.streams.events
from fastapi import FastAPI

zhero.fastapi.WAIT_MAX_S = zhero._api.streams.events.RESPONSE_MAX_S = float(os.environ["WAIT_MAX_S"])

@zhero.task(sensitive=["token"])
async def export(token: str) -> None:
    zhero.current().progress(40, 200, f"page 40 for {token}")
    await asyncio.sleep(3600)

app = FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[export]))

async def may_see(request, job_id):
    if request.url.path.endswith("/result"):
        asyncio.get_running_loop().call_later(0.1, pathlib.Path("waiting").touch)
    return True

app.include_router(zhero.fastapi.router(may_see), prefix="/jobs")

@app.get("/start")
async def start(delay: float) -> str:
    return (await export.options(run_in=delay).enqueue("secret-token")).id
"""

SERVERS = {
    "uvicorn": "uvicorn --port {port}",
    "gunicorn": "gunicorn --worker-class uvicorn_worker.UvicornWorker --graceful-timeout 600 --bind 127.0.0.1:{port}",
    "hypercorn": "hypercorn --workers 0 --graceful-timeout 600 --bind 127.0.0.1:{port}",
    "granian": "granian --interface asgi --port {port}",
}


def read(url: str, method: str = "GET") -> tuple[int, Any]:
    try:
        with urlopen(Request(url, method=method), timeout=PATIENCE_S) as response:
            return response.status, json.loads(response.read() or "null")
    except urllib.error.HTTPError as error:
        with error:
            return error.code, None
    except urllib.error.URLError:
        return 0, None


@contextmanager
def job_on_server(
    folder: Path, name: str, delay_s: float, wait_max_s: float = 600
) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Start a server, enqueue a job, and yield the server and the job's URL."""
    (folder / "app.py").write_text(APP)
    base = f"http://127.0.0.1:{(port := free_port())}"
    command = [sys.executable, "-m", *SERVERS[name].format(port=port).split(), "app:app"]
    with subprocess.Popen(command, cwd=folder, env={**environment(folder), "WAIT_MAX_S": str(wait_max_s)}) as server:
        try:
            yield server, f"{base}/jobs/{until_sync(lambda: read(f'{base}/start?delay={delay_s}')[1])}"
            server.terminate()
            server.wait(PATIENCE_S)
        finally:
            server.kill()


def test_routes_report_progress_and_cancellation(tmp_path: Path) -> None:
    with (
        job_on_server(tmp_path, "uvicorn", 0, wait_max_s=0.1) as (_, url),
        urlopen(f"{url}/events", timeout=PATIENCE_S) as stream,
    ):
        events = (json.loads(line.removeprefix(b"data: ")) for line in stream if line.startswith(b"data: "))
        running = next(event for event in events if "progress" in event)
        assert running["progress"] == {"done": 40, "total": 200, "text": "page 40 for (hidden)"}
        assert read(url) == (200, running)
        # Only the stream of a client that reconnects has a time limit.
        with urlopen(Request(f"{url}/events", headers={"Accept": "text/event-stream"}), timeout=PATIENCE_S) as limited:
            assert f"data: {json.dumps(running)}\n\n" in limited.read().decode()
        assert read(url, "DELETE")[1]["cancelled"]
        assert [*events][-1] == read(url)[1] == {"id": running["id"], "state": "cancelled"}
        assert read(f"{url}/result")[0] == 409
        assert read(f"{url}-unknown/events")[0] == 204


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "stop"),
    [
        ("uvicorn", signal.SIGTERM),
        pytest.param("uvicorn", signal.SIGINT, marks=pytest.mark.release),
        *[pytest.param(name, signal.SIGTERM, marks=pytest.mark.release) for name in [*SERVERS][1:]],
    ],
)
def test_open_requests_do_not_keep_the_server_from_stopping(tmp_path: Path, name: str, stop: int) -> None:
    with job_on_server(tmp_path, name, 3600) as (server, url), urlopen(f"{url}/events", timeout=PATIENCE_S) as stream:
        assert b'"scheduled"' in next(line for line in stream if line.startswith(b"data: "))
        with ThreadPoolExecutor(1) as thread:
            waiting = thread.submit(read, f"{url}/result?timeout=600")
            until_sync((tmp_path / "waiting").exists)
            server.send_signal(stop)
            assert waiting.result()[0] == 503
        server.wait(PATIENCE_S)
