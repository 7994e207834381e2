"""Tests of the dashboard without a browser: access control, API and actions, over ASGI, WSGI and a socket."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import re
import socket
import threading
from base64 import b64encode
from typing import Any
from urllib.parse import urlsplit
from wsgiref.util import setup_testing_defaults

import pytest

from tests.support.conversations import Node
from tests.support.fake_hub import FunctionChannel
from tests.support.waiting import PATIENCE_S, until_sync
from zhero._api.hub import Hub
from zhero._dashboard import guard
from zhero._dashboard.gateways import asgi
from zhero._dashboard.server import (
    CONNECTIONS_MAX_COUNT,
    HEAD_MAX_BYTES,
    PROBE_THREADS_COUNT,
    REQUESTS_MAX_COUNT,
    DashboardServer,
)
from zhero._dashboard.site import Dashboard
from zhero._dashboard.truncation import ITEMS_MAX_COUNT, truncate
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Answer, Call
from zhero._model.schema.values import Disposition, Failure, Outcome, Status, TaskSpec
from zhero._system.errors import BindFailed, ConfigError, JobNotFound, NotReached
from zhero._system.os.sockets import has_listener
from zhero.web import app, local, wsgi

MAIL = TaskSpec("mail", sensitive=("token",))
EVIL = "<img src=x onerror=alert(1)>\u202e"
TOKEN = "a-token-for-the-tests"
LOCAL = {"host": "localhost:8000", "authorization": f"Bearer {TOKEN}"}
JSON = {**LOCAL, "content-type": "application/json"}


class EngineHub(Hub):
    """A hub whose cluster is one engine, driven by hand."""

    def __init__(self) -> None:
        super().__init__()
        self.node = Node(MAIL, TaskSpec("tick", frequency_ms=60_000), capacity=2)
        self.calls: list[Call] = []

    def _answer(self, call: Call) -> Answer:
        self.calls.append(call)
        answer = self.node.ask(call)
        assert answer is not None
        return answer

    @property
    def _channel(self):
        return FunctionChannel(self._answer)

    def put(self, params: dict[str, Any]) -> JobId:
        return self.node.enqueue("mail", 1, params=encode(params, "params"))[0]

    def fail(self, job: JobId, message: str = "no") -> None:
        outcome = Outcome(Status.FAILED, failure=Failure("ValueError", message, "Traceback"))
        self.node.finished(job, Disposition.DEAD, outcome)


@pytest.fixture(autouse=True)
def token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_DASHBOARD_TOKEN", TOKEN)


@pytest.fixture
def hub() -> EngineHub:
    return EngineHub()


class Reply:
    """The status, headers and body of a response."""

    def __init__(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.status, self.headers, self.body = status, headers, body

    @property
    def json(self) -> Any:
        return json.loads(self.body)


def send_request(
    application: Any,
    path: str,
    method: str = "GET",
    *,
    headers: dict[str, str] | None = None,
    body: bytes = b"",
    query: str = "",
    client: str | None = "127.0.0.1",
    **scope: Any,
) -> Reply:
    """Send one request to an ASGI application."""
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    full_scope = {
        "type": "http",
        "http_version": "1.1",
        "method": method,
        "path": path,
        "query_string": query.encode(),
        "headers": [(name.encode(), value.encode()) for name, value in (headers or LOCAL).items()],
        "client": client and (client, 5),
        **scope,
    }
    asyncio.run(application(full_scope, receive, send))
    begin, end = sent
    return Reply(begin["status"], {name.decode(): value.decode() for name, value in begin["headers"]}, end["body"])


def post_action(application: Any, action: str, **payload: Any) -> Reply:
    return send_request(application, f"/api/{action}", "POST", headers=JSON, body=json.dumps(payload).encode())


# --- access control ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("client", "headers", "version", "status"),
    [
        ("127.0.0.1", {"host": "localhost:8000"}, "1.1", 200),
        ("::1", {"host": "[::1]:8000"}, "1.1", 200),
        ("::ffff:127.0.0.1", {"host": "127.0.0.1"}, "2", 200),
        ("10.0.0.7", {"host": "localhost"}, "1.1", 403),
        (None, {"host": "localhost"}, "1.1", 403),
        ("127.0.0.1", {"host": "attacker.example"}, "1.1", 403),
        ("127.0.0.1", {"host": "localhost.attacker.example"}, "1.1", 403),
        ("127.0.0.1", {"host": "[x"}, "1.1", 403),
        ("127.0.0.1", {}, "1.1", 403),
        ("127.0.0.1", {"host": "localhost", "x-forwarded-for": "10.0.0.7"}, "1.1", 403),
        ("127.0.0.1", {"host": "localhost"}, "1.0", 403),
    ],
)
def test_local_only_dashboard_rejects_requests_from_other_machines(
    hub: EngineHub, client: str | None, headers: dict[str, str], version: str, status: int
) -> None:
    for path in ("/api/overview", "/"):
        reply = send_request(
            app(hub, allow=local), path, headers=headers or {"accept": "*/*"}, client=client, http_version=version
        )
        assert reply.status == status, reply.body
    assert bool(hub.calls) == (status == 200)


@pytest.mark.parametrize("header", ["", "Bearer ", "Bearer wrong", "Bearer é", f"Basic {TOKEN}"])
def test_local_request_without_the_token_is_refused(hub: EngineHub, header: str) -> None:
    headers = {**JSON, "authorization": header, "cookie": "zhero-token-0=; zhero-token-1=wrong"}
    for method, path in (("GET", "/"), ("GET", "/api/jobs"), ("POST", "/api/retry"), ("POST", "/login")):
        assert send_request(app(hub), path, method, headers=headers).status == 403
    assert not hub.calls


def test_login_cookie_is_accepted_by_another_instance_of_the_dashboard(hub: EngineHub) -> None:
    cookie = send_request(app(hub), "/login", "POST").headers["set-cookie"]
    assert "HttpOnly" in cookie
    assert send_request(app(hub), "/api/jobs", headers={"cookie": f"a=b; {cookie.partition(';')[0]}"}).status == 200


def log_in(hub: EngineHub) -> str:
    return send_request(app(hub), "/login", "POST").headers["set-cookie"].partition(";")[0]


def test_session_does_not_reveal_the_token_and_cannot_be_extended(hub: EngineHub) -> None:
    cookie = log_in(hub)
    name, _, session = cookie.partition("=")
    assert TOKEN not in cookie
    for path, method in (("/login", "POST"), ("/api/jobs", "GET")):
        assert send_request(app(hub), path, method, headers={"authorization": f"Bearer {session}"}).status == 403
    assert send_request(app(hub), "/login", "POST", headers={"cookie": cookie}).status == 403
    for value in (f"9{session}", session[:-1], "9" * 5000 + ".0", "9999999999.é"):
        assert send_request(app(hub), "/api/jobs", headers={"cookie": f"{name}={value}"}).status == 403
    assert send_request(app(hub, token="another-" + TOKEN), "/api/jobs", headers={"cookie": cookie}).status == 403


def test_session_ends(hub: EngineHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard, "SESSION_S", 0)
    assert send_request(app(hub), "/api/jobs", headers={"cookie": log_in(hub)}).status == 403


def test_token_itself_is_not_accepted_as_a_cookie(hub: EngineHub) -> None:
    assert send_request(app(hub), "/api/jobs", headers={"cookie": f"zhero-token-0={TOKEN}"}).status == 403


def test_logout_deletes_the_cookie_unless_another_origin_asks(hub: EngineHub) -> None:
    deleted = send_request(app(hub), "/logout", "POST", headers=JSON).headers["set-cookie"]
    assert re.fullmatch(f"{log_in(hub).partition('=')[0]}=; .*Max-Age=0", deleted)
    refused = send_request(app(hub), "/logout", "POST", headers={**JSON, "sec-fetch-site": "cross-site"})
    assert (refused.status, refused.headers.get("set-cookie")) == (403, None)


def scrape(hub: EngineHub) -> Reply:
    return send_request(app(hub, metrics_token=TOKEN), "/metrics", headers={"authorization": f"Bearer {TOKEN}"})


@pytest.mark.parametrize(
    ("token", "headers", "status"),
    [
        (None, b"Host: localhost", b"200"),
        (None, b"Host: shop.example", b"403"),
        (None, b"Host: localhost\r\nX-Forwarded-For: 10.0.0.7", b"403"),
        (TOKEN, b"Host: localhost", b"403"),
    ],
    ids=["local", "other-name", "proxied", "token-is-set"],
)
def test_loopback_server_sends_metrics_to_a_local_request(
    hub: EngineHub, token: str | None, headers: bytes, status: bytes
) -> None:
    async def main() -> bytes:
        async with DashboardServer(Dashboard(hub, metrics_token=token), "127.0.0.1", 0) as server:
            return await _exchange(server.url, b"GET /metrics HTTP/1.1\r\nConnection: close\r\n%s\r\n\r\n" % headers)

    assert asyncio.run(main()).split()[1] == status


def test_server_on_all_addresses_sends_no_metrics_without_a_token(hub: EngineHub) -> None:
    async def main() -> bytes:
        async with DashboardServer(Dashboard(hub), "0.0.0.0", 0) as server:
            return await _exchange(server.url, b"GET /metrics HTTP/1.1\r\nConnection: close\r\nHost: localhost\r\n\r\n")

    assert asyncio.run(main()).split()[1] == b"403"


def test_probe_sends_no_error_message() -> None:
    def unreachable() -> Any:
        raise NotReached("no reply from db-host-7")

    reply = send_request(app(unreachable), "/ready")
    assert (reply.status, reply.body) == (503, b"no member of the cluster is reachable\n")


def test_mounted_metrics_need_their_token(hub: EngineHub) -> None:
    refused = send_request(app(hub, allow=local), "/metrics")
    assert (refused.status, b"ZHERO_METRICS_TOKEN" in refused.body) == (403, True)
    closed, headers = app(hub, metrics_token="m" * 16), {"authorization": f"Bearer {'m' * 16}"}
    assert send_request(closed, "/metrics").status == 403
    assert send_request(closed, "/metrics", headers=headers).status == 200
    assert send_request(closed, "/api/jobs", headers=headers).status == 403


@pytest.mark.parametrize("options", [{"token": "short"}, {"metrics_token": ""}, {"token": TOKEN, "allow": local}])
def test_invalid_access_token_configuration_raises_an_error(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        app(**options)


def test_backlog_metric_does_not_count_jobs_of_a_paused_task_as_ready(hub: EngineHub) -> None:
    hub.node.enqueue("mail", 5)  # two of them are assigned
    assert b'zhero_backlog_jobs{task="mail",state="ready"} 3' in scrape(hub).body
    post_action(app(hub), "pause", task="mail")
    lines = scrape(hub).body.decode().splitlines()
    assert 'zhero_backlog_jobs{task="mail",state="ready"} 0' in lines
    assert 'zhero_backlog_jobs{task="mail",state="paused"} 0' not in lines
    assert 'zhero_jobs{state="ready"} 0' in lines


def test_wait_time_of_a_finished_job_is_recorded_in_the_metrics(hub: EngineHub) -> None:
    hub.node.finished(hub.put({}), Disposition.DONE, Outcome(Status.SUCCEEDED))
    assert b'zhero_job_wait_seconds_count{task="mail",node="n1"} 1' in scrape(hub).body


def test_metric_series_start_at_zero(hub: EngineHub) -> None:
    lines = scrape(hub).body.decode().splitlines()
    assert 'zhero_jobs_ended_total{task="mail",node="n1",status="failed"} 0' in lines
    assert 'zhero_job_duration_seconds_count{task="mail",node="n1"} 0' in lines


def test_custom_functions_decide_who_can_view_the_dashboard_and_who_can_make_changes(
    hub: EngineHub, caplog: pytest.LogCaptureFixture
) -> None:
    async def allow(request: Any) -> str | None:
        return request.scope.get("user")

    def is_guest(request: Any) -> bool:
        return request.scope.get("user") == "guest"

    job = hub.put({})
    hub.fail(job)
    dashboard = app(hub, allow=allow, read_only=is_guest)
    assert send_request(dashboard, "/api/overview").status == 403
    for user, status in (("guest", 403), ("ann\n", 200)):
        assert send_request(dashboard, "/api/overview", client="10.0.0.7", user=user).json["visitor"]["may_act"] == (
            status == 200
        )
        with caplog.at_level(logging.INFO, "zhero"):
            reply = send_request(dashboard, "/api/retry", "POST", headers=JSON, body=b'{"all": true}', user=user)
        assert reply.status == status
    (line,) = [record.getMessage() for record in caplog.records]
    assert line == '· dashboard action user=ann\\n action=retry request={"all": true}'


def test_basic_auth_accepts_only_the_right_password(hub: EngineHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard, "WRONG_PASSWORD_DELAY_S", 0.0)
    site = asgi(Dashboard(hub, password="correct horse"))

    def status(given: str) -> int:
        headers = {"host": "jobs.example", **({"authorization": given} if given else {})}
        reply = send_request(site, "/api/overview", headers=headers, client="10.0.0.7", http_version="1.0")
        assert ("www-authenticate" in reply.headers) == (reply.status == 401)
        return reply.status

    def basic(text: str) -> str:
        return f"Basic {b64encode(text.encode()).decode()}"

    assert status(basic("ann:correct horse")) == 200
    for wrong in ("", "Basic", "Basic !", "Basic /w==", "Bearer x", basic("ann:battery"), basic("correct horse")):
        assert status(wrong) == 401, wrong


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"origin": "http://localhost:8000"}, 200),
        ({"sec-fetch-site": "same-origin", "origin": "https://jobs.example"}, 200),
        ({"origin": "http://attacker.example"}, 403),
        ({"origin": "http://localhost:9000"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": "http://[x"}, 403),
        ({"sec-fetch-site": "same-site"}, 403),
        ({"sec-fetch-site": "cross-site"}, 403),
        ({"content-type": "text/plain"}, 403),
        ({"content-type": "application/x-www-form-urlencoded"}, 403),
    ],
)
def test_cross_origin_actions_are_refused(hub: EngineHub, headers: dict[str, str], status: int) -> None:
    hub.fail(hub.put({}))
    reply = send_request(app(hub), "/api/discard", "POST", headers={**JSON, **headers}, body=b'{"all": true}')
    assert reply.status == status
    assert hub.node.status().dead == (0 if status == 200 else 1)


def test_get_request_cannot_run_an_action(hub: EngineHub) -> None:
    assert send_request(app(hub), "/api/discard", query="all=true").status == 404
    assert send_request(app(hub), "/", "POST", headers=JSON).status == 405
    assert not hub.calls


# --- probes and metrics -----------------------------------------------------------------------------------------------


def test_health_probes_need_no_token_and_do_not_query_the_cluster(hub: EngineHub) -> None:
    for path in ("/live", "/ready"):
        assert send_request(app(hub), path, client="10.0.0.7", headers={"host": "10.0.0.9"}).status == 200
    assert send_request(app(), "/live").status == 200
    assert send_request(app(), "/ready").status == 503
    assert not hub.calls


SAMPLE = re.compile(r'([a-z_]+)(\{(?:[a-z]+="(?:[^"\\\n]|\\.)*",?)*\})? (\S+)')


def test_metrics_are_valid_prometheus_text_without_duplicates(hub: EngineHub) -> None:
    hub.node.define(MAIL, TaskSpec('a"b\\c\n'))
    hub.node.enqueue('a"b\\c\n')
    hub.fail(hub.put({}))
    hub.node.engine.process.probes.durations = {"mail": [0.75, 1, 0, 0, 0, 1, *[0] * 7]}
    reply = scrape(hub)
    assert reply.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    lines = reply.body.decode().splitlines()
    samples = [line for line in lines if not line.startswith("#")]
    assert all(SAMPLE.fullmatch(line) for line in samples)
    assert len({line.rpartition(" ")[0] for line in samples}) == len(samples)
    families = [line.split()[2] for line in lines if line.startswith("# TYPE")]
    assert len(set(families)) == len(families)
    for line in (
        'zhero_jobs_enqueued_total{task="a\\"b\\\\c\\n",node="n1"} 1',
        'zhero_jobs_ended_total{task="mail",node="n1",status="failed"} 1',
        'zhero_job_duration_seconds_bucket{task="mail",node="n1",le="0.005"} 1',
        'zhero_job_duration_seconds_bucket{task="mail",node="n1",le="1"} 2',
        'zhero_job_duration_seconds_bucket{task="mail",node="n1",le="+Inf"} 2',
        'zhero_job_duration_seconds_sum{task="mail",node="n1"} 0.75',
        'zhero_jobs{state="dead"} 1',
        'zhero_owner{node="n1"} 1',
        'zhero_loop_lag_seconds{node="n1"} 0.0',
        "zhero_members 1",
    ):
        assert line in samples, line


# --- screens ----------------------------------------------------------------------------------------------------------


def test_job_list_is_filtered_and_paginated(hub: EngineHub) -> None:
    for number in range(60):
        hub.put({"to": number})
    dashboard = app(hub)
    first = send_request(dashboard, "/api/jobs", query="stage=waiting&task=mail").json
    assert (len(first["jobs"]), first["total"]) == (50, 60)
    rest = send_request(dashboard, "/api/jobs", query=f"stage=waiting&task=mail&after={first['more']}").json
    assert (len(rest["jobs"]), rest["more"]) == (10, None)
    assert send_request(dashboard, "/api/jobs", query="after=nonsense").status == 400


def test_job_data_is_redacted_and_truncated(hub: EngineHub) -> None:
    job = hub.put({"to": EVIL, "token": "s3cret", "body": "x" * 1_000_000})
    hub.fail(job, EVIL)
    dashboard = app(hub)
    row = send_request(dashboard, "/api/failed")
    assert len(row.body) < 2_000
    details = send_request(dashboard, "/api/job", query=f"id={job:032x}")
    assert len(details.body) < 30_000
    for reply in (row, details):
        assert reply.headers["content-type"] == "application/json"
        assert reply.headers["x-content-type-options"] == "nosniff"
        data = reply.json["job"] if "job" in reply.json else reply.json["jobs"][0]
        assert data["params"]["to"] == EVIL
        assert data["params"]["token"] == "(hidden)"
        assert data["params"]["body"].endswith("(1,000,000 characters)")
        assert data["error"] == f"ValueError: {EVIL}"
        assert b"s3cret" not in reply.body


def test_long_strings_lists_and_dicts_are_truncated() -> None:
    assert truncate({"a": ["x" * 9, 1, None]}, 4) == {"a": ["xxxx… (9 characters)", 1, None]}
    assert truncate([0] * (ITEMS_MAX_COUNT + 3), 4)[ITEMS_MAX_COUNT:] == ["… (3 more)"]
    assert truncate({str(n): n for n in range(ITEMS_MAX_COUNT + 3)}, 4)["…"] == "(3 more)"


def test_api_returns_the_data_for_each_dashboard_page(hub: EngineHub) -> None:
    dashboard = app(hub)
    hub.node.engine.process.probes.durations = {"mail": [0.75, 1, 0, 0, 0, 1, *[0] * 7]}
    assert send_request(dashboard, "/api/overview").json["queues"] == {
        "global": 0,
        "local": 0,
        "delayed": 1,
        "processing": 0,
    }
    (mail, tick) = send_request(dashboard, "/api/tasks").json["tasks"]
    assert (mail["name"], mail["members"], mail["mean_ms"]) == ("mail", 1, 375)
    assert tick["mean_ms"] is None
    assert send_request(dashboard, "/api/task", query="name=mail").json["params"] is None
    assert [schedule["name"] for schedule in send_request(dashboard, "/api/schedules").json["tasks"]] == ["tick"]
    assert [member["name"] for member in send_request(dashboard, "/api/members").json["members"]] == ["n1"]
    assert send_request(dashboard, "/api/job", query="id=nothing").status == 404
    hub.node.engine.process.probes.stack_of = lambda job: f"line {job}"
    assert send_request(dashboard, "/api/stack", query=f"id={7:032x}").json["stack"] == "line 7"
    assert send_request(dashboard, "/api/nothing").status == 404


# --- actions ----------------------------------------------------------------------------------------------------------


def test_mistyped_filter_does_not_select_every_failed_job(hub: EngineHub) -> None:
    hub.fail(hub.put({}))
    assert post_action(app(hub), "discard", all=True, eror="OSError").status == 400
    assert hub.node.status().dead == 1


def test_integers_that_a_browser_would_round_are_sent_as_strings() -> None:
    assert truncate([2**53 - 1, 2**53 + 1, -(2**63), True], 100) == [2**53 - 1, str(2**53 + 1), str(-(2**63)), True]


def test_failed_jobs_are_retried_and_discarded_by_id_or_in_bulk(hub: EngineHub) -> None:
    jobs = [hub.put({}) for _ in range(5)]
    for job in jobs:
        hub.fail(job)
    dashboard = app(hub)
    assert post_action(dashboard, "retry", ids=[f"{jobs[0]:032x}", "unknown"]).json == {"done": 1}
    assert post_action(dashboard, "discard", ids=[f"{job:032x}" for job in jobs[1:3]]).json == {"done": 2}
    assert post_action(dashboard, "retry", all=True, task="other").json == {"done": 0}
    assert post_action(dashboard, "retry", all=True, task="mail").json == {"done": 2}
    assert hub.node.status().dead == 0


def test_bulk_action_respects_the_filter(hub: EngineHub) -> None:
    for message in ("no stamp", "no stamp", "no address"):
        hub.fail(hub.put({}), message)
    dashboard = app(hub)
    assert post_action(dashboard, "discard", all=True, task="mail", text="stamp").json == {"done": 2}
    assert post_action(dashboard, "discard", all=True, text="nothing").json == {"done": 0}
    assert hub.node.status().dead == 1


def test_dashboard_actions_control_jobs_tasks_and_schedules(hub: EngineHub) -> None:
    dashboard = app(hub)
    hub.node.enqueue("mail", 2)  # Fill both worker slots.
    assert post_action(dashboard, "pause", task="mail", minutes=5).json == {"done": []}
    assert len(hub.node.status().pauses) == 1
    assert post_action(dashboard, "resume", task="mail").json == {"done": True}
    assert not hub.node.status().pauses
    job = post_action(dashboard, "enqueue", task="mail", params={"to": "ann", "n": "7"}).json["done"]
    assert send_request(dashboard, "/api/job", query=f"id={job}").json["job"]["params"] == {"to": "ann", "n": 7}
    assert post_action(dashboard, "cancel", ids=[job]).json == {"done": 1}
    assert post_action(dashboard, "stop-task", task="tick").json == {"done": True}
    assert post_action(dashboard, "start-task", task="tick").json == {"done": True}


@pytest.mark.parametrize(
    ("action", "body"),
    [
        ("retry", b"{"),
        ("retry", b"[" * 100_000),
        ("retry", b"[]"),
        ("retry", b"{}"),
        ("retry", b'{"ids": [7]}'),
        ("retry", b'{"ids": "all"}'),
        ("retry", json.dumps({"ids": ["x"] * 1001}).encode()),
        ("enqueue", b'{"task": "unknown task"}'),
        ("enqueue", b'{"task": "mail", "params": {"a": 1}}'),
        ("pause", b'{"task": "mail", "minutes": -1}'),
        ("pause", b'{"task": "mail", "minutes": 1e300}'),
        ("pause", b'{"task": ""}'),
    ],
)
def test_invalid_action_request_gets_400_with_a_reason(hub: EngineHub, action: str, body: bytes) -> None:
    reply = send_request(app(hub), f"/api/{action}", "POST", headers=JSON, body=body)
    assert reply.status == 400
    assert reply.json["error"]


def test_internal_error_is_logged_but_not_revealed(hub: EngineHub, caplog: pytest.LogCaptureFixture) -> None:
    def broken() -> Hub:
        raise RuntimeError("s3cret")

    reply = send_request(app(broken), "/api/overview")
    assert reply.status == 500
    assert b"s3cret" not in reply.body
    assert "s3cret" in caplog.text


# --- servers ----------------------------------------------------------------------------------------------------------


def test_mount_prefix_is_stripped_from_paths(hub: EngineHub) -> None:
    for path in ("/jobs/live", "/live"):
        assert send_request(app(hub), path, root_path="/jobs").status == 200
    reply = send_request(app(hub), "/jobs", root_path="/jobs")
    assert (reply.status, reply.headers["location"]) == (307, "jobs/")


def test_oversized_request_gets_413(hub: EngineHub) -> None:
    assert send_request(app(hub), "/api/retry", "POST", headers=JSON, body=bytes(2_000_000)).status == 413


def test_wsgi_application_serves_the_same_routes(hub: EngineHub) -> None:
    def call(path: str, **environ: Any) -> tuple[str, bytes]:
        data: dict[str, Any] = {"PATH_INFO": path, "REMOTE_ADDR": "127.0.0.1", "SERVER_PROTOCOL": "HTTP/1.1"}
        data["HTTP_AUTHORIZATION"] = LOCAL["authorization"]
        setup_testing_defaults(data)
        received: list[str] = []
        body = wsgi(hub)({**data, **environ}, lambda status, headers: received.append(status))
        return received[0], b"".join(body)

    assert call("/live") == ("200 OK", b"alive\n")
    assert json.loads(call("/api/jobs", QUERY_STRING="stage=scheduled")[1])["total"] == 1
    assert call("/api/overview", HTTP_AUTHORIZATION="")[0] == "403 Forbidden"
    assert call("/api/retry", REQUEST_METHOD="POST", CONTENT_LENGTH="99999999")[0].startswith("413")
    assert call("", SCRIPT_NAME="/jobs")[0] == "307 Temporary Redirect"


async def _exchange(url: str, *requests: bytes) -> bytes:
    """Send raw bytes to the server, and return everything that it sends before it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2].strip("/")))
    writer.writelines(requests)
    async with asyncio.timeout(10):
        received = await reader.read()
    await _close(writer)
    return received


