"""A job is suspended if its SQLAlchemy sessions have only read. Otherwise only a few such jobs keep connections."""

# ruff: noqa: B008  # FastAPI declares dependencies as default values.

from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from fastapi import Depends
from sqlalchemy import Engine, create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import zhero
from tests.support.memory_app import approval, quick
from tests.support.seeds import variants
from tests.support.steps import DAY
from zhero._runtime.executor import memory_waits
from zhero.sqlalchemy import enqueue_after_commit
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

READ, WRITE = select(text("count(*) from orders")), text("insert into orders values (1)")
reads_and_writes = pytest.mark.parametrize("statement", [READ, WRITE], ids=["read", "write"])


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture(autouse=True)
def every_obstacle_is_lasting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_waits, "LASTING_S", 0)


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.release)])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    url = f"sqlite:///{tmp_path}/shop.db"
    engine = create_engine(
        url if request.param == "sqlite" else request.getfixturevalue("postgres").url("postgresql+psycopg")
    )
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


async def is_suspended(function: Callable[..., Any]) -> bool:
    """Run a function that sleeps for a day as a job, and return whether the job was suspended."""
    task = zhero.task(name="job", retries=0)(function)
    async with TestNode([task, quick]) as node:
        job = await task.enqueue()
        await node.advance()
        view = await job.view()
        await node.advance(2 * DAY)
        await job.result(timeout=10)
    return view.is_suspended


OPENERS: dict[str, Callable[[Engine], Any]] = {
    "session": Session,
    "session in a transaction": lambda engine: sessionmaker(engine).begin(),
    "connection": Engine.connect,
    "connection in a transaction": Engine.begin,
}


@reads_and_writes
@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
@pytest.mark.parametrize("place", variants(["thread", "coroutine", "dependency"], in_ci=["thread"]))
@pytest.mark.parametrize("opener", variants(OPENERS, in_ci=["session"]))
async def test_only_a_write_prevents_a_suspension(engine: Engine, opener: str, place: str, statement: Any) -> None:
    def get_db() -> Iterator[Any]:
        with OPENERS[opener](engine) as db:
            yield db

    def thread() -> None:
        with OPENERS[opener](engine) as db:
            db.execute(statement)
            zhero.sleep_sync(DAY)

    async def coroutine() -> None:
        with OPENERS[opener](engine) as db:
            db.execute(statement)
            await zhero.sleep(DAY)

    def dependency(db: Any = Depends(get_db)) -> None:
        db.execute(statement)
        zhero.sleep_sync(DAY)

    functions: dict[str, Any] = {"thread": thread, "coroutine": coroutine, "dependency": dependency}
    assert await is_suspended(functions[place]) == (statement is READ)


ASYNC_OPENERS: dict[str, Callable[[Any], Any]] = {
    "session": AsyncSession,
    "session in a transaction": lambda engine: async_sessionmaker(engine).begin(),
    "connection": lambda engine: engine.connect(),
    "connection in a transaction": lambda engine: engine.begin(),
}


@reads_and_writes
@pytest.mark.parametrize("is_dependency", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("opener", variants(ASYNC_OPENERS, in_ci=["session"]))
async def test_only_an_async_write_prevents_a_suspension(
    engine: Engine, opener: str, is_dependency: bool, statement: Any
) -> None:
    async_engine = create_async_engine(
        engine.url.set(drivername="sqlite+aiosqlite") if engine.name == "sqlite" else engine.url
    )

    async def get_db() -> AsyncIterator[Any]:
        async with ASYNC_OPENERS[opener](async_engine) as db:
            yield db

    async def block() -> None:
        async with ASYNC_OPENERS[opener](async_engine) as db:
            await db.execute(statement)
            await zhero.sleep(DAY)

    async def dependency(db: Any = Depends(get_db)) -> None:
        await db.execute(statement)
        await zhero.sleep(DAY)

    try:
        assert await is_suspended(dependency if is_dependency else block) == (statement is READ)
    finally:
        await async_engine.dispose()


MORE_THAN_READS: dict[str, Callable[[Session], Any]] = {
    "not flushed": lambda db: db.add(Order(number=1)),
    "driver": lambda db: db.connection().connection.cursor().execute(WRITE.text),
    "job": lambda db: enqueue_after_commit(db, quick),
    "function": lambda db: db.execute(text("select random()")),
}


@pytest.mark.parametrize("action", variants(MORE_THAN_READS, in_ci=["not flushed"]))
async def test_session_that_has_done_more_than_read_stays_open(engine: Engine, action: str) -> None:
    def job() -> None:
        with Session(engine) as db:
            db.execute(READ)
            MORE_THAN_READS[action](db)
            zhero.sleep_sync(DAY)

    assert not await is_suspended(job)


@pytest.mark.release
@pytest.mark.parametrize("engine", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("query", "level", "commits"),
    [
        ("select * from orders for update", "READ COMMITTED", False),
        ("select pg_advisory_lock(1)", "READ COMMITTED", True),
        ("select pg_advisory_lock(1)", "AUTOCOMMIT", False),
        ("select * from orders", "REPEATABLE READ", False),
        ("select * from orders", "SERIALIZABLE", False),
    ],
)
async def test_lock_or_snapshot_prevents_a_suspension(engine: Engine, query: str, level: str, commits: bool) -> None:
    def job() -> None:
        with engine.execution_options(isolation_level=level).connect() as connection:
            connection.execute(text(query))
            if commits:
                connection.commit()
            zhero.sleep_sync(DAY)

    assert not await is_suspended(job)


@pytest.mark.parametrize(
    ("commits", "kept_count"),
    variants(
        [(False, memory_waits.CONNECTIONS_MAX_COUNT), (True, 0)], in_ci=[(False, memory_waits.CONNECTIONS_MAX_COUNT)]
    ),
)
async def test_few_waiting_jobs_keep_a_connection(engine: Any, commits: bool, kept_count: int) -> None:
    started: list[int] = []

    @zhero.task
    def refund(order: int) -> None:
        started.append(order)
        with Session(engine) as db, memoryview(b""):  # The second block prevents a suspension.
            db.execute(READ)
            if commits:
                db.commit()
            approval.receive_sync()

    async with TestNode([refund], workers=1) as node:
        jobs = await refund.enqueue_many({"order": order} for order in range(6))
        await node.advance()
        assert (engine.pool.checkedout(), len(started)) == (kept_count, kept_count or 6)
        for job in jobs:
            await approval.send(job.id, 1)
        for job in jobs:
            await job.result(timeout=10)
