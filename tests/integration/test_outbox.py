"""The rules of the transactional outbox, with SQLAlchemy on SQLite and a real node."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import io
import time
from datetime import timedelta
from functools import partial

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import zhero
from tests.support.databases import running_database
from tests.support.seeds import variants
from tests.support.waiting import until, until_sync
from zhero._api.client.session import close_sessions
from zhero._api.queries import outboxes
from zhero._api.tasks.running_nodes import outbox_tasks
from zhero._cli.main import main
from zhero._dashboard.metrics import render_metrics
from zhero._integrations.outbox import outbox as table_outbox
from zhero._integrations.outbox import rows
from zhero._model.schema.requests import IN_DOUBT
from zhero.sqlalchemy import Outbox
from zhero.testing import TestNode

TENANT = contextvars.ContextVar("tenant", default="none")
runs = []


@zhero.task
async def ship(order: int) -> str:
    runs.append(order)
    return f"{order} for {TENANT.get()}"


@zhero.task(unique=zhero.Unique("customer", then="replace"))
async def sync_customer(customer: int, name: str) -> str:
    runs.append(name)
    return name


@zhero.task(max_running=1, in_order=True)
async def one_by_one(number: int) -> None:
    runs.append(number)
    await asyncio.sleep(0.001)
    runs.append(number)


@zhero.task
async def added_later() -> str:
    return "done"


TASKS = [ship, sync_customer, one_by_one]


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    runs.clear()
    monkeypatch.setattr(table_outbox, "SWEEP_INTERVAL", timedelta(milliseconds=50))
    monkeypatch.setattr(rows, "WRITER_HEAD_START_MS", 0)
    monkeypatch.setattr(rows, "RETRY_MAX_MS", 50)


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db?timeout=60")
    yield engine
    engine.dispose()


@pytest.fixture
def outbox(engine, short_intervals):
    outbox = Outbox(engine, metadata := sa.MetaData())
    metadata.create_all(engine)
    yield outbox
    outbox.close()
    close_sessions()


@pytest.fixture
def transaction(engine):
    return sessionmaker(engine).begin


@contextlib.contextmanager
def running(*tasks, **settings):
    node = zhero.Node([*TASKS, *tasks], **{"middleware": [zhero.Carry(TENANT)], **settings})
    node.start()
    try:
        yield node
    finally:
        node.stop()  # The drain keeps a job's thread from connecting to a database that the test has stopped.


def column(engine, name):
    with engine.connect() as connection:
        return connection.scalars(sa.text(f"SELECT {name} FROM zhero_outbox ORDER BY id")).all()


def execute(engine, sql):
    with engine.begin() as connection:
        connection.execute(sa.text(sql))


def wait_until_empty(engine):
    until_sync(lambda: not column(engine, "id"))


def test_row_has_the_tags_of_its_job_and_of_the_writing_job(outbox, transaction):
    @zhero.task
    def order() -> str:
        with transaction() as session:
            return outbox.enqueue(session, ship.options(tags={"user": "7"}, run_in="1h"), 1)

    with running(order) as node:
        job_id = order.options(tags={"tenant": "acme"}).enqueue_sync().result_sync(60)
        assert [*until_sync(lambda: node.all_jobs_sync(tags={"tenant": "acme", "user": "7"}))] == [job_id]


def test_writer_relays_its_committed_rows(outbox, engine, transaction):
    outbox_tasks.clear()
    with running() as node:
        with contextlib.suppress(ZeroDivisionError), transaction() as session:
            outbox.enqueue(session, ship, 1)
            raise ZeroDivisionError
        with transaction() as session:
            job_id = outbox.enqueue(session, ship, 2)
            savepoint = session.begin_nested()
            outbox.enqueue(session, ship, 3)
            savepoint.rollback()
            with pytest.raises(zhero.JobNotFound):
                node.job_sync(job_id)
        wait_until_empty(engine)
        assert node.result_sync(job_id) == "2 for none"
    assert runs == [2]


def leave_row(engine, order):
    """Add a row that its writer does not relay, as if that process had died after the commit."""
    with contextlib.closing(Outbox(engine, metadata := sa.MetaData())) as writer, pytest.MonkeyPatch.context() as patch:
        outbox_tasks.pop(writer.task)
        patch.setattr(table_outbox.TableOutbox, "relay_soon", lambda *_: None)
        metadata.create_all(engine)
        with Session(engine) as session, session.begin():
            writer.enqueue(session, ship, order)


@pytest.mark.parametrize(
    "created", variants(["before the node", "before the start", "after the start"], in_ci=["before the node"])
)
def test_node_relays_an_outbox_that_it_does_not_list(engine, created):
    leave_row(engine, 1)
    with contextlib.ExitStack() as stack:

        def create_outbox(moment):
            if moment == created:
                stack.enter_context(contextlib.closing(Outbox(engine, sa.MetaData())))

        create_outbox("before the node")
        node = zhero.Node([])
        create_outbox("before the start")
        node.start()
        create_outbox("after the start")
        stack.callback(node.stop)
        node.set_tasks([ship])
        until_sync(lambda: runs == [1])
        wait_until_empty(engine)


def test_node_relays_all_outboxes_with_one_name(outbox, engine, tmp_path):
    other = sa.create_engine(f"sqlite:///{tmp_path}/other.db?timeout=60", poolclass=sa.NullPool)
    leave_row(engine, 1)
    leave_row(other, 2)
    with contextlib.closing(Outbox(other, sa.MetaData())), running():
        until_sync(lambda: sorted(runs) == [1, 2])


def test_outbox_that_one_cluster_lists_is_left_alone_by_another(outbox):
    first, second = zhero.Node([], cluster="shop"), zhero.Node([], cluster="billing")
    assert (outbox.task.name in first.tasks, outbox.task.name in second.tasks) == (True, True)
    listing = zhero.Node([outbox.task], cluster="shop")
    assert [outbox.task.name in node.tasks for node in (first, second, listing)] == [True, False, True]


def test_closed_outbox_is_relayed_again_after_its_next_use(outbox, transaction):
    with running() as node:
        outbox.close()
        assert outbox.task.name not in node.tasks
        with transaction() as session:
            outbox.enqueue(session, ship, 1)
        assert outbox.task.name in node.tasks


def test_outbox_that_shares_the_connection_of_the_application_is_not_relayed():
    outbox = Outbox(sa.create_engine("sqlite://", poolclass=sa.StaticPool), sa.MetaData())
    assert outbox.task.name not in zhero.Node([]).tasks


def test_context_and_arguments_are_those_of_the_call(outbox, engine, transaction):
    with running(outbox.task) as node:
        with transaction() as session:
            token = TENANT.set("acme")
            job_id = outbox.enqueue(session, ship.options(id="order-7"), order=7)
            TENANT.reset(token)
        wait_until_empty(engine)
        assert (job_id, node.result_sync(job_id)) == ("order-7", "7 for acme")


def test_delay_and_expiry_count_from_the_call(outbox, engine, transaction):
    with transaction() as session:
        due = outbox.enqueue(session, ship.options(run_in=timedelta(minutes=30)), 1)
        later = outbox.enqueue(session, ship.options(run_in=timedelta(hours=3)), 2)
        expired = outbox.enqueue(session, ship.options(expires=timedelta(minutes=30)), 3)
    outbox.close()
    execute(engine, f"UPDATE zhero_outbox SET called_at_ns = called_at_ns - {3600 * 10**9}")
    with running(outbox.task) as node:
        wait_until_empty(engine)
        assert node.result_sync(due) == "1 for none"
        with pytest.raises(zhero.JobExpired):
            node.result_sync(expired)
        assert node.job_sync(later).run_at.timestamp() - time.time() == pytest.approx(7200, abs=600)


@pytest.mark.release
def test_backlog_keeps_its_order_and_its_limits_and_merges_duplicates(outbox, engine, transaction):
    with transaction() as session:
        ids = [outbox.enqueue(session, sync_customer, 7, name) for name in ("first", "second", "third")]
        last = [outbox.enqueue(session, one_by_one, number) for number in range(250)][-1]
    outbox.close()
    with running(outbox.task) as node:
        wait_until_empty(engine)
        assert [node.result_sync(job_id) for job_id in ids] == ["third"] * 3
        node.result_sync(last)
    assert [run for run in runs if isinstance(run, str)] == ["third"]
    assert [run for run in runs if isinstance(run, int)] == sorted([*range(250)] * 2)


def test_rows_of_a_transaction_do_not_overtake_one_that_the_writer_could_not_relay(outbox, engine, transaction):
    committed = outbox._outbox
    outbox_tasks.clear()
    with running() as node:
        with transaction() as session:
            ids = [outbox.enqueue(session, one_by_one, number) for number in (1, 2)]
            first, second = session.info.pop("zhero.outbox")[committed]  # Django passes each row on separately.
        errors = [OSError("the connection is stale")]

        @sa.event.listens_for(engine, "before_cursor_execute")
        def fail_once(*_):
            if errors:
                raise errors.pop()

        committed.relay_soon([first])
        until_sync(lambda: not errors)
        committed.relay_soon([second])
        outbox.close()
        assert column(engine, "job") == ids
        node.set_tasks([one_by_one, outbox.task])
        until_sync(lambda: len(runs) == 4)
    assert runs == [1, 1, 2, 2]


def test_rows_that_are_relayed_again_after_their_jobs_have_finished_create_no_job(outbox, engine, transaction):
    flow = zhero.Flow("delivery")
    flow.add(ship, 2)
    with transaction() as session:
        ids = [outbox.enqueue(session, ship, 1), outbox.enqueue(session, flow)]
        ids += [outbox.enqueue(session, sync_customer, 7, name) for name in ("old", "new")]
    outbox.close()
    execute(engine, "CREATE TABLE copy AS SELECT * FROM zhero_outbox")
    with running(outbox.task) as node:
        wait_until_empty(engine)
        assert [node.result_sync(job_id) for job_id in ids] == ["1 for none", "2 for none", "new", "new"]
        execute(engine, "INSERT INTO zhero_outbox SELECT * FROM copy")
        wait_until_empty(engine)
        assert not [job for job in node.all_jobs_sync().values() if job.name != outbox.task.name]
    assert sorted(map(str, runs)) == ["1", "2", "new"]


@pytest.mark.release
def test_refused_and_unreadable_rows_stay_and_are_reported_and_block_no_other(outbox, engine, transaction):
    with transaction() as session:
        damaged = outbox.enqueue(session, ship, 1)
        refused = [outbox.enqueue(session, added_later) for _ in range(150)]
        good = outbox.enqueue(session, ship, 2)
    outbox.close()
    execute(engine, f"UPDATE zhero_outbox SET record = 'text' WHERE job = '{damaged}'")
    with running(outbox.task) as node:
        until_sync(lambda: [(view.rows, view.refused) for view in node.status_sync().outboxes] == [(151, 151)])
        assert node.result_sync(good) == "2 for none"
        assert "cannot read the row" in column(engine, "error")[0]
        assert "added_later" in column(engine, "error")[1]
        (problem,) = node.problems_sync()
        assert (problem.kind, problem.subject) == ("stuck_outbox", "default")
        assert 'zhero_outbox_rows{outbox="default"} 151' in asyncio.run(render_metrics(node))
        with contextlib.redirect_stdout(io.StringIO()) as output:
            assert main(["status", "--check"]) == 1
        assert "151 rows in the outbox default (oldest " in output.getvalue()

        node.set_tasks([*TASKS, outbox.task, added_later])
        until_sync(lambda: column(engine, "job") == [damaged])
        assert node.result_sync(refused[-1]) == "done"
        execute(engine, "DELETE FROM zhero_outbox")
        until_sync(lambda: not node.problems_sync())


@pytest.mark.parametrize(
    "kind", [pytest.param("postgresql", marks=pytest.mark.slow), pytest.param("mariadb", marks=pytest.mark.slow)]
)
def test_locked_row_blocks_no_other_and_any_id_fits_the_table(kind, tmp_path):
    with running_database(kind, tmp_path) as server:
        engine = sa.create_engine(server.url, poolclass=sa.NullPool)
        outbox = Outbox(engine, metadata := sa.MetaData())
        metadata.create_all(engine)
        with engine.begin() as connection:
            for order in (1, 2):
                job_id = outbox.enqueue(Session(connection), ship.options(id=f"\N{PACKAGE} {order}"), order)
        first = column(engine, "id")[0]
        with engine.begin() as operator:
            operator.execute(outbox.table.delete().where(outbox.table.c.id == first))
            with running(outbox.task) as node:
                until_sync(lambda: column(engine, "id") == [first])
                assert node.result_sync(job_id) == "2 for none"
        outbox.close()
    assert runs == [2]


def test_row_in_doubt_is_marked_for_every_later_relay(outbox, engine, transaction, monkeypatch):
    with transaction() as session:
        outbox.enqueue(session, ship, 1)
    outbox.close()
    marks = []

    def refuse(call):
        marks.append(call.is_in_doubt)
        (future := concurrent.futures.Future()).set_result(IN_DOUBT)
        return future

    outbox_tasks.clear()
    with running() as node:
        monkeypatch.setattr(zhero._runtime.channel.channel_of(node), "ask_soon", refuse)
        node.set_tasks([outbox.task])
        until_sync(lambda: len(marks) > 1)
    assert marks[:2] == [False, True]


def test_table_that_cannot_be_checked_is_a_problem_and_leaves_no_failed_job(outbox, engine, monkeypatch):
    monkeypatch.setattr(table_outbox, "STUCK_AFTER_MS", 500)
    monkeypatch.setattr(outboxes, "STUCK_AFTER_MS", 500)
    outbox.close()
    billing = Outbox(engine, sa.MetaData(), name="billing")
    with contextlib.closing(billing), running(billing.task) as node:
        until_sync(lambda: ["no such table: zhero_outbox_billing" in item.text for item in node.problems_sync()] == [1])
        assert node.status_sync().dead == 0
        node.pause_sync(billing.task.name)
        until_sync(lambda: not node.problems_sync())  # The last result has expired, and a pause is deliberate.
        assert node.status_sync().outboxes == (zhero.OutboxView("billing"),)


def wait_for_outbox_problem(node, text):
    until_sync(lambda: [(item.kind, text in item.text) for item in node.problems_sync()] == [("stuck_outbox", True)])


def test_outbox_whose_task_no_node_has_is_a_problem(outbox, transaction, monkeypatch):
    monkeypatch.setattr(outboxes, "STUCK_AFTER_MS", 100)
    outbox_tasks.clear()  # as if only a client had the outbox
    with running() as node:
        with transaction() as session:
            outbox.enqueue(session, added_later)
        wait_for_outbox_problem(node, "no member has the task zhero.outbox.default")
        node.set_tasks([outbox.task, added_later])
        until_sync(lambda: not node.problems_sync())


def test_relay_that_gets_no_slot_is_a_problem(outbox, monkeypatch):
    monkeypatch.setattr(outboxes, "STUCK_AFTER_MS", 100)
    with running(outbox.task, workers=0) as node:
        wait_for_outbox_problem(node, "has not finished a run")
        node.pause_sync(queue="default")
        assert not node.problems_sync()


def test_relay_that_fails_is_a_problem(outbox):
    is_broken = [True]

    class Tenants(zhero.Middleware):
        @contextlib.contextmanager
        def run(self):
            if is_broken:
                raise LookupError("the job has no tenant")
            yield

    with running(outbox.task, middleware=[Tenants()]) as node:
        wait_for_outbox_problem(node, "LookupError: the job has no tenant")
        is_broken.clear()
        until_sync(lambda: not node.problems_sync())


def test_idle_outbox_makes_one_query_for_each_run_of_its_task(outbox, engine):
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with running(outbox.task) as node:
        until_sync(lambda: len(statements) >= 3)
        node.pause_sync(outbox.task.name)
        until_sync(lambda: len(statements) == node.stats_sync().totals["succeeded"])
        assert not node.history_sync()


def test_rows_never_move_to_the_inbox(outbox, engine, transaction, tmp_path, monkeypatch):
    monkeypatch.setenv("ZHERO_DATA_DIR", str(tmp_path / "data"))
    with running():
        pass
    ship.enqueue_sync(1)
    with transaction() as session:
        job_id = outbox.enqueue(session, ship, 2)
    outbox.close()
    assert (column(engine, "job"), column(engine, "error")) == ([job_id], [None])
    assert len(list(tmp_path.glob("data/inbox/*.job"))) == 1


@pytest.mark.anyio
async def test_async_session_needs_no_await_and_cannot_commit_without_the_table(tmp_path, engine):
    async_engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db?timeout=60")
    outbox = Outbox(async_engine, metadata := sa.MetaData())
    scoped = async_scoped_session(async_sessionmaker(async_engine), asyncio.current_task)

    async with zhero.Node([ship, outbox.task]) as node, AsyncSession(async_engine) as session:
        outbox.enqueue(session, ship, 1)
        for call in (partial(session.execute, sa.text("SELECT 1")), session.commit):
            with pytest.raises(zhero.ConfigError, match="zhero_outbox does not exist: create it with an Alembic"):
                await call()
        await session.rollback()
        metadata.create_all(engine)
        outbox.enqueue(session, ship, 2)
        await session.rollback()
        outbox.enqueue(session, ship, 4)
        await session.close()
        async with session.begin():
            savepoint = await session.begin_nested()
            outbox.enqueue(session, ship, 5)
            await savepoint.rollback()
        job_id = outbox.enqueue(scoped, ship, 3)
        scoped.expunge_all()
        await scoped.commit()
        await until(lambda: runs and not column(engine, "id"))
        assert await node.result(job_id) == "3 for none"
        await scoped.remove()
    await asyncio.to_thread(outbox.close)
    await async_engine.dispose()
    assert (runs, column(engine, "id")) == ([3], [])


@pytest.mark.anyio
async def test_async_session_stores_the_same_rows_as_if_it_had_awaited_the_insert(outbox, tmp_path, engine):
    async_engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db?timeout=60")
    execute(engine, "CREATE TABLE orders (id INT)")
    add_order = sa.text("INSERT INTO orders VALUES (1)")

    def enqueue(session, key):
        outbox.enqueue(session, ship.options(id=key), 1)

    async with async_engine.begin() as connection, AsyncSession(connection) as session:
        await connection.execute(add_order)
        with pytest.raises(zhero.ConfigError, match=r"await session\.connection"):
            enqueue(session, "not joined")
        await session.execute(add_order)
        enqueue(session, "session closes first")
    async with AsyncSession(async_engine) as session, session.begin():
        enqueue(session.sync_session, "before a savepoint")
        savepoint = await (await session.connection()).begin_nested()
        await session.execute(add_order)
        enqueue(session, "inside the savepoint")
        await savepoint.rollback()
        await session.execute(sa.text("SAVEPOINT manual"))
        enqueue(session, "inside a manual savepoint")
        await session.execute(sa.text("ROLLBACK TO manual"))
    async with AsyncSession(async_engine) as session, session.begin():
        enqueue(session, "outside an open savepoint")
        await session.begin_nested()
    async with AsyncSession(async_engine) as session, session.begin():
        sa.event.listen(session.sync_session, "before_commit", lambda _: enqueue(session, "in a listener"))
    async with AsyncSession(async_engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        with pytest.raises(zhero.ConfigError, match="autocommit"):
            enqueue(session, "autocommit")
    with pytest.raises(zhero.ConfigError, match="autobegin is off"):
        enqueue(AsyncSession(async_engine, autobegin=False), "no transaction")
    await async_engine.dispose()
    kept = ["session closes first", "before a savepoint", "outside an open savepoint", "in a listener"]
    assert column(engine, "job") == kept


@pytest.mark.anyio
async def test_async_session_in_autocommit_mode_stores_its_job_or_reports_the_mode(outbox, tmp_path, caplog):
    url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"
    engine = create_async_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with pytest.raises(zhero.ConfigError, match="autocommit"):
        outbox.enqueue(AsyncSession(engine), ship, 1)

    del engine.dialect._on_connect_isolation_level  # as if SQLAlchemy had renamed it
    outbox.enqueue(AsyncSession(engine), ship, 2)
    assert "upgrade zhero" in caplog.text

    engine = create_async_engine(url, poolclass=sa.NullPool, connect_args={"isolation_level": None})
    async with AsyncSession(engine) as session:
        await session.execute(sa.text("SELECT 1"))
        outbox.enqueue(session, ship, 3)
    async with engine.connect() as connection:
        assert await connection.scalar(sa.text("SELECT count(*) FROM zhero_outbox")) == 1


@pytest.mark.parametrize("edit", ["record = replace(record, 'a', 'b') || x'ff'", "called_at_ns = datetime('now')"])
def test_row_with_a_wrong_type_blocks_no_other(edit, outbox, engine, transaction):
    with transaction() as session:
        edited, _ = outbox.enqueue(session, ship, 1), outbox.enqueue(session, ship, 2)
    outbox.close()
    execute(engine, f"UPDATE zhero_outbox SET {edit} WHERE job = '{edited}'")
    with running(outbox.task):
        until_sync(lambda: ["cannot read the row" in (error or "") for error in column(engine, "error")] == [True])
        until_sync(lambda: runs == [2])


def test_session_may_be_scoped_or_bound_to_a_connection_or_to_other_tables_only(outbox, engine):
    scoped = scoped_session(sessionmaker(engine))
    outbox.enqueue(scoped, ship, 1)
    scoped.commit()
    with Session(binds={sa.table("orders"): engine}) as session, session.begin():
        outbox.enqueue(session, ship, 2)
    with engine.begin() as connection:  # as in a migration
        outbox.enqueue(Session(bind=connection), ship, 3)
    assert column(engine, "task") == ["ship"] * 3


def test_wrong_calls_raise_with_a_remedy_and_write_nothing(outbox, engine, transaction, tmp_path):
    other = sa.create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=sa.NullPool)
    in_memory, tenant = sa.create_engine("sqlite://"), engine.execution_options(schema_translate_map={None: "acme"})
    with transaction() as session:
        for call, error, text in [
            (lambda: outbox.enqueue(session, ship, number=7), zhero.ParamsInvalid, "number"),
            (lambda: outbox.enqueue(session, print), zhero.TaskInvalid, "@zhero.task"),
            (lambda: outbox.enqueue(ship, 1), zhero.ParamsInvalid, "needs a session first"),
            (lambda: outbox.enqueue(Session(other), ship, 1), zhero.ConfigError, "would write to .*other.db"),
            (lambda: outbox.enqueue(Session(tenant), ship, 1), zhero.ConfigError, "would write to the table acme."),
            (lambda: Outbox(other, sa.MetaData()).enqueue(session, ship, 1), zhero.ConfigError, "its own Outbox"),
            (lambda: Outbox(engine, sa.MetaData(), name="new").enqueue(session, ship, 1), zhero.ConfigError, "Alembic"),
            (lambda: Outbox(in_memory, sa.MetaData()).enqueue(session, ship, 1), zhero.ConfigError, "on disk"),
            (lambda: Outbox("sqlite://", sa.MetaData()), zhero.ConfigError, "needs an Engine"),
            (lambda: Outbox(engine, None), zhero.ConfigError, "Base.metadata"),
            (lambda: Outbox(engine, sa.MetaData(), name="a b"), zhero.ConfigError, "lowercase"),
        ]:
            with pytest.raises(error, match=text):
                call()
    assert not column(engine, "id")


def test_alembic_finds_the_table_and_then_no_difference(engine):
    Outbox(engine, metadata := sa.MetaData())
    Outbox(engine, metadata)  # an application factory's second call
    with engine.connect() as connection:
        changes = compare_metadata(MigrationContext.configure(connection), metadata)
        assert [change[0] for change in changes] == ["add_table", "add_index"]
        metadata.create_all(connection)
        assert not compare_metadata(MigrationContext.configure(connection), metadata)


def test_test_node_bypasses_the_table_and_never_runs_the_periodic_task(engine, transaction):
    outbox = Outbox(engine, sa.MetaData())  # The table does not exist.
    node = TestNode([ship, outbox.task])
    node.start()
    with transaction() as session:
        job_id = outbox.enqueue(session, ship.options(run_in=timedelta(days=6)), 1)
    assert [(event.id, event.kind) for event in node.advance_sync(timedelta(days=7))] == [(job_id, "succeeded")]
    node.stop(0)


@pytest.mark.release
def test_row_above_the_packet_limit_of_mariadb_is_refused_and_keeps_the_transaction(tmp_path):
    @zhero.task
    def measure(text: str) -> int:
        return len(text)

    with running_database("mariadb", tmp_path) as server, contextlib.ExitStack() as stack:
        stack.callback((engine := sa.create_engine(server.url)).dispose)
        outbox = stack.enter_context(contextlib.closing(Outbox(engine, metadata := sa.MetaData())))
        metadata.create_all(engine)
        with running(measure) as node:
            with sessionmaker(engine).begin() as session:
                with pytest.raises(zhero.ParamsInvalid, match="max_allowed_packet is 16777216"):
                    outbox.enqueue(session, measure, "\\" * 10_000_000)
                job_id = outbox.enqueue(session, measure, "\\" * 8_000_000)
            wait_until_empty(engine)
            assert node.result_sync(job_id) == 8_000_000
