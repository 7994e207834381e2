"""The application's own lifespan can enqueue jobs, which run only while its resources exist."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

import zhero
from tests.support.waiting import until
from zhero.fastapi import lifespan
from zhero.testing import TestNode, redirect_nodes_to

pytestmark = pytest.mark.anyio

events: list[str] = []
REGION: ContextVar[str] = ContextVar("region", default="")


@pytest.fixture(autouse=True)
def clear_events() -> None:
    events.clear()


@pytest.fixture
def inline_node() -> Iterator[TestNode]:
    node = TestNode([], inline=True)
    node.start()
    with redirect_nodes_to(node):
        yield node
    node.stop(0)


@zhero.task
async def note(text: str) -> None:
    events.append(text + REGION.get())
    await asyncio.sleep(0.1)
    events.append("done")


@zhero.task
def note_in_thread(text: str) -> None:
    events.append(text)


def running(startup: Callable[[FastAPI], Awaitable[Any]], **options: Any) -> Any:
    @asynccontextmanager
    async def around(app: FastAPI) -> AsyncIterator[None]:
        await startup(app)
        events.append("opened")
        yield
        events.append("closed")

    app = FastAPI(lifespan=lifespan(tasks=[note, note_in_thread], around=around, **options))
    return app.router.lifespan_context(app)


async def test_startup_jobs_run_in_order_and_only_while_the_resources_exist() -> None:
    async def startup(app: FastAPI) -> None:
        note_in_thread.enqueue_soon("first")
        await note.enqueue("second")
        await asyncio.sleep(0.3)  # A job that could start would do so now.

    async with running(startup, workers=1):
        await until(lambda: "second" in events)
    assert events == ["opened", "first", "second", "done", "closed"]


async def test_startup_code_can_use_the_node_of_the_application() -> None:
    async with running(lambda app: app.state.zhero.plan("nightly", note, {"text": "x"}, cron="@daily")):
        assert events == ["opened"]


@pytest.mark.parametrize(
    "call",
    [
        lambda: zhero.get_hub().plan("soon", note_in_thread, {"text": "job"}, frequency="100ms", times=1),
        lambda: zhero.get_hub().enqueue("note_in_thread", {"text": "job"}),
        lambda: asyncio.to_thread(note_in_thread.enqueue_sync, "job"),
        lambda: asyncio.to_thread(zhero.enqueue_sync, "note_in_thread", {"text": "job"}),
    ],
    ids=["plan", "hub", "thread", "by name"],
)
async def test_any_first_call_of_the_startup_code_starts_the_node(call: Callable[[], Awaitable[Any]]) -> None:
    async with running(lambda app: call()):
        await until(lambda: "job" in events)
    assert events == ["opened", "job", "closed"]


@pytest.mark.release
async def test_startup_code_that_blocks_on_an_enqueueing_thread_uses_the_journal(tmp_path: Path) -> None:
    async def startup(app: FastAPI) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(note_in_thread.enqueue_sync, "job").result(20)

    for code in (lambda app: asyncio.sleep(0), startup):  # The first start creates the journal.
        async with running(code, data_dir=tmp_path):
            await until(lambda code=code: code is not startup or "job" in events)


async def test_startup_code_can_take_a_permit() -> None:
    limit = zhero.Limit("api", rate="10/s")

    @zhero.task(limits=[limit])
    def limited() -> None: ...

    @asynccontextmanager
    async def around(app: FastAPI) -> AsyncIterator[None]:
        await limit.take()
        events.append("taken")
        yield

    app = FastAPI(lifespan=lifespan(tasks=[limited], around=around))
    async with asyncio.timeout(30), app.router.lifespan_context(app):
        assert events == ["taken"]


async def test_wait_of_a_thread_at_startup_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def startup(app: FastAPI) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.to_thread(lambda: note_in_thread.enqueue_sync("job").result_sync(0.1))

    async with running(startup):
        assert "waits for a job during the startup" in caplog.text


@pytest.mark.release
async def test_jobs_of_the_shutdown_code_run_after_the_next_startup(tmp_path: Path) -> None:
    @asynccontextmanager
    async def around(app: FastAPI) -> AsyncIterator[None]:
        yield
        await note_in_thread.enqueue("first")
        await zhero.get_hub().enqueue("note_in_thread", {"text": "second"})

    app = FastAPI(lifespan=lifespan(tasks=[note, note_in_thread], around=around, data_dir=tmp_path))
    async with app.router.lifespan_context(app):
        pass
    with pytest.raises(zhero.NotBound):
        await note_in_thread.enqueue("after the lifespan")
    async with running(lambda app: asyncio.sleep(0), data_dir=tmp_path, workers=1):
        await until(lambda: "second" in events)
    assert events == ["opened", "first", "second", "closed"]


async def test_node_starts_after_startup_code_that_does_not_need_it() -> None:
    async def startup(app: FastAPI) -> None:
        await asyncio.sleep(0)
        assert app.state.zhero.state == "new"
        REGION.set(" in eu")

    async with running(startup):
        await (await note.enqueue("job")).result(30)
    assert events == ["opened", "job in eu", "done", "closed"]


async def test_waiting_for_a_result_at_startup_is_refused() -> None:
    async def startup(app: FastAPI) -> None:
        await (await note.enqueue("job")).result()

    with pytest.raises(zhero.NotRunning, match="cannot wait for a result"):
        await running(startup).__aenter__()
    assert events == []


async def test_job_of_a_failed_startup_runs_after_the_next_startup(tmp_path: Path) -> None:
    async def fails(app: FastAPI) -> None:
        await note_in_thread.enqueue("kept")
        await asyncio.sleep(0.1)
        raise OSError("no database")

    with pytest.raises(OSError, match="no database"):
        await running(fails, data_dir=tmp_path).__aenter__()
    async with running(lambda app: asyncio.sleep(0), data_dir=tmp_path):
        await until(lambda: "kept" in events)
    assert events == ["opened", "kept", "closed"]


async def test_enqueue_at_startup_raises_the_error_of_a_node_that_cannot_start(tmp_path: Path) -> None:
    async with zhero.Node([], cluster="other", data_dir=tmp_path):
        with pytest.raises(zhero.DataDirLocked):
            await running(lambda app: app.state.zhero.enqueue("note", {"text": "x"}), data_dir=tmp_path).__aenter__()


def test_startup_job_runs_in_an_inline_test(inline_node: TestNode) -> None:
    @asynccontextmanager
    async def around(app: FastAPI) -> AsyncIterator[None]:
        await note.enqueue("job")
        yield

    with TestClient(FastAPI(lifespan=lifespan(tasks=[note], around=around))):
        assert events == ["job", "done"]
