"""How the outbox uses an application's SQLAlchemy engine: pools, event loops, PgBouncer, and servers that fail."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
from datetime import timedelta

import aiosqlite
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import zhero
from tests.support.databases import running_database
from tests.support.pgbouncer import CONNECT_ARGS, running_pgbouncer
from tests.support.seeds import variants
from tests.support.waiting import until, until_sync
from tests.support.web_server import TIMEOUT_S, environment
from zhero._api.client.session import close_sessions
from zhero._api.tasks.running_nodes import outbox_tasks
from zhero._integrations.outbox import outbox as table_outbox
from zhero._integrations.outbox import rows, statement_thread, table
from zhero.sqlalchemy import Outbox

pytestmark = pytest.mark.anyio

ENGINES = ("sync psycopg", "async psycopg", "async asyncpg")
NODES = ("on the application's loop", "in a thread")
runs = []


@zhero.task(name="ship")
async def ship(order: int) -> None:
    runs.append(order)


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    runs.clear()
    monkeypatch.setattr(table_outbox, "SWEEP_INTERVAL", timedelta(milliseconds=50))
    monkeypatch.setattr(rows, "WRITER_HEAD_START_MS", 0)


def cases(*, in_ci=()):
    """Return the combinations of an engine and a node. A sync engine does not depend on the node's loop."""
    pairs = [(kind, node) for kind in ENGINES for node in NODES if kind.startswith("async") or node == NODES[0]]
    marks = {
        pair: pytest.mark.slow if pair[0] in in_ci and pair[1] == NODES[0] else pytest.mark.release for pair in pairs
    }
    return pytest.mark.parametrize(("kind", "node"), [pytest.param(*pair, marks=marks[pair]) for pair in pairs])


def create_engine(kind, database, **options):
    mode, driver = kind.split()
    create = create_async_engine if mode == "async" else sa.create_engine
    return create(database.url(f"postgresql+{driver}"), **options)


def execute(database, sql):
    with psycopg.connect(database.url(), autocommit=True) as connection:
        cursor = connection.execute(sql)
        return cursor.description and [row[0] for row in cursor]


def create_table(url, schema=None):
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    with contextlib.closing(Outbox(engine, sa.MetaData(schema=schema))) as outbox:
        outbox.table.create(engine)


@pytest.fixture
def database(postgres):
    create_table(postgres.url("postgresql+psycopg"))
    return postgres


@pytest.fixture
def sqlite_url(tmp_path):
    create_table(f"sqlite:///{tmp_path}/shop.db")
    return f"sqlite+aiosqlite:///{tmp_path}/shop.db?timeout=60"


class Shop:
    """An application with a sync or an async engine."""

    def __init__(self, engine):
        self.engine, self.sync_engine = engine, getattr(engine, "sync_engine", engine)
        self.outbox = Outbox(engine, sa.MetaData())

    @contextlib.asynccontextmanager
    async def running(self, node=NODES[0], *, sweeps=True):
        if not sweeps:
            outbox_tasks.clear()
        self.node = zhero.Node([ship])
        try:
            async with contextlib.AsyncExitStack() as stack:
                if node == "in a thread":
                    await asyncio.to_thread(self.node.start)
                    stack.push_async_callback(asyncio.to_thread, self.node.stop)
                else:
                    await stack.enter_async_context(self.node)
                yield self
        finally:
            await asyncio.to_thread(self.outbox.close)
            await dispose(self.engine)
            close_sessions()

    async def transaction(self, function, engine=None):
        engine = engine or self.engine
        if isinstance(engine, AsyncEngine):
            async with AsyncSession(engine) as session, session.begin():
                return await session.run_sync(function)

        def run():
            with Session(engine) as session, session.begin():
                return function(session)

        return await asyncio.to_thread(run)

    async def scalar(self, sql):
        return await self.transaction(lambda session: session.scalar(sa.text(sql)))

    async def order(self, *numbers, engine=None, sql="SELECT 1", options=None):
        if isinstance(engine := engine or self.engine, AsyncEngine):  # Outside `run_sync`, the insert is deferred.
            async with AsyncSession(engine) as session, session.begin():
                await (await session.connection(execution_options=options)).exec_driver_sql(sql)
                for number in numbers:
                    self.outbox.enqueue(session, ship, number)
            return

        def place(session):
            session.connection(execution_options=options).exec_driver_sql(sql)
            for number in numbers:
                self.outbox.enqueue(session, ship, number)

        await self.transaction(place, engine)

    async def until_shipped(self, *numbers):
        await until(lambda: sorted(runs) == sorted(numbers))

    async def until_empty(self):
        async def is_empty():
            return not await self.scalar("SELECT COUNT(*) FROM zhero_outbox")

        await until(is_empty)

    async def until_checked(self, error=""):
        async def is_checked():
            views = (await self.node.status()).outboxes
            return any(error in view.error if error else view.rows == 0 for view in views)

        await until(is_checked)