async def _close(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET /live HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", b"200"),
        (b"HEAD /live HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", b"200"),
        (b"GET /../../etc/passwd HTTP/1.0\r\nAuthorization: Bearer %b\r\n\r\n" % TOKEN.encode(), b"404"),
        (b"GET /%%2e%%2e/site.py HTTP/1.0\r\nAuthorization: Bearer %b\r\n\r\n" % TOKEN.encode(), b"404"),
        (b"GET http://localhost/live HTTP/1.0\r\n\r\n", b"200"),
        pytest.param(b"GET /live HTTP/1.0\r\nX: a" + b" " * 32_000 + b"a\r\n\r\n", b"200", id="spaces"),
        (b"nonsense\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost : x\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", b"400"),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nnonsense\r\n", b"400"),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n", b"400"),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999\r\n\r\n", b"413"),
        pytest.param(b"POST / HTTP/1.0\r\nContent-Length: " + b"9" * 5000 + b"\r\n\r\n", b"400", id="digits"),
        pytest.param(b"GET http://[/ HTTP/1.0\r\n\r\n", b"400", id="target"),
        pytest.param(b"GET / HTTP/1.1\r\nX: ".ljust(HEAD_MAX_BYTES, b"x"), b"431", id="long-head"),
    ],
)
def test_builtin_server_rejects_malformed_requests(
    hub: EngineHub, request_: bytes, status: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> bytes:
        async with DashboardServer(Dashboard(hub), "127.0.0.1", 0) as server:
            return await _exchange(server.url, request_)

    received = asyncio.run(main())
    assert received.split()[1] == status
    assert received.endswith(b"\r\n\r\n") == request_.startswith(b"HEAD")
    assert not caplog.records


LIVE = b"GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n"
LAST_LIVE = LIVE.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")


def _connect(server: DashboardServer, sent: bytes = b"") -> socket.socket:
    url = urlsplit(server.url)
    connection = socket.create_connection((url.hostname, url.port), timeout=PATIENCE_S)
    connection.sendall(sent)
    return connection


def _is_closed(connection: socket.socket) -> bool:
    with contextlib.suppress(ConnectionError):
        return connection.recv(1) == b""
    return True


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "::1"])
def test_builtin_server_keeps_connections_alive_and_frees_its_port(hub: EngineHub, host: str) -> None:
    if host == "::1" and has_listener(host, 0) is None:
        pytest.skip("this host has no IPv6")

    async def main() -> None:
        async with DashboardServer(Dashboard(hub), host, 0) as server:
            with _connect(server, LIVE + LIVE + LAST_LIVE) as connection, connection.makefile("rb") as replies:
                assert replies.read().count(b"alive") == 3
            port = urlsplit(server.url).port
            with pytest.raises(BindFailed, match=str(port)):
                await DashboardServer(Dashboard(hub), host, port).__aenter__()
        async with DashboardServer(Dashboard(hub), host, port):
            pass

    asyncio.run(main())
    until_sync(lambda: not [each for each in threading.enumerate() if "waitress" in each.name], "threads remain")


