"""The routes of `zhero.fastapi.router` with each kind of result, final state and job id."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import reduce
from typing import Any
from urllib.parse import quote
from uuid import UUID

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic import SecretStr

import zhero
from tests.support.waiting import until_sync
from zhero._system.diagnostics.private_names import warn_of_change
from zhero.fastapi import BackgroundTasks, lifespan, router
from zhero.testing import override_node


@zhero.task(renamed_from="repeat")
async def echo(value: Any) -> Any:
    return value


@zhero.task
async def end(how: str) -> bytes:
    errors = {"skip": zhero.Skip("done"), "expire": zhero.Skip(expired=True), "discard": zhero.Discard("no")}
    if how == "return":
        return b"\xff"
    raise errors.get(how, ValueError("broken"))


@zhero.task(scope="all")
async def end_everywhere(how: str) -> bytes:
    return await end(how)


@zhero.task
async def approve() -> bool:
    return await zhero.Message("approval", bool).receive(key="confidential")


def count(number: int) -> None: ...


async def count_async(number: int) -> None: ...


def unlock(pin: SecretStr) -> None:
    raise ValueError(f"{pin.get_secret_value()} is wrong")


TASKS = [echo, end, end_everywhere, approve]
app = FastAPI(lifespan=lifespan(tasks=TASKS))
app.include_router(router(lambda _, job_id: job_id != "not/mine"), prefix="/jobs")


@app.get("/jobs/{job_id}/owner")
async def owner(job_id: str) -> str:
    return f"owner of {job_id}"


@app.post("/count")
async def post_count(background: BackgroundTasks) -> None:
    background.add_task(count, 1)
    background.add_task(count_async, 2)
    background.add_task(count, number=3)


@app.post("/unlock")
async def post_unlock(background: BackgroundTasks) -> None:
    background.add_task(unlock, SecretStr("pin-4711"))


@pytest.fixture
def client() -> Iterator[TestClient]:
    with override_node(TASKS, inline=True), TestClient(app) as client:
        yield client


def test_secret_argument_of_a_background_function_is_hidden() -> None:
    with override_node(TASKS) as node, TestClient(app) as client:
        client.post("/unlock")
        until_sync(node.failed_jobs_sync)
        (view,) = node.failed_jobs_sync().values()
        assert (view.params["params"], "(hidden) is wrong" in repr(view)) == ({"pin": "(hidden)"}, True)
        assert "4711" not in repr(node.job_sync(view.id).attempts)


def test_suspended_job_has_its_own_state(client: TestClient) -> None:
    job = approve.enqueue_sync()
    expected = {"id": job.id, "state": "suspended", "attempt": 1, "reason": "message", "until": None}
    assert client.get(f"/jobs/{job.id}").json() == expected


@pytest.mark.parametrize("key", ["_ROUTE_EXIT_STACK", "_REQUEST_EXIT_STACK"])
def test_renamed_exit_stack_gives_one_warning(
    client: TestClient, key: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    warn_of_change.cache_clear()
    path = f"/jobs/{echo.enqueue_sync(1).id}/result"
    assert client.get(path).status_code == 200
    assert "does not support" not in caplog.text
    monkeypatch.setattr(f"zhero.fastapi.{key}", "renamed")
    assert client.get(path).status_code == client.get(path).status_code == 200
    assert caplog.text.count("does not support this version of FastAPI's renamed") == 1


def test_every_kind_of_result_has_a_response(client: TestClient) -> None:
    cases: list[tuple[Any, dict[str, Any]]] = [
        ([None, True, 2**80, 1.5, float("nan"), "é"], {"result": [None, True, 2**80, 1.5, None, "é"]}),
        ([(1,), {2}, frozenset([3]), {(4, 5): 6, 7: 8}], {"result": [[1], [2], [3], {"4,5": 6, "7": 8}]}),
        (datetime(2026, 1, 2, tzinfo=UTC), {"result": "2026-01-02T00:00:00Z"}),
        ([date(2026, 1, 2), time(3), timedelta(1)], {"result": ["2026-01-02", "03:00:00", "P1D"]}),
        ([Decimal("1.10"), UUID(int=0)], {"result": ["1.10", str(UUID(int=0))]}),
        (b"text", {"result": "text"}),
        ({b"\xff": [b"\x89PNG", b"abc"]}, {"result": {"_w==": ["iVBORw==", "YWJj"]}, "bytes": "base64url"}),
    ]
    for value, body in cases:
        job = echo.enqueue_sync(value)
        assert client.get(f"/jobs/{job.id}/result").json() == {"id": job.id, **body}
    deep: Any = reduce(lambda inner, _: [inner], range(600), [0])
    for value in ({frozenset([1]): 1}, deep):
        assert client.get(f"/jobs/{echo.enqueue_sync(value).id}/result").status_code == 406


@pytest.mark.release
@pytest.mark.parametrize(
    ("how", "state", "status"),
    [
        ("return", "succeeded", 200),
        ("skip", "skipped", 409),
        ("expire", "expired", 409),
        ("discard", "failed", 500),
        ("raise", "failed", 500),
    ],
)
def test_final_state(client: TestClient, how: str, state: str, status: int) -> None:
    single, broadcast = (f"/jobs/{task.enqueue_sync(how).id}" for task in (end, end_everywhere))
    for url in (single, broadcast):
        assert client.get(url).json()["state"] == state
        assert f'"state": "{state}"' in client.get(f"{url}/events").text
    assert client.get(f"{single}/result").status_code == status
    member = client.get(f"{broadcast}/result").json()["result"]["test"]
    assert member["status"] == ("discarded" if how == "discard" else state)
    assert member["value"] == ("_w==" if how == "return" else None)
    assert (member["error"] is None) == (how in ("return", "skip"))


@pytest.mark.release
@pytest.mark.parametrize("path", ["", "/result", "/events", "/stream"])
def test_no_route_sends_the_exception(client: TestClient, path: str) -> None:
    for task in (end, end_everywhere):
        text = client.get(f"/jobs/{task.enqueue_sync('raise').id}{path}").text
        assert ("broken" in text, "ValueError" in text) == (False, False)


def test_job_that_did_not_start_in_time_is_expired() -> None:
    with override_node(TASKS, workers=0) as node, TestClient(app) as client:
        url = f"/jobs/{echo.options(expires=60).enqueue_sync(1).id}"
        assert client.get(f"{url}/result?timeout=0").status_code == 504
        assert client.get(f"{url}/result?timeout=nan").status_code == 422
        node.advance_sync(3600)
        assert client.get(url).json()["state"] == "expired"
        assert client.get(f"{url}/result").status_code == 409


@pytest.mark.release
def test_custom_id_may_contain_slashes(client: TestClient) -> None:
    for job_id in ("a", "a/b", "a/result", "jobs/events", "/é b/"):
        echo.options(id=job_id).enqueue_sync(job_id)
        url = f"/jobs/{quote(job_id, safe='')}"
        assert client.get(url).json() == {"id": job_id, "state": "succeeded"}
        assert client.get(f"{url}/result").json() == {"id": job_id, "result": job_id}
        assert "succeeded" in client.get(f"{url}/events").text
        assert client.delete(url).json() == {"id": job_id, "cancelled": False}
    echo.options(id="not/mine").enqueue_sync(1)
    assert client.get("/jobs/not%2Fmine/result").status_code == 404
    assert client.get("/jobs/a/owner").json() == "owner of a"
    assert client.get("/jobs/a/").json()["id"] == "a"  # redirected


def test_id_of_several_jobs_is_refused(client: TestClient) -> None:
    echo.options(id="twice").enqueue_sync(1)
    end.options(id="twice").enqueue_sync("return")
    assert {client.get(f"/jobs/twice{path}").status_code for path in ("", "/result")} == {400}
    assert client.delete("/jobs/twice").status_code == 400


def test_enqueued_accepts_functions_and_earlier_names(caplog: pytest.LogCaptureFixture) -> None:
    with override_node(workers=0) as node, TestClient(app) as client:
        client.post("/count")
        echo.enqueue_sync(4)
        assert node.enqueued(count) == [{"number": 1}, {"number": 3}]
        assert node.enqueued(count_async) == [{"number": 2}]
        assert node.enqueued("repeat") == node.enqueued(echo) == [{"value": 4}]
    assert "will not run" not in caplog.text


def test_timeout_of_zero_returns_a_result_that_another_node_has(own_runtime_dir) -> None:
    settings: dict[str, Any] = {"cluster": "results", "solo_after": 0.1}
    web = FastAPI(lifespan=lifespan(tasks=TASKS, **settings))
    web.include_router(router(lambda _, job_id: True), prefix="/jobs")
    other = zhero.Node(TASKS, **settings)
    other.start()
    try:
        with TestClient(web) as client:
            until_sync(lambda: len(other.members()) == 2)
            finished, delayed = echo.on(other).enqueue_sync(1), echo.on(other).options(run_in=3600).enqueue_sync(2)
            finished.result_sync(30)
            assert client.get(f"/jobs/{finished.id}/result?timeout=0").json()["result"] == 1
            assert client.get(f"/jobs/{delayed.id}/result?timeout=0").status_code == 504
            delayed.cancel_sync()
    finally:
        other.stop()