async def dispose(engine):
    await engine.dispose() if isinstance(engine, AsyncEngine) else engine.dispose()


def relay_errors(caplog):
    return [message for message in caplog.messages if "error=" in message]


@cases(in_ci=("async psycopg", "async asyncpg"))
@pytest.mark.parametrize("pool", ["NullPool and DISCARD ALL", pytest.param("default", marks=pytest.mark.release)])
async def test_jobs_run_behind_pgbouncer(kind, node, pool, database, caplog):
    options = {"connect_args": CONNECT_ARGS[kind.split()[1]]} | (
        {} if pool == "default" else {"poolclass": sa.NullPool}
    )
    with running_pgbouncer(database, discards=pool != "default") as pooled:
        async with Shop(create_engine(kind, pooled, **options)).running(node) as shop:
            for first in range(0, 20, 2):
                await shop.order(first, first + 1)
            await shop.until_shipped(*range(20))
            await shop.until_empty()
            await shop.until_checked()
    assert not relay_errors(caplog)


@pytest.mark.release
@cases(in_ci=("sync psycopg",))
async def test_connections_keep_their_settings_and_a_pool_of_one_is_enough(kind, node, database):
    shop = Shop(create_engine(kind, database, pool_size=1, max_overflow=0))

    @sa.event.listens_for(shop.sync_engine, "connect")
    def set_serializable(connection, _):
        shop.sync_engine.dialect.set_isolation_level(connection, "SERIALIZABLE")

    async with shop.running(node, sweeps=False):
        for number in range(3):
            await shop.order(number)
            await shop.until_shipped(*range(number + 1))
            assert await shop.scalar("SHOW transaction_isolation") == "serializable"
            assert await shop.scalar("SHOW lock_timeout") == "0"


@pytest.mark.release
@cases(in_ci=("async asyncpg",))
@pytest.mark.parametrize("way", ["pool_recycle", pytest.param("dispose", marks=pytest.mark.release)])
async def test_relay_follows_the_application_to_another_database(kind, node, way, database):
    names = [database.name, f"{database.name}_new"]
    execute(type(database)(database.host), f"CREATE DATABASE {names[1]} TEMPLATE {names[0]}")
    shop = Shop(create_engine(kind, database, **({"pool_recycle": 0.05} if way == "pool_recycle" else {})))

    @sa.event.listens_for(shop.sync_engine, "do_connect")
    def resolve(dialect, record, arguments, options):
        options["database" if "asyncpg" in kind else "dbname"] = names[0]

    async with shop.running(node):
        await shop.order(1)
        await shop.until_shipped(1)
        del names[0]
        if way == "dispose":
            await dispose(shop.engine)
        else:
            await asyncio.sleep(0.1)  # Every connection to the old database is then older than `pool_recycle`.
        await shop.order(2)
        await shop.until_shipped(1, 2)
        assert await shop.scalar("SELECT current_database()") == names[0]


@cases(in_ci=("sync psycopg",))
async def test_silent_connection_is_reported_and_strands_no_job(kind, node, database, monkeypatch, caplog):
    monkeypatch.setattr(statement_thread, "STATEMENT_TIMEOUT_S", 1.0)
    shop = Shop(create_engine(kind, database, pool_size=1, max_overflow=0, pool_pre_ping=True))
    async with shop.running(node):
        await shop.order(1)
        await shop.until_empty()
        others = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        with psycopg.connect(database.url()) as connection, contextlib.ExitStack() as stack:
            connection.execute("LOCK zhero_outbox")  # A server process must not be stopped while it holds a row's lock.
            waiting = f"{others} AND wait_event_type = 'Lock'"
            for pid in await until(lambda: execute(database, waiting)):
                os.kill(pid, signal.SIGSTOP)
                stack.callback(os.kill, pid, signal.SIGCONT)
            connection.rollback()
            killed_writer = sa.create_engine(database.url("postgresql+psycopg"), poolclass=sa.NullPool)
            with killed_writer.begin() as writer, contextlib.closing(Outbox(killed_writer, sa.MetaData())) as outbox:
                outbox.enqueue(Session(writer), ship, 2)  # The session never ends, so it relays nothing.
            await shop.until_shipped(1, 2)
            assert "no reply from the database" in caplog.text


