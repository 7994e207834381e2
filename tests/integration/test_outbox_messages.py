"""Messages through the transactional outbox, with SQLAlchemy on SQLite and a real node."""

import concurrent.futures
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import zhero
from tests.integration.test_outbox import column, engine, execute, outbox, running, short_intervals, transaction
from tests.support.databases import running_database
from tests.support.ports import free_port, needs_loopback_range
from tests.support.released import CURRENT, PREVIOUS, Deployment
from tests.support.waiting import until_sync
from zhero._api.queries import outboxed_jobs
from zhero._api.steps.sending import Sending, store_message
from zhero._core.membership.missing import MissingMembers
from zhero._integrations.outbox import outbox as table_outbox
from zhero._integrations.outbox import rows
from zhero._integrations.outbox.messages import pack_message, unpack_message
from zhero._integrations.outbox.outbox import TableOutbox
from zhero._integrations.outbox.table import RowKey, Table
from zhero._model.codec.encodings import WireInvalid
from zhero._runtime.channel import channel_of
from zhero._runtime.storage.inbox.record import unpack_record
from zhero.sqlalchemy import Outbox
from zhero.testing import TestNode

__all__ = ["engine", "outbox", "short_intervals", "transaction"]

chat = zhero.Message("chat", int, queued=True)
approval = zhero.Message("approval", bool)


@zhero.task
async def collect() -> list[int]:
    values = []
    while value := await chat.receive():
        values.append(value)
    return [*values, await approval.receive()]


@pytest.fixture(autouse=True)
def no_other_outboxes():
    """Forget the outboxes that earlier tests have not closed. A lookup would start a thread to read each of them."""
    outboxed_jobs.local_outboxes.clear()


@pytest.fixture
def dead_writer(monkeypatch):
    """Leave all rows to the periodic task, as if each writer died after its commit."""
    monkeypatch.setattr(TableOutbox, "relay_soon", lambda *_: None)


@pytest.fixture
def checks(dead_writer, monkeypatch):
    """Keep the rows in the table until `make_rows_due`, and return the results of the lookups in that table."""
    check, results = outboxed_jobs._is_in_outbox, []
    monkeypatch.setattr(outboxed_jobs, "_is_in_outbox", lambda *args: results.append(check(*args)) or results[-1])
    monkeypatch.setattr(rows, "WRITER_HEAD_START_MS", 3_600_000)
    return results


def make_rows_due(transaction):
    with transaction() as session:
        session.execute(sa.text("UPDATE zhero_outbox SET due_at_ms = 0"))


@pytest.mark.parametrize("is_writer_dead", [False, True])
def test_only_committed_messages_arrive_in_order(outbox, transaction, engine, is_writer_dead, request):
    if is_writer_dead:
        request.getfixturevalue("dead_writer")
    with running(collect, outbox.task) as node:
        with transaction() as session:
            outbox.send(session, chat, "cart", 1)
            outbox.enqueue(session, collect.options(id="cart"))
            outbox.send(session, chat, "cart", 1)
        with contextlib.suppress(KeyError), transaction() as session:
            outbox.send(session, chat, "cart", 9)
            raise KeyError
        with transaction() as session:
            for value, key in ((2, "a"), (3, "a"), (0, "")):
                outbox.send(session, chat, "cart", value, key=key)
            outbox.send(session, approval, "cart", True)
        until_sync(lambda: not column(engine, "id"))
        assert node.result_sync("cart", timeout=30) == [1, 1, 2, True]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_messages_pass_through_a_database_server(kind, tmp_path):
    with running_database(kind, tmp_path) as server:
        engine = sa.create_engine(server.url, poolclass=sa.NullPool)
        outbox = Outbox(engine, metadata := sa.MetaData())
        metadata.create_all(engine)
        with contextlib.closing(outbox), running(collect, outbox.task) as node:
            with engine.begin() as connection:
                job_id = outbox.enqueue(Session(connection), collect.options(id="\N{PACKAGE}"))
                for value in (1, 2, 0):
                    outbox.send(Session(connection), chat, job_id, value)
            approval.send_sync(job_id, True)
            assert node.result_sync(job_id, timeout=30) == [1, 2, True]


def test_row_that_is_relayed_twice_adds_one_message(outbox, transaction, engine, monkeypatch):
    remove, kept = Table.remove, set()

    def remove_at_second_attempt(self, ids):
        if not kept.issuperset(ids := [*ids]):
            kept.update(ids)
            raise OSError("the connection was lost")
        remove(self, ids)

    monkeypatch.setattr(Table, "remove", remove_at_second_attempt)
    with running(collect, outbox.task):
        job = collect.enqueue_sync()
        with transaction() as session:
            for value in (1, 2, 0):
                outbox.send(session, chat, job.id, value)
        until_sync(lambda: not column(engine, "id"))
        approval.send_sync(job.id, True)
        assert (job.result_sync(30), len(kept)) == ([1, 2, True], 3)


