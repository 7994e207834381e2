"""Every way a transaction can end, for each kind of session and database."""

import asyncio
import contextlib

import pytest
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import zhero
from tests.integration.postgres import postgres, postgres_server  # noqa: F401
from zhero.sqlalchemy import enqueue_after_commit
from zhero.testing import TestNode


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)


@zhero.task
def send(number) -> None: ...


@pytest.fixture
def enqueued():
    node = TestNode([send], workers=0)
    node.start()
    yield lambda: [params["number"] for params in node.enqueued()]
    node.stop(0)


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def make_engine(request, tmp_path):
    def make(is_async=False):
        create = create_async_engine if is_async else create_engine
        if request.param == "postgresql":
            return create(request.getfixturevalue("postgres").url("postgresql+psycopg"), poolclass=NullPool)
        url = f"sqlite{'+aiosqlite' if is_async else ''}:///{tmp_path}/db"
        engine = create(url, poolclass=NullPool, connect_args={"isolation_level": None})
        # By default the SQLite driver begins transactions too late for savepoints.
        event.listen(getattr(engine, "sync_engine", engine), "begin", lambda it: it.exec_driver_sql("BEGIN"))
        return engine

    Base.metadata.create_all(make())
    return make


def commit(session, order):
    order(1)
    session.commit()


def rollback(session, order):
    order(1)
    session.rollback()


def close(session, order):
    order(1)
    session.close()


def invalidate(session, order):
    order(1)
    session.invalidate()


def failed_commit(session, order):
    order(1)
    session.expunge_all()
    session.add(Order(number=1))
    with pytest.raises(IntegrityError):
        session.commit()
    session.rollback()


def caught_error_in_savepoint(session, order):
    order(1)
    session.expunge_all()
    with pytest.raises(IntegrityError), session.begin_nested():  # noqa: PT012
        order(2)
        order(1)


def released_savepoint_in_rolled_back_savepoint(session, order):
    order(1)
    outer = session.begin_nested()
    with session.begin_nested():
        order(2)
    outer.rollback()


def commit_with_open_savepoint(session, order):
    order(1)
    session.begin_nested()
    order(2)
    session.commit()


def close_with_open_savepoint(session, order):
    order(1)
    session.begin_nested()
    order(2)
    session.close()


ENDINGS = {
    commit: [1],
    rollback: [],
    close: [],
    invalidate: [],
    failed_commit: [],
    caught_error_in_savepoint: [1],
    released_savepoint_in_rolled_back_savepoint: [1],
    commit_with_open_savepoint: [1, 2],
    close_with_open_savepoint: [],
}


@pytest.mark.parametrize("kind", ["sync", "scoped", "async", "async_scoped"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_jobs_match_committed_rows(make_engine, enqueued, kind, ending):
    def scenario(session, handle):
        def order(number):
            enqueue_after_commit(handle, send, number)
            session.add(Order(number=number))
            session.flush()

        ending(session, order)
        order(9)
        session.commit()
        return sorted(row.number for row in session.query(Order))

    async def run_async(engine):
        sessions = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        async with sessions() as session:
            return await session.run_sync(scenario, session if kind == "async" else sessions)

    if kind.startswith("async"):
        rows = asyncio.run(run_async(make_engine(is_async=True)))
    else:
        sessions = scoped_session(sessionmaker(make_engine()))
        with sessions() as session:
            rows = scenario(session, session if kind == "sync" else sessions)
    assert enqueued() == rows == [*ENDINGS[ending], 9]


def test_jobs_wait_for_the_outer_transaction_of_a_connection(make_engine, enqueued):
    def order(number):
        with Session(connection) as session, session.begin():
            session.add(Order(number=number))
            enqueue_after_commit(session, send, number)

    with make_engine().connect() as connection:
        connection.begin()
        order(1)
        connection.rollback()
        with connection.begin():
            order(2)
            with contextlib.suppress(KeyError), connection.begin_nested():
                order(3)
                raise KeyError
            assert enqueued() == []
    assert enqueued() == [2]


def test_test_suite_recipe_enqueues_at_session_commit(make_engine, enqueued):
    with make_engine().begin() as connection, Session(connection, join_transaction_mode="create_savepoint") as session:
        enqueue_after_commit(session, send, 1)
        session.commit()
        assert enqueued() == [1]


def test_arguments_are_encoded_and_measured_at_the_call(enqueued):
    with Session() as session, session.begin():
        numbers = [1]
        enqueue_after_commit(session, send, numbers)
        numbers.clear()
        with pytest.raises(zhero.ParamsInvalid, match="max_payload"):
            enqueue_after_commit(session, send, "x" * 2_000_000)
    assert enqueued() == [[1]]
