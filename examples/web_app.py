"""A Starlette application with three uvicorn workers, whose nodes form a cluster.

    python examples/web_app.py

    POST /thumbnails?picture=cat.png     202 with the job id
    GET  /thumbnails/ID                  200 with the result from any worker, 202 if it is not ready, 404 if unknown
    GET  /sweeps                         the runs of the periodic task, by worker
    GET  /members                        the names of the members

The lifespan is the only setup: it starts a node with each worker and stops it when the worker exits. Every worker
defines the periodic task, but it runs only once per interval in the whole cluster.

The example starts the server, sends some requests and exits. To start only the server, run
`uvicorn --app-dir examples --workers 3 web_app:app`.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import zhero

CLUSTER = "example-web-app"
WORKERS = 3
PICTURES = 30
TIMEOUT_S = 40.0


# --- tasks --------------------------------------------------------------------------------------------------------

sweeps: list[int] = []
"""The run numbers of the periodic task that ran in this worker."""


@zhero.task(timeout=30, announce=False)
async def make_thumbnail(picture: str) -> dict[str, object]:
    return {"picture": f"small {picture}", "worker": os.getpid()}


@zhero.task(frequency=timedelta(milliseconds=300), announce=False)
async def sweep() -> None:
    sweeps.append(zhero.current().number)


@zhero.task(scope="all", announce=False)
async def list_sweeps() -> list[int]:
    return sweeps


# --- the application ----------------------------------------------------------------------------------------------


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncGenerator[None]:
    async with zhero.Node(tasks=[make_thumbnail, sweep, list_sweeps], cluster=CLUSTER) as node:
        app.state.node = node
        yield


async def post_thumbnail(request: Request) -> JSONResponse:
    job = await make_thumbnail.enqueue(request.query_params["picture"])
    return JSONResponse({"id": job.id}, 202)


async def get_thumbnail(request: Request) -> JSONResponse:
    job_id = request.path_params["job_id"]
    try:
        return JSONResponse(await request.app.state.node.result(job_id, timeout=0.05))
    except TimeoutError:
        return JSONResponse({"id": job_id}, 202)
    except zhero.JobNotFound as error:
        return JSONResponse({"error": str(error)}, 404)


async def get_sweeps(request: Request) -> JSONResponse:
    job = await list_sweeps.enqueue()
    outcomes = await job.result(timeout=20)
    return JSONResponse(outcomes.results())


async def get_members(request: Request) -> JSONResponse:
    alive = [member for member in request.app.state.node.members() if member.standing == "alive"]
    return JSONResponse([member.name for member in alive if "list_sweeps" in member.tasks])


app = Starlette(
    routes=[
        Route("/thumbnails", post_thumbnail, methods=["POST"]),
        Route("/thumbnails/{job_id}", get_thumbnail),
        Route("/sweeps", get_sweeps),
        Route("/members", get_members),
    ],
    lifespan=lifespan,
)


# --- starting the server and sending requests -----------------------------------------------------------------------


def request(method: str, url: str) -> tuple[int, Any]:
    """Send an HTTP request, and return its status and JSON body. The status is 0 if the server is not up yet."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=30) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)
    except OSError:
        return 0, None


def poll(url: str, is_complete: Callable[[Any], bool]) -> Any:
    """Request the URL repeatedly, and return the first successful body that `is_complete` accepts."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        status, body = request("GET", url)
        if status == 200 and is_complete(body):
            return body
        if status not in (0, 200, 202) or time.monotonic() > deadline_s:
            raise RuntimeError(f"{url} returned {status}: {body}")
        time.sleep(0.05)


def final_status(url: str) -> int:
    """Request the URL until its status is not 202. A node may need a moment to find out that no member has a job."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while (status := request("GET", url)[0]) == 202 and time.monotonic() < deadline_s:
        time.sleep(0.05)
    return status


def send_requests(base_url: str) -> None:
    poll(f"{base_url}/members", lambda names: len(names) == WORKERS)
    print("members:", WORKERS)

    posted = [request("POST", f"{base_url}/thumbnails?picture={number}.png") for number in range(PICTURES)]
    print("POST:", *{status for status, _ in posted})
    results = [poll(f"{base_url}/thumbnails/{body['id']}", lambda _: True) for _, body in posted]
    pictures = {result["picture"] for result in results}
    workers = {result["worker"] for result in results}
    print("thumbnails:", len(pictures), "made by", len(workers), "workers")

    runs = poll(f"{base_url}/sweeps", lambda body: len(body) == WORKERS and sum(map(len, body.values())) >= 5)
    numbers = [number for worker in runs.values() for number in worker]
    print("sweeps: 5 or more, each in one worker only:", len(numbers) == len(set(numbers)))
    print("GET unknown job:", final_status(f"{base_url}/thumbnails/{'0' * 32}"))


def main() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ["--app-dir", str(Path(__file__).parent), "--port", str(port), "--workers", str(WORKERS)]
    with subprocess.Popen(
        [sys.executable, "-m", "uvicorn", *options, "--log-level", "warning", "web_app:app"], stderr=subprocess.DEVNULL
    ) as server:
        try:
            send_requests(f"http://127.0.0.1:{port}")
        finally:
            server.send_signal(signal.SIGTERM)
            print("server exited with", server.wait(30))


if __name__ == "__main__":
    main()
