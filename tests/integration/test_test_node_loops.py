"""Tests of where a test node runs a job: on the application's event loop, in the test's process, or not at all."""

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

import zhero
from tests.support.databases import running_database
from tests.support.waiting import until_sync
from zhero.fastapi import BackgroundTasks, lifespan
from zhero.testing import EAGER_TASKS_MAX_COUNT, TestNode, override_node

seen: list[Any] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    seen.clear()


def loop_id() -> int:
    return id(asyncio.get_running_loop())


@zhero.task
async def where() -> int:
    await asyncio.sleep(0.01)
    seen.append(loop_id())
    return loop_id()


async def in_background() -> None:
    seen.append(loop_id())


@zhero.step
async def where_step(number: int) -> int:
    return loop_id()


@zhero.task
async def sleeps() -> list[int]:
    first = await where_step(1)
    await zhero.sleep("1d")
    return [first, await where_step(2), await where.invoke()]


@zhero.task
async def waits_for_another() -> int:
    return await (await where.enqueue()).result()


@zhero.task(timeout=0.05)
async def hangs() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        seen.append(loop_id())


def create_app() -> FastAPI:
    @contextlib.asynccontextmanager
    async def around(app: FastAPI) -> AsyncGenerator[None]:
        app.state.loop = loop_id()
        yield
        seen.append("shutdown")

    app = FastAPI(lifespan=lifespan([where, sleeps, waits_for_another, hangs], around=around))

    @app.post("/background")
    async def add(background: BackgroundTasks) -> None:
        background.add_task(in_background)

    return app


def test_steps_children_and_background_tasks_use_the_loop_of_the_lifespan() -> None:
    with override_node() as node, TestClient(app := create_app()) as client:
        client.post("/background")
        job = sleeps.enqueue_sync()
        node.advance_sync("2d")
        assert job.result_sync(30) == [app.state.loop] * 3
        assert seen == [app.state.loop] * 2


def test_job_that_waits_for_another_frees_its_slot() -> None:
    with override_node(workers=1), TestClient(app := create_app()):
        assert waits_for_another.enqueue_sync().result_sync(30) == app.state.loop


def test_timeout_cancels_a_job_on_the_loop_of_the_lifespan() -> None:
    with override_node(), TestClient(app := create_app()):
        with pytest.raises(zhero.JobFailed, match="timed out"):
            hangs.enqueue_sync().result_sync(30)
        assert seen == [app.state.loop]


def test_jobs_finish_before_the_shutdown_code_and_the_node_outlives_the_loop() -> None:
    with override_node():
        with TestClient(app := create_app()):
            where.enqueue_sync()
        assert seen == [app.state.loop, "shutdown"]
        assert where.enqueue_sync().result_sync(30) != app.state.loop


def test_async_test_without_a_lifespan_shares_its_loop_unless_it_blocks_it() -> None:
    async def main() -> None:
        with override_node([where], inline=True):
            assert await (await where.enqueue()).result() == loop_id()
            where.enqueue_soon()
            assert len(seen) == 2

    asyncio.run(main())


def test_job_runs_again_if_the_loop_ends_under_it() -> None:
    @zhero.task
    async def hangs_once() -> str:
        seen.append("started")
        if len(seen) == 1:
            await asyncio.Event().wait()
        return "done"

    async def main(node: zhero.Node) -> zhero.Job[str]:
        await node.__aenter__()
        job = await hangs_once.enqueue()
        await asyncio.to_thread(until_sync, lambda: seen)
        return job

    with override_node():
        node = zhero.Node([hangs_once])
        assert asyncio.run(main(node)).result_sync(30) == "done"


