"""After `result_ttl`, `result` answers from the history, or raises `ResultExpired`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until, until_sync
from zhero.fastapi import lifespan, router

pytestmark = pytest.mark.anyio


@dataclass
class Report:
    pages: tuple[int, ...]


@zhero.task(result_ttl=0)
async def build() -> Report:
    zhero.emit("building")
    return Report((1, 2))


@zhero.task(result_ttl=0, sensitive=("token",))
async def echo(value: Any = None, token: str = "", padding: str = "") -> Any:
    return value


@zhero.task(result_ttl=0)
async def fail() -> None:
    raise ValueError("no such month")


@zhero.task(result_ttl=0, scope="all")
async def everywhere() -> int:
    return 1


async def enqueue_workflow(value: object) -> zhero.Job[Any]:
    flow = zhero.Flow("pipeline", result_ttl=0)
    flow.add(echo, flow.add(echo, value))
    return await flow.enqueue()


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[zhero.Node]:
    async with zhero.Node([build, echo, fail, everywhere], data_dir=tmp_path) as node:
        yield node


async def finished(node: zhero.Node, job: zhero.Job[Any]) -> zhero.Job[Any]:
    async def is_gone() -> bool:
        return not await node.all_jobs(limit=1)

    await until(is_gone)
    return job


async def test_result_comes_from_the_history_through_every_interface(node: zhero.Node) -> None:
    job = await finished(node, await build.options(id="march").enqueue())
    assert await job.result() == Report((1, 2))
    assert await asyncio.to_thread(job.result_sync) == Report((1, 2))
    assert await (await build.get_job("march")).result() == Report((1, 2))
    assert list((await node.result("march"))["pages"]) == [1, 2]
    assert [view.state async for view in job.follow()] == ["succeeded"]
    async with zhero.Client() as client:
        assert await client.result("march") == await asyncio.to_thread(node.result_sync, "march")


@pytest.mark.parametrize(
    "params",
    variants(
        [{}, {"value": "..."}, {"value": [1], "token": "s3cret-token"}, {"value": "short", "padding": "x" * 20_000}],
        in_ci=[{}],
    ),
    ids=["none", "dots", "sensitive argument", "large argument"],
)
async def test_unchanged_result_is_returned(node: zhero.Node, params: dict[str, Any]) -> None:
    job = await finished(node, await echo.enqueue(**params))
    assert await node.result(job.id) == params.get("value")


@pytest.mark.parametrize(
    "params",
    variants(
        [{"value": "x" * 5_000}, {"value": "x" * 300_000}, {"value": ["Bearer s3cret-token"], "token": "s3cret-token"}],
        in_ci=[{"value": "x" * 5_000}],
    ),
    ids=["shortened", "very large", "redacted"],
)
@pytest.mark.parametrize("custom_id", variants([None, "march"], in_ci=["march"]))
async def test_changed_result_is_never_returned(node: zhero.Node, params: dict[str, Any], custom_id: Any) -> None:
    job = await finished(node, await echo.options(id=custom_id).enqueue(**params))
    for read in (job.result(), node.result(job.id), asyncio.to_thread(job.result_sync)):
        with pytest.raises(zhero.ResultExpired, match=r"has expired.*`result_ttl`") as raised:
            await read
        assert raised.value.status == "succeeded"


async def test_result_of_a_workflow_comes_from_its_last_step(node: zhero.Node) -> None:
    assert await (await finished(node, await enqueue_workflow(7))).result() == 7
    with pytest.raises(zhero.ResultExpired):
        await (await finished(node, await enqueue_workflow("x" * 5_000))).result()


async def test_broadcast_has_expired(node: zhero.Node) -> None:
    with pytest.raises(zhero.ResultExpired):
        await (await finished(node, await everywhere.enqueue())).result()


async def test_only_a_final_error_comes_from_the_history(node: zhero.Node) -> None:
    failed, cancelled = await fail.enqueue(), await echo.options(run_in="1h").enqueue()
    await until(node.failed_jobs)
    await node.discard(failed.id)
    await cancelled.cancel()
    with pytest.raises(zhero.ResultExpired) as raised:  # The history cannot tell a discard from an unrecorded retry.
        await failed.result()
    assert raised.value.status == ""
    with pytest.raises(zhero.JobCancelled):
        await cancelled.result()


@pytest.mark.parametrize("job_id", variants(["0" * 31 + "1", "unknown"], in_ci=["0" * 31 + "1"]))
async def test_unknown_id_is_not_reported_as_expired(node: zhero.Node, job_id: str) -> None:
    with pytest.raises(zhero.JobNotFound) as raised:
        await node.result(job_id)
    assert type(raised.value) is zhero.JobNotFound


@pytest.mark.parametrize("custom_id", variants([None, "march"], in_ci=["march"]))
async def test_known_job_has_expired_without_a_history(custom_id: Any) -> None:
    async with zhero.Node([echo], history=0) as node:
        job = await finished(node, await echo.options(id=custom_id).enqueue())
        with pytest.raises(zhero.ResultExpired):
            await job.result()
        if custom_id:
            with pytest.raises(zhero.ResultExpired, match="march"):
                await node.result(custom_id)


async def test_history_answers_for_a_custom_id_after_id_ttl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._core.shard.result_store.TOMBSTONE_MIN_MS", 1)
    async with zhero.Node([echo], data_dir=tmp_path, id_ttl=1) as node:
        await finished(node, await echo.options(id="march").enqueue(7))

        async def is_forgotten() -> bool:
            with suppress(zhero.JobNotFound):
                return await node.cancel("march")
            return True

        await until(is_forgotten)
        assert await node.result("march") == 7


def test_routes_answer_from_the_history_or_with_410(tmp_path: Path) -> None:
    app = FastAPI(lifespan=lifespan(tasks=[echo], data_dir=tmp_path))
    app.include_router(router(lambda _, job_id: True), prefix="/jobs")
    with TestClient(app) as client:
        small, large = echo.enqueue_sync(7), echo.enqueue_sync("x" * 5_000)
        until_sync(lambda: not zhero.get_hub().all_jobs_sync(limit=1))
        assert client.get(f"/jobs/{small.id}/result").json()["result"] == 7
        assert client.get(f"/jobs/{large.id}/result").status_code == 410
        assert client.get(f"/jobs/{large.id}").json()["state"] == "succeeded"
