"""Every way a transaction can end, for each kind of session and database."""

import asyncio
import contextlib
import subprocess
import sys

import pytest
from sqlalchemy import NullPool, create_engine, event, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import zhero
from tests.support.seeds import variants
from zhero._runtime.channel import channel_of
from zhero.sqlalchemy import enqueue_after_commit
from zhero.testing import TestNode


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)


class Invoice(Base):
    __tablename__ = "invoices"
    number: Mapped[int] = mapped_column(primary_key=True)


@zhero.task
def send(number) -> None: ...


@pytest.fixture
def enqueued():
    node = TestNode([send], workers=0)
    node.start()
    yield lambda: [params["number"] for params in node.enqueued()]
    node.stop(0)


@pytest.fixture
def in_production():
    """Like `enqueued`, with an ordinary node."""
    node = zhero.Node([send], workers=0, data_dir="none")
    node.start()
    yield lambda: sorted(job.params["number"] for job in channel_of(node).run_sync(node.all_jobs()).values())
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
        event.listen(
            getattr(engine, "sync_engine", engine), "begin", lambda connection: connection.exec_driver_sql("BEGIN")
        )
        return engine

    Base.metadata.create_all(make())
    return make


def connect_in_memory(**options):
    """Connect to a new in-memory database. Without a pool, closing the connection also closes the database."""
    return create_engine("sqlite://", poolclass=NullPool, **options).connect()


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
def test_jobs_are_enqueued_only_for_rows_that_were_committed(make_engine, enqueued, kind, ending):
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


def place_order(session, number):
    with session, session.begin():
        session.add(Order(number=number))
        enqueue_after_commit(session, send, number)


@pytest.mark.parametrize("argument", ["bind", "binds"])
def test_jobs_wait_for_the_outer_transaction_of_a_connection(make_engine, in_production, argument):
    with make_engine().connect() as connection:
        session = Session(connection) if argument == "bind" else Session(binds={Order: connection})
        connection.begin()
        place_order(session, 1)
        connection.rollback()
        with connection.begin():
            place_order(session, 2)
            with contextlib.suppress(KeyError), connection.begin_nested():
                place_order(session, 3)
                raise KeyError
            assert in_production() == []
    assert in_production() == [2]


@pytest.mark.parametrize(("ending", "expected"), [("commit", [1]), ("rollback", [])])
def test_session_with_two_connections_enqueues_jobs_only_after_both_connections_commit(in_production, ending, expected):
    with connect_in_memory() as orders, connect_in_memory() as invoices:
        Base.metadata.create_all(orders)
        Base.metadata.create_all(invoices)
        with Session(binds={Order: orders, Invoice: invoices}) as session, session.begin():
            session.add_all([Order(number=1), Invoice(number=1)])
            enqueue_after_commit(session, send, 1)
        orders.commit()
        assert in_production() == []
        getattr(invoices, ending)()
    assert in_production() == expected


def test_session_that_uses_an_engine_enqueues_jobs_on_commit(make_engine, in_production):
    place_order(Session(binds={Order: make_engine()}), 1)
    assert in_production() == [1]


@pytest.mark.parametrize("options", [{"isolation_level": "AUTOCOMMIT"}, {"connect_args": {"isolation_level": None}}])
def test_autocommit_connection_does_not_delay_jobs(options, in_production):
    with connect_in_memory(**options) as connection:
        Base.metadata.create_all(connection)
        place_order(Session(connection), 1)
    assert in_production() == [1]


def test_jobs_are_enqueued_even_if_sqlalchemy_bypasses_the_commit_hook(make_engine, in_production, caplog):
    with make_engine().begin() as connection:
        place_order(Session(connection), 1)
        del connection._commit_impl
    assert in_production() == [1]
    assert "upgrade zhero" in caplog.text