POOL_TESTS = """
import contextlib, os
import asyncpg, httpx2, pytest, zhero
import sqlalchemy as sa
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from zhero.fastapi import lifespan
from zhero.sqlalchemy import enqueue_after_commit

URL = os.environ["DATABASE"]
rows = []

@zhero.task
async def query(number: int) -> None:
    rows.append(await app.state.pool.fetchval("SELECT $1::int + 1", number))

@contextlib.asynccontextmanager
async def resources(app):
    rows.clear()
    app.state.engine = create_async_engine(URL)
    async with asyncpg.create_pool(URL.replace("+asyncpg", ""), min_size=1, max_size=1) as app.state.pool:
        yield
    await app.state.engine.dispose()

app = FastAPI(lifespan=lifespan([query], around=resources))

@app.post("/query")
async def enqueue():
    await query.enqueue(await app.state.pool.fetchval("SELECT 1"))
    async with AsyncSession(app.state.engine) as session, session.begin():
        enqueue_after_commit(session, query, await session.scalar(sa.text("SELECT 2")))

def test_inline(zhero_inline):
    with TestClient(app) as client:
        client.post("/query")
        assert rows == [2, 3]

def test_advance(zhero_node):
    with TestClient(app) as client:
        client.post("/query")
        zhero_node.advance_sync()
        assert sorted(rows) == [2, 3]

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.fixture
async def client(zhero_inline):
    async with app.router.lifespan_context(app):
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://test") as client:
            yield client

@pytest.mark.anyio
async def test_async_client(client):
    await client.post("/query")
    assert rows == [2, 3]
"""


@pytest.mark.release
def test_jobs_use_the_asyncpg_pool_of_the_lifespan(tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text(POOL_TESTS)
    with running_database("postgresql", tmp_path) as server:
        url = "postgresql+asyncpg://" + server.async_url.partition("://")[2]
        command = [sys.executable, "-m", "pytest", "-q", "-p", "zhero.pytest_plugin", "-p", "no:django"]
        result = subprocess.run(
            command, cwd=tmp_path, env={**os.environ, "DATABASE": url}, capture_output=True, text=True, timeout=100
        )
    assert "3 passed" in result.stdout, result.stdout


# --- process tasks and stubs ------------------------------------------------------------------------------------------


def read_page(number: int) -> str:
    return "real"


@zhero.task(executor="process")
def parse(number: int) -> str:
    return read_page(number)


@zhero.task(executor="process")
async def parse_async(number: int) -> str:
    return read_page(number)


@zhero.batch(size=2)
def embed(texts: list[str]) -> list[int]:
    raise AssertionError("the stub must replace this function")


@zhero.task
async def ingest() -> list[Any]:
    return [await parse.invoke(1), await parse_async.invoke(2)]


def test_patch_reaches_a_process_task_in_the_process_of_the_test() -> None:
    tasks = [parse, parse_async, ingest]
    with override_node(tasks, processes=False), patch.dict(globals(), read_page=lambda number: f"page {number}"):
        assert ingest.enqueue_sync().result_sync(30) == ["page 1", "page 2"]


def test_stub_gives_each_job_a_fixed_result() -> None:
    with override_node([ingest, parse_async]) as node:
        node.stub(parse, returns="fixed")
        node.stub("parse_async", returns="by name")
        node.stub(embed, returns=7)
        assert ingest.enqueue_sync().result_sync(30) == ["fixed", "by name"]
        assert [job.result_sync(30) for job in embed.enqueue_many_sync(["a", "b"])] == [7, 7]
        with pytest.raises(zhero.TaskNotFound, match="no task is named 'prase'"):
            node.stub("prase")
        with pytest.raises(zhero.ParamsInvalid):
            node.stub(parse, returns=object())


def test_node_with_many_tasks_runs_each_kind_of_job() -> None:
    @zhero.task
    def note_failure(job_id: str) -> None:
        seen.append("handler")

    @zhero.task(on_failure=note_failure)
    def fails() -> None:
        raise KeyError

    @zhero.task(frequency="1h")
    def tick() -> None:
        seen.append("tick")

    def double(number: int) -> int:
        return 2 * number

    many = [zhero.task(name=f"double{number}")(double) for number in range(EAGER_TASKS_MAX_COUNT + 1)]

    async def main() -> None:
        tasks = [*many, fails, tick]
        async with TestNode(tasks) as node:
            assert await (await many[0].enqueue(1)).result(30) == 2
            assert await asyncio.to_thread(lambda: many[1].enqueue_sync(2).result_sync(30)) == 4
            await node.advance("90m")
            assert seen == ["tick"]
            await fails.enqueue()
            await node.advance()
            assert seen == ["tick", "handler"]
        async with TestNode(tasks):
            flow = zhero.Flow("both")
            flow.add(many[3], flow.add(many[2], 1))
            assert await (await flow.enqueue()).result(30) == 4

    asyncio.run(main())
