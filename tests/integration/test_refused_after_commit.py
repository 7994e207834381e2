"""A job that the cluster refuses after a commit waits in the inbox, or else the commit raises the error."""

import asyncio
import concurrent.futures
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest
import sqlalchemy as sa
from fastapi import FastAPI, WebSocket
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import zhero
from tests.support.waiting import until, until_sync
from zhero._api.client.session import close_sessions
from zhero._model.schema.requests import STOPPED_IN_DOUBT, Refusal, Refused
from zhero._runtime.driver.node_channel import NodeChannel
from zhero._runtime.storage.inbox import reader
from zhero.fastapi import BackgroundTasks, lifespan
from zhero.sqlalchemy import enqueue_after_commit

pytestmark = pytest.mark.anyio

shipped = []


@zhero.task
async def ship(order: int) -> None:
    shipped.append(order)


@zhero.task(unique=zhero.Unique(then="raise"))
async def once() -> None: ...


@zhero.task
async def added_by_deploy() -> None:
    shipped.append("new")


@pytest.fixture(autouse=True)
def inbox(own_runtime_dir, tmp_path, monkeypatch):
    """Give the nodes the default journal, and return a function that lists the files of its inbox."""
    (tmp_path / "zhero.toml").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ZHERO_DATA_DIR")
    monkeypatch.setattr(reader, "SCAN_INTERVAL_S", 0.05)
    monkeypatch.setattr(reader, "RETRY_INTERVAL_S", 0.05)
    shipped.clear()
    yield lambda: [*tmp_path.glob("**/inbox/*.job")]
    close_sessions()


def commit_now(*calls):
    with Session(sa.create_engine("sqlite://", poolclass=sa.NullPool)) as session, session.begin():
        for call in calls:
            enqueue_after_commit(session, *call)


async def commit_in_thread(*calls):
    await asyncio.to_thread(commit_now, *calls)


async def commit_async(*calls):
    async with AsyncSession(create_async_engine("sqlite+aiosqlite://")) as session, session.begin():
        for call in calls:
            enqueue_after_commit(session, *call)


async def commit_on_loop(*calls):
    commit_now(*calls)


WAITING_COMMITS = [commit_in_thread, commit_async]
COMMITS = [*WAITING_COMMITS, commit_on_loop]


@asynccontextmanager
async def full_node(**settings):
    async with zhero.Node([ship], max_jobs=3, **settings) as node:
        await node.pause(ship)
        await ship.enqueue_many([{"order": 0}] * 3)
        yield node
        await node.resume(ship)


@pytest.mark.parametrize("commit", COMMITS)
async def test_job_that_finds_the_queue_full_runs_when_there_is_room(commit, inbox):
    async with full_node() as node:
        await commit((ship, 1), (ship.options(id="second"), 2))
        await until(lambda: len(inbox()) == 2)
        await node.resume(ship)
        await until(lambda: len(shipped) == 5 and not inbox())
        await node.result("second")
    assert sorted(shipped) == [0, 0, 0, 1, 2]


@pytest.mark.parametrize("commit", COMMITS)
async def test_job_of_an_unknown_task_runs_after_the_next_deploy(commit, inbox):
    async with zhero.Node([ship]):
        await commit((added_by_deploy,), (ship, 1))
        await until(lambda: shipped and inbox())
    async with zhero.Node([ship, added_by_deploy]):
        await until(lambda: not inbox() and len(shipped) == 2)
    assert shipped == [1, "new"]


@pytest.mark.parametrize("commit", COMMITS)
async def test_jobs_of_a_commit_after_the_stop_run_on_the_next_node(commit, inbox):
    async with zhero.Node([ship]):
        pass
    await commit((ship.options(id="first"), 1), (ship, 2))
    await until(lambda: len(inbox()) == 2)
    async with zhero.Node([ship], workers=1):
        await until(lambda: len(shipped) == 2)
    assert shipped == [1, 2]


@pytest.mark.parametrize("commit", COMMITS)
async def test_commit_raises_without_an_inbox(commit):
    async with full_node(data_dir="none"):
        with pytest.raises(
            zhero.QueueFull, match=r"(?s)inbox either.*turns the journal off.*committed, but 2 of its 2"
        ):
            await commit((ship, 1), (ship, 2))


@pytest.mark.parametrize("commit", WAITING_COMMITS)
async def test_commit_raises_if_the_inbox_cannot_be_written(commit, tmp_path):
    async with full_node(data_dir=tmp_path / "data") as node:
        (node.settings.data_dir / "inbox").touch()
        with pytest.raises(zhero.QueueFull, match=r"inbox either.*cannot be written"):
            await commit((ship, 1))


@pytest.mark.parametrize("commit", WAITING_COMMITS)
async def test_job_that_a_node_may_have_stored_is_not_stored_again(commit, inbox, monkeypatch):
    async with zhero.Node([ship]):
        with monkeypatch.context() as patch:
            (reply := concurrent.futures.Future()).set_result(STOPPED_IN_DOUBT)
            patch.setattr(NodeChannel, "ask_soon", lambda *_: reply)
            with pytest.raises(zhero.NotAccepted, match="may still run"):
                await commit((ship, 1))
    assert not inbox()


@pytest.mark.parametrize("commit", COMMITS)
async def test_duplicate_is_neither_kept_nor_an_error(commit, inbox, caplog):
    async with zhero.Node([once], workers=0):
        await commit((once,), (once,))
        await until(lambda: "duplicate job dropped task=once" in caplog.text)
    assert not inbox()


async def test_job_of_a_cancelled_commit_is_kept(inbox, monkeypatch):
    async with full_node():
        reply, calls = concurrent.futures.Future(), []
        with monkeypatch.context() as patch:
            patch.setattr(NodeChannel, "ask_soon", lambda _, call: calls.append(call) or reply)
            committing = asyncio.ensure_future(commit_async((ship, 1)))
            await until(lambda: calls)
        committing.cancel()
        await asyncio.wait([committing])
        reply.set_result(Refused(Refusal.QUEUE_FULL, "3 jobs"))
        assert len(inbox()) == 1


def test_background_task_of_a_websocket_route_is_kept(inbox):
    app = FastAPI(lifespan=lifespan([ship], max_jobs=1, workers=0))

    @app.websocket("/")
    async def route(socket: WebSocket, background: BackgroundTasks):
        await socket.accept()
        await ship.enqueue(0)
        background.add_task(ship, 1)

    with TestClient(app) as client, client.websocket_connect("/"):
        until_sync(inbox)


CELERY_ON_LOOP = """
import asyncio, glob, zhero, zhero.celery
from celery import Celery

app = Celery("shop", broker="zhero://")

@app.task(name="mail")
def mail(number): ...

@zhero.task
async def send():
    mail.delay(1)  # This job fills the queue.
    while not glob.glob(".zhero/*/inbox/*.job"):
        await asyncio.sleep(0.02)

(node := zhero.celery.node(app, [send], max_jobs=1)).start()
send.enqueue_sync().result_sync(30)
"""


@pytest.mark.release
def test_celery_message_that_is_sent_on_the_loop_of_the_node_is_kept():
    subprocess.run([sys.executable, "-c", CELERY_ON_LOOP], check=True, timeout=60)
