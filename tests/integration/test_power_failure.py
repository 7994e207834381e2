"""A power failure that drops every unsynced write loses nothing that a call has confirmed."""

import asyncio
import contextlib
import sys
import threading
from collections import Counter

import pytest

import zhero
from tests.support.power_failure import SyncedDisk
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._runtime.storage.journal import intake_writer, journal

pytestmark = [pytest.mark.anyio, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

approval = zhero.Message("approval", int)
runs = Counter()
LATER = {"run_in": 600}


@zhero.task
async def store(data: bytes = b"") -> None: ...


@zhero.step
async def charge() -> None:
    runs["charge"] += 1


@zhero.task
async def order() -> None:
    await charge()
    await hang_once()


@zhero.task(delivery="at_most_once")
async def transfer() -> None:
    runs["transfer"] += 1
    await hang_once()


@zhero.task
async def review() -> int:
    return await approval.receive()


async def hang_once():
    runs["hang"] += 1
    if runs["hang"] == 1:
        await asyncio.Event().wait()


class Host:
    def __init__(self, disk, root, nodes_count):
        self.disk, self.root, self.nodes_count = disk, root, nodes_count

    @contextlib.asynccontextmanager
    async def running(self, **settings):
        async with contextlib.AsyncExitStack() as stack:
            tasks = [store, order, transfer, review]
            nodes = [
                zhero.Node(tasks, data_dir=self.root, drain_timeout=0, **settings) for _ in range(self.nodes_count)
            ]
            for node in nodes:
                await stack.enter_async_context(node)
            await until(lambda: all(len(node.members()) == len(nodes) for node in nodes))
            for _ in range(2):  # Callers can then use the intake.
                await (await store.on(nodes[-1]).enqueue()).result()
            yield nodes[-1]

    @contextlib.asynccontextmanager
    async def after_power_failure(self, change, **settings):
        """Cut the power right after `change` has returned. Provide a restarted node, and the result of `change`."""
        async with self.running(**settings) as node:
            result = await change(node)
            image = self.disk.cut_power()
        self.disk.reboot(image, self.root)
        async with self.running(**settings) as node:
            yield node, result


@pytest.fixture(params=[1, pytest.param(2, marks=pytest.mark.release)])
def host(request, tmp_path, monkeypatch):
    runs.clear()
    monkeypatch.setattr(journal, "SYNC_DELAY_S", 600)
    with contextlib.closing(SyncedDisk(monkeypatch)) as disk:
        yield Host(disk, tmp_path / "data", request.param)


async def delayed_jobs(node):
    return {*await node.all_jobs(store)}


def in_thread(size=0, **options):
    return lambda node: asyncio.to_thread(store.on(node).options(**LATER, **options).enqueue_sync, b"x" * size)


def on_loop(size=0, **options):
    return lambda node: store.on(node).options(**LATER, **options).enqueue(b"x" * size)


def on_other_loop(node):
    return asyncio.to_thread(asyncio.run, on_loop()(node))


ENQUEUES = {
    "thread": in_thread(),
    "loop": on_loop(),
    "other loop": on_other_loop,
    "custom id": on_loop(id="invoice-7"),
    "large record": in_thread(100_000),
    "shared payload": in_thread(300_000),
    "spooled entry": on_loop(30_000, id="invoice-7"),
    "payload file": in_thread(2_000_000),
}


@pytest.mark.parametrize("way", variants(ENQUEUES, in_ci=["thread"]))
async def test_accepted_job_survives(host, way):
    async with host.after_power_failure(ENQUEUES[way]) as (node, job):
        assert await delayed_jobs(node) == {job.id}


@pytest.mark.parametrize("way", variants(["thread", "custom id"], in_ci=["thread"]))
async def test_job_is_lost_without_syncs(host, way):
    async with host.after_power_failure(ENQUEUES[way], durability="process") as (node, _):
        assert not await delayed_jobs(node)


async def test_jobs_of_concurrent_callers_survive_while_files_are_reused(host, monkeypatch):
    monkeypatch.setattr(journal, "SYNC_DELAY_S", 0.02)
    monkeypatch.setattr(intake_writer, "FILE_BYTES", 4_000)
    accepted, must_stop = [], threading.Event()

    def flood(node):
        while not must_stop.is_set():
            accepted.append(store.on(node).options(**LATER).enqueue_sync().id)

    async with host.running() as node:
        callers = asyncio.gather(*[asyncio.to_thread(flood, node) for _ in range(4)])
        await until(lambda: len(accepted) >= 500)
        confirmed, image = {*accepted}, host.disk.cut_power()
        must_stop.set()
        await callers
    host.disk.reboot(image, host.root)
    async with host.running() as node:
        assert confirmed <= await delayed_jobs(node)


async def test_cancellation_survives(host):
    async def cancel(node):
        kept, job = await on_loop()(node), await on_loop(id="invoice-7")(node)
        assert await job.cancel()
        return kept

    async with host.after_power_failure(cancel) as (node, kept):
        assert await delayed_jobs(node) == {kept.id}


async def test_message_survives(host):
    async def send(node):
        job = await review.on(node).options(**LATER).enqueue()
        await approval.send(job.id, 7, hub=node)
        return job

    async with host.after_power_failure(send) as (node, job):
        await node.wake(job.id)
        assert await node.result(job.id, timeout=20) == 7


def start(task):
    async def until_it_hangs(node):
        job = await task.on(node).enqueue()
        await until(lambda: runs["hang"])
        return job

    return until_it_hangs


async def test_step_does_not_run_again(host):
    async with host.after_power_failure(start(order)) as (node, job):
        await node.result(job.id, timeout=20)
    assert runs["charge"] == 1


async def test_at_most_once_job_does_not_start_again(host):
    async with host.after_power_failure(start(transfer)) as (node, job):
        with pytest.raises(zhero.JobLost):
            await node.result(job.id, timeout=20)
    assert runs["transfer"] == 1


async def test_pause_survives(host):
    async with host.after_power_failure(lambda node: node.pause(order)) as (node, _):
        assert (await node.status()).pauses


async def test_end_of_a_job_is_synced_without_a_caller(host, monkeypatch):
    monkeypatch.setattr(journal, "SYNC_DELAY_S", 0.05)

    async def finish(node):
        runs["hang"] = 1
        await (await order.on(node).enqueue()).result()
        logs = [*host.root.glob("*/*-wal")]
        logs = [log for log in logs if log.parent.name.isdecimal() and "history" not in log.name]
        await until(lambda: all(host.disk.cut_power()[log.stat().st_ino] == log.read_bytes() for log in logs))

    async with host.after_power_failure(finish) as (node, _):
        assert not await node.all_jobs()
    assert runs["hang"] == 2


async def test_event_loop_never_syncs(host):
    async with host.running() as node:
        host.disk.syncing_threads.clear()
        for enqueue in ENQUEUES.values():
            await (await enqueue(node)).cancel()
        assert host.disk.syncing_threads
        assert threading.current_thread() not in host.disk.syncing_threads