@pytest.mark.parametrize("can_read_table", [True, False])
def test_send_waits_for_a_job_in_the_outbox(outbox, transaction, checks, can_read_table):
    with running(collect, outbox.task) as node, concurrent.futures.ThreadPoolExecutor() as pool:
        with transaction() as session:
            job_id = outbox.enqueue(session, collect)
        if not can_read_table:
            outboxed_jobs.local_outboxes.clear()
        sent = pool.submit(chat.send_sync, job_id, 7, hub=node)
        until_sync(lambda: checks)
        assert checks[0] is (True if can_read_table else None)
        make_rows_due(transaction)
        assert sent.result(30)
        chat.send_sync(job_id, 0)
        approval.send_sync(job_id, False)
        assert node.result_sync(job_id, timeout=30) == [7, False]


def test_send_waits_for_a_job_in_the_outbox_whose_id_a_cancelled_job_had(outbox, transaction, checks):
    with running(collect, outbox.task) as node, concurrent.futures.ThreadPoolExecutor() as pool:
        assert collect.options(id="chat", run_in=60).enqueue_sync().cancel_sync()
        with transaction() as session:
            outbox.enqueue(session, collect.options(id="chat"))
        sent = pool.submit(chat.send_sync, "chat", 0, hub=node)
        until_sync(lambda: checks or sent.done())
        make_rows_due(transaction)
        assert sent.result(30)


@zhero.task
async def greet() -> None:
    zhero.emit("hello")


def test_stream_waits_for_a_job_in_the_outbox(outbox, transaction, checks):
    with running(greet, outbox.task) as node, concurrent.futures.ThreadPoolExecutor() as pool:
        with transaction() as session:
            job_id = outbox.enqueue(session, greet)
        read = pool.submit(lambda: [part.value for part in node.stream_sync(job_id)])
        until_sync(lambda: checks)
        make_rows_due(transaction)
        assert read.result(30) == ["hello"]
        with pytest.raises(zhero.JobNotFound):
            next(node.stream_sync("unknown"))


def test_message_stays_behind_a_refused_job(outbox, transaction, engine):
    with running(outbox.task) as node:
        with transaction() as session:
            job_id = outbox.enqueue(session, collect.on(node))
            outbox.send(session, chat, job_id, 0)
            outbox.send(session, approval, job_id, True)
        until_sync(lambda: all(column(engine, "error")))
        assert "an earlier row of that job is stuck" in column(engine, "error")[2]
        with pytest.raises(zhero.NotReached, match="still in the outbox"):
            channel_of(node).run_sync(store_message(channel_of(node), Sending(job_id, "chat", "", True, b"\x01"), 0))
        node.set_tasks([collect, outbox.task])
        until_sync(lambda: not column(engine, "id"))
        assert node.result_sync(job_id, timeout=30) == [True]


def test_message_for_an_unknown_job_is_dropped_and_a_damaged_row_stays(
    outbox, transaction, engine, dead_writer, caplog
):
    with running(outbox.task) as node:
        node.pause_sync(outbox.task)
        with transaction() as session:
            outbox.send(session, chat, "un\nknown", 1)
            outbox.send(session, chat, "damaged", 1)
        execute(engine, "UPDATE zhero_outbox SET record = x'00' WHERE job = 'damaged'")
        node.resume_sync(outbox.task)
        until_sync(lambda: column(engine, "job") == ["damaged"] and all(column(engine, "error")))
        assert r"message dropped name=chat id=un\nknown" in caplog.text
        with pytest.raises(zhero.JobNotFound):
            chat.send_sync("unknown", 1)


def test_message_for_a_job_across_a_partition_stays_and_holds_up_no_other(outbox, transaction, engine, monkeypatch):
    monkeypatch.setattr(MissingMembers, "has_any", lambda *_: True)
    with running(collect, outbox.task) as node:
        with transaction() as session:
            outbox.send(session, approval, "elsewhere", True)
            near = outbox.enqueue(session, collect)
            outbox.send(session, chat, near, 0)
        assert approval.send_sync(near, False)  # This waits for the job's row.
        assert node.result_sync(near, timeout=30) == [False]
        until_sync(lambda: column(engine, "job") == ["elsewhere"] and all(column(engine, "error")))
        assert "network partition" in column(engine, "error")[0]
        assert "send it again" not in column(engine, "error")[0]  # The outbox does that.

        job = collect.options(id="elsewhere").enqueue_sync()
        chat.send_sync(job.id, 0)
        assert job.result_sync(timeout=30) == [True]