@cases()
async def test_locked_table_is_reported_and_occupies_one_connection(kind, node, database, monkeypatch):
    monkeypatch.setattr(table, "LOCK_TIMEOUT_MS", 50)
    async with Shop(create_engine(kind, database)).running(node) as shop:
        with psycopg.connect(database.url()) as migration:
            migration.execute("LOCK zhero_outbox")
            await shop.until_checked("lock timeout")
            assert execute(database, "SELECT COUNT(*) FROM pg_locks WHERE NOT granted") <= [1]
        await shop.until_checked()


async def test_exhausted_pool_is_reported_and_strands_no_job(sqlite_url, caplog):
    engine = create_async_engine(sqlite_url, pool_size=1, max_overflow=0, pool_timeout=0.05)
    shop = Shop(engine)
    async with shop.running(), engine.connect() as connection:
        async with AsyncSession(connection) as session, session.begin():
            shop.outbox.enqueue(session, ship, 1)
        await shop.until_shipped(1)
    assert "QueuePool limit of size 1" in caplog.text


@cases(in_ci=("async asyncpg",))
async def test_row_for_another_schema_is_refused(kind, node, database, caplog):
    execute(database, "CREATE SCHEMA acme; CREATE TABLE acme.zhero_outbox (LIKE zhero_outbox)")
    async with Shop(create_engine(kind, database, pool_size=1, max_overflow=0)).running(node) as shop:
        with pytest.raises(zhero.ConfigError, match="the search path of this transaction selects the one in acme"):
            await shop.order(1, sql="SET LOCAL search_path TO acme")
        with pytest.raises(zhero.ConfigError, match=r"would write to the table acme\.zhero_outbox"):
            await shop.order(2, options={"schema_translate_map": {None: "acme"}})
        await shop.order(3, sql="SET LOCAL search_path TO other, public")
        await shop.until_shipped(3)
    assert not relay_errors(caplog)


@pytest.mark.release
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
async def test_row_for_another_server_is_refused_but_another_engine_is_accepted(kind, mode, tmp_path):
    def engine_for(server):
        create, url = (create_async_engine, server.async_url) if mode == "async" else (sa.create_engine, server.url)
        return create(url, poolclass=sa.NullPool)

    with running_database(kind, tmp_path) as first, running_database(kind, tmp_path) as second:
        create_table(first.url), create_table(second.url)
        async with Shop(engine_for(first)).running() as shop:

            def catch_the_error(session):
                with pytest.raises(zhero.ConfigError, match=r"the outbox reads the database .* its own Outbox"):
                    shop.outbox.enqueue(session, ship, 1)
                assert not session.scalar(sa.text("SELECT COUNT(*) FROM zhero_outbox"))

            await shop.transaction(catch_the_error, engine_for(second))
            with pytest.raises(zhero.ConfigError, match="the outbox reads the database"):
                await shop.order(2, engine=engine_for(second))
            await shop.order(3, engine=engine_for(first))
            await shop.until_shipped(3)


@pytest.mark.release
async def test_job_is_refused_if_the_writer_cannot_compare_its_server_with_that_of_the_relay(database, tmp_path):
    direct = create_engine("sync psycopg", database, poolclass=sa.NullPool)
    proxy = type(database)(str(tmp_path), database.name)  # Nothing listens there.
    async with Shop(create_engine("sync psycopg", proxy)).running(sweeps=False) as shop:
        with pytest.raises(zhero.ZheroError, match="cannot check that it reads the table"):
            await shop.order(1, 2, engine=direct)
    assert execute(database, "SELECT COUNT(*) FROM zhero_outbox") == [0]


@pytest.mark.parametrize("node", variants(NODES, in_ci=["on the application's loop"]))
async def test_source_of_connections_may_belong_to_the_loop_of_the_application(node, sqlite_url):
    loop = asyncio.get_running_loop()

    async def connect():
        if asyncio.get_running_loop() is not loop:
            raise RuntimeError("the connector belongs to another event loop")
        return await aiosqlite.connect(sa.make_url(sqlite_url).database, timeout=60)

    async with Shop(create_async_engine(sqlite_url, async_creator=connect)).running(node) as shop:
        if node == NODES[0]:
            await shop.until_checked()  # The application has not used its engine yet, as in a new worker.
        await shop.order(1)
        await shop.until_shipped(1)
        await shop.until_empty()


