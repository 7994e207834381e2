"""A thread stores its job itself, and does not wait for the event loop of its node."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until, until_sync
from zhero._runtime.storage.journal.intake_writer import IntakeWriter

pytestmark = pytest.mark.anyio

TENANT = ContextVar("tenant", default="")
runs = []


@zhero.task(result_ttl=600)
async def record(n: int) -> tuple[int, str]:
    runs.append(n)
    return n, TENANT.get()


@pytest.fixture(autouse=True, params=["auto", "process"])
def project(request, tmp_path, monkeypatch):
    monkeypatch.setenv("ZHERO_DURABILITY", request.param)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    runs.clear()


@pytest.fixture
async def node():
    async with zhero.Node([record], data_dir="auto", workers=1, middleware=[zhero.Carry(TENANT)]) as node:
        await warm_up(node)
        yield node


async def warm_up(node):
    """Wait until the journal has the node's shard, which is when callers can begin to store their jobs."""
    await (await record.enqueue(0)).result()
    await (await record.enqueue(0)).result()
    runs.clear()


def without_loop(function):
    """Call a function in another thread, and block the node's event loop until it returns."""
    pool = ThreadPoolExecutor(1)
    try:
        return pool.submit(function).result(PATIENCE_S)
    finally:
        pool.shutdown(wait=False)


@pytest.mark.parametrize(
    "options",
    variants(
        [{}, {"run_in": 0.01}, {"priority": 5}, {"queue": "mail"}, {"expires": 600}, {"headers": {"a": "b"}}],
        in_ci=[{}],
    ),
)
async def test_job_is_accepted_while_the_loop_is_blocked(node, options):
    def view():
        TENANT.set("acme")
        return record.options(**options).enqueue_sync(1)

    assert await without_loop(view).result() == (1, "acme")


@pytest.mark.release
async def test_caller_finds_its_jobs_at_once(node):
    def view(n):
        job = record.options(run_in=600).enqueue_sync(n)
        return job.cancel_sync(), record.enqueue_sync(-n).result_sync()[0]

    results = await asyncio.gather(*[asyncio.to_thread(view, n) for n in range(1, 101)])
    assert results == [(True, -n) for n in range(1, 101)]
    assert max(runs) < 0


@pytest.mark.release
async def test_jobs_of_one_caller_keep_their_order_however_it_enqueues_them(node):
    def view():
        for n in range(0, 600, 3):
            record.enqueue_soon(n)
            record.enqueue_sync(n + 1)
            record.enqueue_sync(n + 2)

    await asyncio.to_thread(view)
    await until(lambda: len(runs) == 600)
    assert runs == [*range(600)]


@pytest.mark.release
async def test_thread_fills_the_queue_as_far_as_the_engine_would():
    def fill():
        for count in range(1_000):
            try:
                record.options(run_in=600).enqueue_sync(count)
            except zhero.QueueFull:
                return count

    counts = []
    for settings in ({"durability": "memory"}, {"data_dir": "auto"}):
        async with zhero.Node([record], **settings, max_jobs=500, drain_timeout=0) as node:
            await warm_up(node)
            counts.append(await asyncio.to_thread(fill))
    assert counts[0] == counts[1] < 500


async def test_stalled_write_does_not_block_the_node(node, monkeypatch):
    is_writing, may_continue, pwrite = threading.Event(), threading.Event(), os.pwrite

    def stall_first(*arguments):
        if not is_writing.is_set():
            is_writing.set()
            may_continue.wait(PATIENCE_S)
        return pwrite(*arguments)

    monkeypatch.setattr(os, "pwrite", stall_first)
    stalled = asyncio.ensure_future(asyncio.to_thread(record.enqueue_sync, 1))
    await until(is_writing.is_set)
    assert await (await record.enqueue(2)).result() == (2, "")
    assert not stalled.done()
    may_continue.set()
    await stalled
    assert runs == [1, 2]


@pytest.mark.release
async def test_event_loop_stops_writing_to_a_slow_disk(node, monkeypatch):
    writes, pwrite = [], os.pwrite

    def slow(*arguments):
        writes.append(threading.current_thread())
        time.sleep(0.5)
        return pwrite(*arguments)

    monkeypatch.setattr(os, "pwrite", slow)
    for n in range(5):
        await (await record.enqueue(n)).result()
    assert writes.count(threading.current_thread()) <= 1


async def test_job_whose_write_fails_runs_once(node, monkeypatch):
    def fail(*arguments):
        raise OSError("no space")

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fail)
        jobs = [await asyncio.to_thread(record.enqueue_sync, n) for n in range(5)]
    await asyncio.gather(*[job.result() for job in jobs])
    assert runs == [*range(5)]


@pytest.mark.release
def test_job_is_accepted_if_a_signal_handler_stops_the_node_during_its_write(monkeypatch):
    node, pwrite = zhero.Node([record], data_dir="auto"), os.pwrite

    def stop_first(*arguments):
        monkeypatch.setattr(os, "pwrite", pwrite)
        node.stop()
        return pwrite(*arguments)

    node.start()
    try:
        for _ in range(2):
            record.enqueue_sync(0).result_sync()
        monkeypatch.setattr(os, "pwrite", stop_first)
        record.enqueue_sync(1)
        assert node.state == "closed"
        node = zhero.Node([record], data_dir="auto", workers=1)
        node.start()
        record.enqueue_sync(2).result_sync()
        assert runs == [0, 0, 1, 2]
    finally:
        node.stop()


@pytest.mark.release
async def test_stopped_node_leaves_no_arguments_in_the_intake(tmp_path):
    async with zhero.Node([record], data_dir="auto") as node:
        await warm_up(node)
        await without_loop(lambda: record.enqueue_sync(1)).result()
    (intake,) = tmp_path.glob(".zhero/*/0/intake")
    assert not [*intake.iterdir()]


def test_call_is_in_doubt_if_its_write_and_then_its_node_fail(monkeypatch):
    node, close = zhero.Node([record], data_dir="auto"), IntakeWriter.close

    def stop_and_fail(*arguments):
        node.stop()
        raise OSError("disk failure")

    node.start()
    try:
        for _ in range(2):
            record.enqueue_sync(0).result_sync()
        monkeypatch.setattr(os, "pwrite", stop_and_fail)
        monkeypatch.setattr(IntakeWriter, "close", lambda self, **_: close(self, is_journal_complete=False))
        with pytest.raises(zhero.NotAccepted, match="being stored when the node stopped") as raised:
            record.enqueue_sync(1)
        assert raised.value.job_id
    finally:
        node.stop()


@pytest.mark.release
async def test_jobs_with_the_same_run_at_start_in_order(node):
    def view():
        later = record.options(run_at=datetime.now(UTC) + timedelta(seconds=0.5))
        return [later.enqueue_sync(n) for n in range(100)]

    for job in await asyncio.to_thread(view):
        await job.result()
    assert runs == [*range(100)]


async def test_job_whose_run_at_has_just_passed_does_not_overtake_those_that_are_due(node):
    await (await record.enqueue(0)).result()

    def view():
        run_at = datetime.now(UTC) + timedelta(seconds=0.1)
        first = record.options(run_at=run_at).enqueue_sync(1)
        until_sync(lambda: datetime.now(UTC) > run_at + timedelta(seconds=0.05))
        return first, record.options(run_at=run_at).enqueue_sync(2)

    with ThreadPoolExecutor() as threads:  # The loop is blocked meanwhile, so it has not seen the first job become due.
        jobs = threads.submit(view).result(PATIENCE_S)
    for job in jobs:
        await job.result()
    assert runs == [0, 1, 2]