@pytest.mark.slow
@needs_loopback_range
def test_message_for_an_unknown_job_stays_for_a_day_while_a_seed_is_silent(outbox, transaction, engine, tmp_path):
    port = free_port()
    near, far = f"tcp://127.0.0.2:{port}", f"tcp://127.0.0.3:{port}"
    shared = {"cluster": "silent-seed", "secret": "one passphrase for all", "port_count": 4}
    on_near = shared | {"bind": near, "runtime_dir": tmp_path / "near"}
    on_far = shared | {"bind": far, "runtime_dir": tmp_path / "far", "data_dir": tmp_path / "data"}
    with running(collect, **on_far) as node:
        node.enqueue_sync(collect.options(id="elsewhere"))

    with running(collect, **on_near) as old, running(collect, outbox.task, join=[near, far], **on_near) as node:
        until_sync(lambda: sum(bool(member.joined) for member in node.members()) == 2)
        old.stop()  # This reload has added the far host to `join`.
        ended = node.enqueue_sync(collect.options(id="ended"))
        assert node.cancel_sync(ended.id)
        with transaction() as session:
            outbox.send(session, chat, "elsewhere", 0)
            for job_id in ("elsewhere", "ended", "never", "old"):
                outbox.send(session, approval, job_id, True)
        execute(engine, "UPDATE zhero_outbox SET called_at_ns = called_at_ns - 86400000000000 WHERE job = 'old'")
        until_sync(
            lambda: column(engine, "job") == ["elsewhere", "elsewhere", "never"] and all(column(engine, "error"))
        )
        assert f"{far} does not reply" in column(engine, "error")[0]

        with running(collect, join=[member.endpoint for member in node.members()], durable_disk=True, **on_far):
            until_sync(lambda: not column(engine, "job"))
            assert node.result_sync("elsewhere", timeout=30) == [True]


def test_sweep_takes_jobs_and_new_messages_before_a_backlog(outbox, transaction, engine, checks, monkeypatch):
    batches, relay_rows = [], table_outbox.relay_rows

    def record(table, hub, keys):
        batches.append([row.job for row in table.read(key.id for key in keys)])
        return relay_rows(table, hub, keys)

    monkeypatch.setattr(table_outbox, "relay_rows", record)
    monkeypatch.setattr(table_outbox, "BATCH_COUNT", 1)
    monkeypatch.setattr(table_outbox, "SWEEP_MAX_S", -1)
    with running(collect, outbox.task):
        with transaction() as session:
            for job_id in ("refused-1", "refused-2", "new-1", "new-2"):
                outbox.send(session, chat, job_id, 1)
            outbox.enqueue(session, collect.options(id="job"))
        execute(engine, "UPDATE zhero_outbox SET error = 'out of reach' WHERE job LIKE 'refused-%'")
        make_rows_due(transaction)
        until_sync(lambda: not column(engine, "job"))
    assert batches == [["job"], ["new-1"], ["refused-1"], ["new-2"], ["refused-2"]]


def test_wrong_arguments_raise_at_the_call(outbox, transaction, engine):
    with running(), transaction() as session:
        with pytest.raises(zhero.ParamsInvalid, match="expected int"):
            outbox.send(session, chat, "cart", "x")
        with pytest.raises(zhero.ParamsInvalid, match="id of a job"):
            outbox.send(session, chat, None, 1)
        with pytest.raises(zhero.TaskInvalid, match=r"needs a zhero\.Message"):
            outbox.send(session, "chat", "cart", 1)
    assert not column(engine, "id")


UPGRADED_APPLICATION = """
import sys, sqlalchemy as sa, zhero
from sqlalchemy.orm import Session
from zhero.sqlalchemy import Outbox

engine, metadata = sa.create_engine("sqlite:///shop.db?timeout=60"), sa.MetaData()
outbox = Outbox(engine, metadata)
metadata.create_all(engine)
approval = zhero.Message("approval", int)

@zhero.task
async def refund():
    return await approval.receive()

def commit():
    from zhero._integrations.outbox.outbox import TableOutbox  # Only the current release runs this.
    TableOutbox.relay_soon = lambda *_: None  # The old node must find the rows first.
    with Session(engine) as session, session.begin():
        outbox.send(session, approval, outbox.enqueue(session, refund.options(id="first")), 7)
        outbox.enqueue(session, refund.options(id="second"))

def rows():
    with engine.connect() as connection:
        found = connection.execute(sa.text("SELECT task, error FROM zhero_outbox"))
        return [[task, bool(error)] for task, error in found]

name = sys.argv[1]
hub = zhero.Client() if name == "writer" else zhero.Node([refund, outbox.task], name=name, data_dir=name)
"""


