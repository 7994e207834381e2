"""Streams through real servers of FastAPI and Django, and on the command line."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import urllib.error
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

import zhero
from tests.support.ports import free_port
from tests.support.waiting import PATIENCE_S, until_sync
from tests.support.web_server import environment

pytestmark = pytest.mark.slow

TASKS = """
import datetime, os, time, zhero

@zhero.task(retries=1, backoff=0.001)
def talk(kind):
    if kind == "flood":
        return zhero.emit("x" * 2**20)
    if kind == "broken":
        raise ValueError("confidential")
    zhero.emit("one\\ntwo")
    attempt = zhero.current().attempt
    zhero.emit({"attempt": attempt, "on": datetime.date(2030, 1, 2)})
    while not os.path.exists("go"):
        time.sleep(0.01)
    if attempt == 1:
        raise OSError

def may_see(request, job_id):
    return job_id != "private"
"""
FASTAPI = """
import zhero.fastapi
from fastapi import FastAPI
from shop.tasks import may_see, talk

app = FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[talk]))
app.include_router(zhero.fastapi.router(may_see), prefix="/jobs")

@app.get("/start/{kind}")
async def start(kind: str):
    await talk.options(id=kind, run_in=3600 if kind == "later" else 0).enqueue(kind)
"""
DJANGO = """
from django.conf import settings

settings.configure(
    SECRET_KEY="test", ROOT_URLCONF="app", ALLOWED_HOSTS=["127.0.0.1"], INSTALLED_APPS=["shop"],
    TASKS={"default": {"BACKEND": "zhero.django.Backend"}},
)
import zhero.django
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from shop.tasks import may_see, talk

zhero.django.streams.RESPONSE_MAX_S = 3600

def start(request, kind):
    talk.options(id=kind, run_in=3600 if kind == "later" else 0).enqueue_sync(kind)
    return HttpResponse()

async def may_see_async(request, job_id):
    return may_see(request, job_id)
"""
DJANGO_END = """
urlpatterns = [path("start/<kind>", start), path("jobs/<job_id>/stream", zhero.django.stream_view({may_see}))]
app = zhero.django.{kind}(get_{kind}_application())
"""
SERVERS = {
    "fastapi": (FASTAPI, "uvicorn --port {port}"),
    "django-asgi": (DJANGO + DJANGO_END.format(kind="asgi", may_see="may_see_async"), "uvicorn --port {port}"),
    "django-wsgi": (
        DJANGO + DJANGO_END.format(kind="wsgi", may_see="may_see"),
        "gunicorn --threads 4 -b 127.0.0.1:{port}",
    ),
}


@contextmanager
def serve(folder: Path, name: str) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    source, command = SERVERS[name]
    (folder / "shop").mkdir()
    for file, text in {"app.py": source, "shop/__init__.py": "", "shop/tasks.py": TASKS, "pyproject.toml": ""}.items():
        (folder / file).write_text(text)
    port = free_port()
    arguments = [sys.executable, "-m", *command.format(port=port).split(), "app:app"]
    with subprocess.Popen(arguments, cwd=folder, env=environment(folder)) as server:

        def has_started() -> bool:
            with suppress(urllib.error.URLError, ConnectionError):
                return status_of(f"http://127.0.0.1:{port}/start/talk") == 200
            return False

        try:
            until_sync(has_started)
            yield f"http://127.0.0.1:{port}", server
        finally:
            (folder / "go").touch()
            server.terminate()


def status_of(url: str, last_id: str = "") -> int:
    try:
        with urlopen(Request(url, headers={"Last-Event-ID": last_id}), timeout=PATIENCE_S) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def events_of(url: str, last_id: str = "") -> Iterator[tuple[str, Any, str]]:
    """Yield the type, the data and the id of each event. The response is open after the first item, which is empty."""
    with urlopen(Request(url, headers={"Last-Event-ID": last_id}), timeout=PATIENCE_S) as response:
        assert response.headers["Content-Type"].startswith("text/event-stream")
        yield "", None, ""
        fields: dict[str, str] = {}
        for line in response:
            name, _, value = line.decode().rstrip("\n").partition(": ")
            fields[name] = value
            if not name and "data" in fields:
                yield fields.get("event", "message"), json.loads(fields["data"]), fields["id"]
                fields = {}


def read_all(url: str, last_id: str = "") -> list[tuple[str, Any]]:
    return [event[:2] for event in events_of(url, last_id)][1:]


@pytest.mark.parametrize("name", SERVERS)
def test_server_sends_the_output_as_events_and_continues_after_the_last_id(name, tmp_path):
    with serve(tmp_path, name) as (base, server):
        url = f"{base}/jobs/talk/stream"
        live = events_of(url)
        _, first, second = next(live), next(live), next(live)
        assert (first[:2], second[:2]) == (("message", "one\ntwo"), ("message", {"attempt": 1, "on": "2030-01-02"}))
        (tmp_path / "go").touch()
        rest = [("message", {"attempt": 2, "on": "2030-01-02"}), ("end", {"state": "succeeded", "truncated": False})]
        assert [event[:2] for event in live] == read_all(url, second[2]) == [("reset", None), first[:2], *rest]
        assert read_all(url, first[2]) == read_all(f"{url}?after={first[2]}") == rest
        assert (status_of(url, "end"), status_of(url, "nonsense")) == (204, 400)

        for kind in ("private", "broken", "flood", "later"):
            status_of(f"{base}/start/{kind}")
        assert status_of(f"{base}/jobs/private/stream") == status_of(f"{base}/jobs/unknown/stream") == 404
        assert read_all(f"{base}/jobs/broken/stream") == [("end", {"state": "failed", "truncated": False})]
        assert read_all(f"{base}/jobs/flood/stream") == [("end", {"state": "succeeded", "truncated": True})]

        if name != "django-wsgi":  # A stop signal ends an open response.
            next(waiting := events_of(f"{base}/jobs/later/stream"))
            server.terminate()
            assert [*waiting] == []


@pytest.mark.anyio
async def test_command_line_follows_the_output_and_fails_with_the_job():
    gate = asyncio.Event()

    @zhero.task(retries=1, backoff=0.001)
    async def talk(fails):
        zhero.emit("red \x1b[31m")
        zhero.emit({"attempt": zhero.current().attempt})
        await gate.wait()
        if fails or zhero.current().attempt == 1:
            raise ValueError("no luck")
        zhero.emit("end")

    async def follow(*arguments):
        command, pipe = [sys.executable, "-m", "zhero", "job", *arguments, "--follow", "--cluster=cli"], subprocess.PIPE
        return await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)

    async with zhero.Node([talk], cluster="cli"), asyncio.timeout(PATIENCE_S):
        good, bad = await talk.enqueue(False), await talk.enqueue(True)
        text, lines = await follow(good.id), await follow(bad.id, "--json")
        assert await text.stdout.readline() == b'red \\x1b[31m{"attempt": 1}\n'
        assert json.loads(await lines.stdout.readline())["value"] == "red \x1b[31m"
        gate.set()
        output, notices = await text.communicate()
        assert (text.returncode, output) == (0, b'red \\x1b[31m{"attempt": 2}\nend\n')
        assert b"withdrawn" in notices
        output, notices = await lines.communicate()
        assert (lines.returncode, json.loads(output.splitlines()[-1])["reset"]) == (1, True)
        assert b"no luck" in notices