@pytest.mark.parametrize(
    "sent",
    [b"", b"GET /live HTTP/1.1\r\nHo", b"POST /login HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{"],
    ids=["idle", "slow-head", "slow-body"],
)
def test_probe_replaces_the_oldest_idle_connection(
    hub: EngineHub, sent: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        with contextlib.ExitStack() as stack:
            async with DashboardServer(Dashboard(hub), "127.0.0.1", 0) as server:
                idle = [stack.enter_context(_connect(server, sent)) for _ in range(CONNECTIONS_MAX_COUNT)]
                assert b"alive" in await _exchange(server.url, LAST_LIVE)
                assert _is_closed(idle[0])
            assert _is_closed(idle[-1])

    caplog.set_level(logging.INFO)
    asyncio.run(main())
    assert not caplog.records


def test_probes_get_through_while_requests_hang(hub: EngineHub, caplog: pytest.LogCaptureFixture) -> None:
    entered, may_return = threading.Semaphore(0), threading.Event()
    page = LIVE.replace(b"/live", b"/")

    async def allow(_: object) -> bool:
        entered.release()
        return may_return.wait(PATIENCE_S)

    async def main() -> None:
        with contextlib.ExitStack() as stack:
            async with DashboardServer(Dashboard(hub, allow), "127.0.0.1", 0) as server:
                slow = [stack.enter_context(_connect(server, page)) for _ in range(REQUESTS_MAX_COUNT)]
                assert all(entered.acquire(timeout=PATIENCE_S) for _ in slow)
                further = [stack.enter_context(_connect(server, page)) for _ in range(2 * PROBE_THREADS_COUNT)]
                assert {connection.recv(4096).split()[1] for connection in further} == {b"503"}
                for path in (b"/live", b"/ready"):
                    assert (await _exchange(server.url, LAST_LIVE.replace(b"/live", path))).split()[1] == b"200"
                slow.pop().close()  # A client that gives up is not logged.
                may_return.set()
                assert {connection.recv(4096).split()[1] for connection in slow} == {b"200"}
                assert stack.enter_context(_connect(server, page)).recv(4096).split()[1] == b"200"

    caplog.set_level(logging.INFO)
    asyncio.run(main())
    assert not caplog.records


def test_builtin_server_stops_although_a_request_hangs(hub: EngineHub, caplog: pytest.LogCaptureFixture) -> None:
    entered, may_return, returned = threading.Event(), threading.Event(), threading.Event()

    async def allow(_: object) -> bool:
        entered.set()
        may_return.wait(PATIENCE_S)
        returned.set()
        return True

    async def main() -> None:
        async with DashboardServer(Dashboard(hub, allow), "127.0.0.1", 0) as server:
            connection = _connect(server, LIVE.replace(b"/live", b"/"))
            assert entered.wait(PATIENCE_S)
        with connection:
            assert _is_closed(connection)

    caplog.set_level(logging.INFO)
    asyncio.run(main())
    assert not returned.is_set()
    may_return.set()
    until_sync(lambda: not [each for each in threading.enumerate() if "waitress" in each.name], "threads remain")
    assert not caplog.records


def test_unknown_job_raises_jobnotfound(hub: EngineHub) -> None:
    with pytest.raises(JobNotFound):
        asyncio.run(hub.job("nothing"))