@pytest.mark.release
def test_previous_release_delivers_a_message_row(tmp_path):
    with Deployment(tmp_path, UPGRADED_APPLICATION) as deployment:
        old = deployment.start(PREVIOUS, "old")
        deployment.start(CURRENT, "writer")("asyncio.to_thread(commit)")
        old.wait_until("not rows()")
        new = deployment.start(CURRENT, "new")
        new.wait_until("len(hub.members()) == 2")
        old.stop()
        assert new("hub.result('first', timeout=60)") == 7
        assert new("(await hub.job('second')).name") == "refund"
        new.wait_until("not rows()")


def test_stored_form_is_stable_and_is_no_enqueue_call():
    record = bytes.fromhex(
        "7a6865726f2d6f7574626f782d6d6573736167652d310a637d90747f8623e995a463617274a463686174a161c3c40107"
    )
    assert unpack_message(record) == Sending("cart", "chat", "a", True, b"\x07")
    assert pack_message(unpack_message(record)) == record
    with pytest.raises(WireInvalid):
        unpack_record(record)


@pytest.mark.anyio
async def test_test_node_gets_the_messages_at_the_commit(outbox):
    engine = create_async_engine("sqlite+aiosqlite://")
    async with TestNode([collect]) as node:
        async with AsyncSession(engine) as session, session.begin():
            job_id = outbox.enqueue(session, collect)
            for value in (1, 2, 0):
                outbox.send(session, chat, job_id, value)
            outbox.send(session, approval, job_id, True)
        assert [event.name for event in await node.advance()] == ["collect"]
        assert await node.result(job_id) == [1, 2, True]
    await engine.dispose()


def test_many_messages_share_their_statements(outbox, transaction, engine):
    statements = []
    with running(collect, outbox.task) as node:
        node.pause_sync(outbox.task)
        job = collect.enqueue_sync()
        with transaction() as session:
            for value in range(250, -1, -1):
                outbox.send(session, chat, job.id, value)
            outbox.send(session, approval, job.id, True)
            sa.event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
        assert job.result_sync(30) == [*range(250, 0, -1), True]
        until_sync(lambda: not column(engine, "id"))
    assert sum("WHERE job =" in sql for sql in statements) == 3
    assert sum(sql.startswith("DELETE") for sql in statements) == 3


def relay_only(outbox, node, engine, *positions):
    ids = sorted(column(engine, "id"))
    rows.relay_rows(outbox._outbox.table, node, [RowKey(ids[position], 0) for position in positions])


def test_messages_of_another_writer_keep_their_place(outbox, transaction, engine, checks):
    with running(collect, outbox.task) as node:
        with transaction() as session:
            for value in (1, 2, 3, 0):
                outbox.send(session, chat, "cart", value)
            outbox.send(session, approval, "cart", True)
            outbox.enqueue(session, collect.options(id="cart"))
        relay_only(outbox, node, engine, 1, 3, 4)
        assert not column(engine, "id")
        assert node.result_sync("cart", timeout=30) == [1, 2, 3, True]


def test_damaged_message_holds_up_only_the_later_ones_of_its_job(outbox, transaction, engine, checks):
    with running(collect, outbox.task) as node:
        first, second = collect.enqueue_sync(), collect.enqueue_sync()
        with transaction() as session:
            for job, value in ((first, 1), (first, 2), (first, 3), (second, 4)):
                outbox.send(session, chat, job.id, value)
        ids = sorted(column(engine, "id"))
        execute(engine, f"UPDATE zhero_outbox SET record = x'00' WHERE id = '{ids[1]}'")
        relay_only(outbox, node, engine, 0, 1, 2, 3)
        errors = dict(zip(column(engine, "id"), column(engine, "error"), strict=True))
        assert sorted(errors) == ids[1:3]
        assert "cannot read the row" in errors[ids[1]]
        assert "an earlier row of that job is stuck" in errors[ids[2]]


def test_message_waits_for_more_earlier_ones_than_fit_a_batch(outbox, transaction, engine, checks):
    with running(collect, outbox.task) as node:
        job = collect.enqueue_sync()
        with transaction() as session:
            for value in range(150, -1, -1):
                outbox.send(session, chat, job.id, value)
        relay_only(outbox, node, engine, 150)
        assert len(column(engine, "id")) == 51
        relay_only(outbox, node, engine, 50)
        approval.send_sync(job.id, True)
        assert job.result_sync(30) == [*range(150, 0, -1), True]