async def test_relay_uses_the_pool_only_between_the_first_use_and_dispose(sqlite_url):
    shop, threads = Shop(create_async_engine(sqlite_url)), []
    sa.event.listen(shop.sync_engine, "begin", lambda _: threads.append(threading.current_thread()))

    async def idle_connections_after_some_runs():
        count = len(threads)
        await until(lambda: len(threads) > count + 2)
        return shop.engine.pool.checkedin() + shop.engine.pool.checkedout()

    async with shop.running():
        assert await idle_connections_after_some_runs() == 0
        await shop.order(1)
        await shop.until_empty()
        connects = []
        await idle_connections_after_some_runs()
        sa.event.listen(shop.sync_engine, "do_connect", lambda *_: connects.append(1))
        assert await idle_connections_after_some_runs() > 0
        assert not connects
        await shop.engine.dispose()
        assert await idle_connections_after_some_runs() == 0
    assert set(threads) == {threading.current_thread()}


async def test_first_connection_of_the_application_waits_until_the_dialect_is_initialized(sqlite_url, monkeypatch):
    shop, steps, may_finish = Shop(create_async_engine(sqlite_url)), [], asyncio.Event()
    initialize = shop.sync_engine.dialect.initialize

    def initialize_slowly(connection):
        steps.append("started")
        connection.connection.dbapi_connection.run_async(lambda _: may_finish.wait())
        initialize(connection)
        steps.append("finished")

    monkeypatch.setattr(shop.sync_engine.dialect, "initialize", initialize_slowly)
    sa.event.listen(shop.sync_engine, "checkout", lambda *_: steps.append("checkout"))
    sa.event.listen(shop.sync_engine, "connect", lambda *_: steps and may_finish.set(), insert=True)
    async with shop.running():
        await until(lambda: steps)
        await shop.scalar("SELECT 1")
    assert steps[:3] == ["started", "finished", "checkout"]


def test_end_of_the_loop_does_not_interrupt_a_statement(sqlite_url):
    shop, invalidated = Shop(create_async_engine(sqlite_url, poolclass=sa.NullPool)), []
    is_deleting, is_ending = asyncio.Event(), asyncio.Event()
    sa.event.listen(shop.sync_engine, "invalidate", lambda *arguments: invalidated.append(arguments))

    @sa.event.listens_for(shop.sync_engine, "do_execute")
    def delay(cursor, statement, parameters, context):
        if statement.startswith("DELETE") and not is_ending.is_set():
            is_deleting.set()
            context.connection.connection.dbapi_connection.run_async(lambda _: is_ending.wait())

    async def main():
        outbox_tasks.clear()  # A sweep would wait for the delayed statement, and the node's stop for the sweep.
        async with zhero.Node([ship]):
            await shop.order(1)
            await is_deleting.wait()
        is_ending.set()

    with contextlib.closing(shop.outbox):
        asyncio.run(main())
    assert not invalidated


async def test_job_runs_while_the_application_blocks_its_loop(sqlite_url):
    async with Shop(create_async_engine(sqlite_url)).running("in a thread", sweeps=False) as shop:
        await shop.order(1)
        until_sync(lambda: runs == [1])


SCRIPT = """
import asyncio, os, sys
import sqlalchemy as sa, zhero
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from zhero.sqlalchemy import Outbox

engine = create_async_engine(sys.argv[1])
outbox = Outbox(engine, sa.MetaData())

@zhero.task
async def ship(order: int) -> None: ...

async def order(number):
    async with AsyncSession(engine) as session, session.begin():
        outbox.enqueue(session, ship, number)
    await engine.dispose()

asyncio.run(order(1))
if not (child := os.fork()):
    asyncio.run(order(2))
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
asyncio.run(order(3))
"""


@pytest.mark.release
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_script_relays_its_rows_after_its_loops_have_ended_and_after_a_fork(driver, database, tmp_path):
    variables = environment(tmp_path)
    settings = {"runtime_dir": variables["ZHERO_RUNTIME_DIR"], "cluster": "shop"}
    command = [sys.executable, "-W", "ignore:This process", "-c", SCRIPT, database.url(f"postgresql+{driver}")]
    sweep = zhero.task(name="zhero.outbox.default")(lambda: None)  # Only the script itself relays its rows.
    async with zhero.Node([ship, sweep], **settings):
        options = {"cwd": tmp_path, "env": variables | {"ZHERO_CLUSTER": "shop"}, "timeout": TIMEOUT_S}
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, **options)
        assert (done.returncode, done.stderr) == (0, "")
        await until(lambda: sorted(runs) == [1, 2, 3])
