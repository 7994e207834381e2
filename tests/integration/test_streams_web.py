"""Streams through real servers of FastAPI, Django and Flask, and on the command line."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import urllib.error
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from urllib.request import Request, urlopen

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.stream_servers import SERVERS, THREAD_COUNT, StreamServer
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.slow

NO_TIME_LIMIT = {"RESPONSE_MAX_S": 3600, "WSGI_RESPONSE_MAX_S": 3600}


def status_of(url: str, last_id: str = "") -> int:
    try:
        with urlopen(Request(url, headers={"Last-Event-ID": last_id}), timeout=PATIENCE_S) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def events_of(url: str, last_id: str = "") -> Iterator[tuple[str, Any, str]]:
    """Yield the type, the data and the id of each event. The response is open after the first item, which is empty."""
    headers = {"Last-Event-ID": last_id, "Accept-Encoding": "gzip"}
    with urlopen(Request(url, headers=headers), timeout=PATIENCE_S) as response:
        assert response.headers["Content-Type"].startswith("text/event-stream")
        assert response.headers["Content-Encoding"] != "gzip"
        yield "", None, ""
        fields: dict[str, str] = {}
        for line in response:
            name, _, value = line.decode().rstrip("\n").partition(": ")
            fields[name] = value
            if not name and "data" in fields:
                yield fields.get("event", "message"), json.loads(fields["data"]), fields.get("id", "")
                fields = {}


def read_all(url: str, last_id: str = "") -> list[tuple[str, Any]]:
    return [event[:2] for event in events_of(url, last_id)][1:]


@pytest.mark.parametrize("name", variants([*SERVERS], in_ci=["fastapi", "django-asgi", "flask"]))
def test_server_sends_the_output_as_events_and_continues_after_the_last_id(name, tmp_path):
    with StreamServer(tmp_path, name, **NO_TIME_LIMIT) as server:
        server.start()
        server.get("start/talk")
        base = server.url
        url, states = f"{base}/jobs/talk/stream", events_of(f"{base}/jobs/talk/events")
        running = next(state for _, state, _ in states if state and "progress" in state)
        assert (running["state"], running["progress"]) == ("running", {"done": 1, "total": 2, "text": ""})
        live = events_of(url)
        _, first, second = next(live), next(live), next(live)
        assert (first[:2], second[:2]) == (("message", "one\ntwo"), ("message", {"attempt": 1, "on": "2030-01-02"}))
        (tmp_path / "go").touch()
        rest = [("message", {"attempt": 2, "on": "2030-01-02"}), ("end", {"state": "succeeded", "truncated": False})]
        assert [event[:2] for event in live] == read_all(url, second[2]) == [("reset", None), first[:2], *rest]
        assert read_all(url, first[2]) == read_all(f"{url}?after={first[2]}") == rest
        assert (status_of(url, "end"), status_of(url, "nonsense")) == (204, 400)
        assert [*states][-1] == ("message", {"id": "talk", "state": "succeeded"}, "end")
        assert status_of(f"{base}/jobs/talk/events", "end") == status_of(f"{base}/jobs/unknown/events") == 204

        for kind in ("private", "broken", "flood", "values", "later"):
            status_of(f"{base}/start/{kind}")
        assert status_of(f"{base}/jobs/private/stream") == status_of(f"{base}/jobs/unknown/stream") == 404
        assert status_of(f"{base}/jobs/private/events") == 404
        assert read_all(f"{base}/jobs/values/stream")[0][1] == [2**53 - 1, str(2**53 + 1), str(-(2**63)), "Grüße\u2028"]
        assert read_all(f"{base}/jobs/broken/stream") == [("end", {"state": "failed", "truncated": False})]
        assert read_all(f"{base}/jobs/flood/stream") == [("end", {"state": "succeeded", "truncated": True})]

        if "uvicorn" in SERVERS[name][1]:  # A stop signal ends an open response.
            next(waiting := events_of(f"{base}/jobs/later/stream"))
            server.process.terminate()
            assert [*waiting] == []


@pytest.mark.release
@pytest.mark.parametrize("name", SERVERS)
def test_idle_streams_send_keep_alives_and_release_their_resources(name, tmp_path):
    is_asgi = "uvicorn" in SERVERS[name][1]
    with StreamServer(tmp_path, name, KEEP_ALIVE_S=0.1, WSGI_KEEP_ALIVE_S=0.1, **NO_TIME_LIMIT) as server:
        server.start()
        server.get("start/later")
        for route in ("stream", "events", "stream"):  # Under WSGI, each round needs the threads of the last one.
            with ExitStack() as stack:
                for _ in range(THREAD_COUNT - 1):
                    stream = stack.enter_context(urlopen(f"{server.url}/jobs/later/{route}", timeout=PATIENCE_S))
                    assert b":\n" in stream
                assert json.loads(server.get("resources"))["connections"] == 0
                until_sync(lambda: not is_asgi or json.loads(server.get("resources"))["threads"] == 0)


@pytest.mark.release
def test_wsgi_response_ends_at_its_time_limit(tmp_path):
    with StreamServer(tmp_path, "flask", WSGI_RESPONSE_MAX_S=0.1) as server:
        server.start()
        server.get("start/later")
        assert read_all(f"{server.url}/jobs/later/stream") == []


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
        for text in ("山田\u3000太郎\t👩\u200d💻\r", "\n", {"Grüße\x9b": 2**60}, "a\rb\r"):
            zhero.emit(text)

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
        expected = f'red \\x1b[31m{{"attempt": 2}}\n山田\u3000太郎\t👩\u200d💻\n{{"Grüße\\u009b": {2**60}}}\na\\rb\\r\n'
        assert (text.returncode, output.decode()) == (0, expected)
        assert b"withdrawn" in notices
        output, notices = await lines.communicate()
        assert (lines.returncode, json.loads(output.splitlines()[-1])["value"]) == (1, {"attempt": 2})
        assert b"no luck" in notices