@pytest.mark.parametrize("is_async", variants([False, True], in_ci=[False]))
@pytest.mark.parametrize("committer", variants(["session", "connection"], in_ci=["session"]))
def test_jobs_match_the_committed_rows_after_a_database_error_is_caught(
    make_engine, in_production, committer, is_async
):
    def scenario(connection):
        if committer == "connection":
            connection.begin()
        with Session(connection) as session:
            session.add(Order(number=1))
            session.flush()
            enqueue_after_commit(session, send, 1)
            if committer == "connection":
                session.commit()
            with pytest.raises(DBAPIError):
                connection.execute(text("SELECT * FROM missing"))
            session.commit()
        connection.commit()
        place_order(Session(connection), 2)
        return sorted(connection.scalars(select(Order.number)))

    async def run_async():
        async with engine.connect() as connection:
            return await connection.run_sync(scenario)

    engine = make_engine(is_async)
    if is_async:
        rows = asyncio.run(run_async())
    else:
        with engine.connect() as connection:
            rows = scenario(connection)
    assert in_production() == rows == ([2] if engine.name == "postgresql" else [1, 2])


def test_function_that_is_not_a_task_cannot_be_enqueued():
    with Session() as session, pytest.raises(zhero.TaskInvalid, match=r"@zhero\.task"):
        enqueue_after_commit(session, print)


class Broken(zhero.Middleware):
    def enqueue(self, context):
        raise OSError("broken middleware")


@zhero.task(middleware=[Broken()])
def unsendable() -> None: ...


@pytest.mark.parametrize("committer", ["session", "block", "connection"])
def test_commit_raises_when_an_enqueue_fails(make_engine, in_production, committer):
    with make_engine().connect() as connection, Session(connection) as session:
        if committer == "connection":
            connection.begin()
        transaction = session.begin()
        session.add(Order(number=1))
        enqueue_after_commit(session, unsendable)
        enqueue_after_commit(session, send, 1)
        with pytest.raises(OSError, match="was committed, but 1 of its 2 jobs"):  # noqa: PT012
            if committer == "block":
                with transaction:
                    pass
            else:
                session.commit()
                connection.commit()
        if committer == "connection":
            connection.rollback()
        assert in_production() == list(session.scalars(select(Order.number))) == [1]


SUITE = """
import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import Session

import zhero
from zhero.sqlalchemy import enqueue_after_commit

RAN = []

@zhero.task
def send(number):
    RAN.append(number)

pytestmark = pytest.mark.zhero_tasks([send])

@pytest.fixture(params=["conditional_savepoint", "create_savepoint", "rollback_only", "control_fully"])
def mode(request):
    return request.param

@pytest.fixture(params=["begin", "begin_nested"])
def order(request, mode):
    def order():
        session.execute(text("SELECT 1"))
        enqueue_after_commit(session, send, 1)
        session.commit()

    RAN.clear()
    engine = create_engine("sqlite://", poolclass=NullPool)
    with engine.connect() as connection, Session(connection, join_transaction_mode=mode) as session:
        getattr(connection, request.param)()
        yield order

def test_commit_runs_the_job_with_the_inline_fixture(order, zhero_inline):
    order()
    assert RAN == [1]

def test_commit_adds_the_job_to_the_enqueued_fixture(order, zhero_enqueued):
    order()
    assert zhero_enqueued(send) == [{"number": 1}]

def test_committed_job_runs_when_the_clock_advances(order, zhero_node):
    order()
    zhero_node.advance_sync()
    assert RAN == [1]

def test_commit_enqueues_the_job_on_an_ordinary_node(order):
    node = zhero.Node([send], workers=0, data_dir="none")
    node.start()
    try:
        order()
        assert len(node.all_jobs_sync()) == 1
    finally:
        node.stop(0)
"""


@pytest.mark.release
def test_session_commit_enqueues_jobs_in_tests_that_use_an_external_transaction(tmp_path):
    (tmp_path / "test_shop.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "zhero.pytest_plugin"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "32 passed" in ran.stdout, ran.stdout


def test_node_for_testing_enqueues_jobs_without_waiting_for_the_connection_to_commit(make_engine, enqueued):
    with make_engine().begin() as connection:
        place_order(Session(connection), 1)
        assert enqueued() == [1]


def test_arguments_are_copied_and_validated_before_the_transaction_commits(enqueued):
    with Session() as session, session.begin():
        numbers = [1]
        enqueue_after_commit(session, send, numbers)
        numbers.clear()
        with pytest.raises(zhero.ParamsInvalid, match="max_payload"):
            enqueue_after_commit(session, send, "x" * 17_000_000)
    assert enqueued() == [[1]]
