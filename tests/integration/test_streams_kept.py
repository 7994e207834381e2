"""What a job keeps of its output and progress when it fails, is cancelled or is suspended, and what a reader costs."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.streams import Page
from tests.support.waiting import PATIENCE_S, until
from zhero._api.streams.polling import current_parts
from zhero._model.schema.requests import AwaitResult, JobResult
from zhero._model.schema.values import Outcome, Status
from zhero._runtime.driver.node_channel import NodeChannel
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

go = zhero.Message("go", int)


@zhero.step(retries=1, backoff=0.001)
def compile_all() -> None:
    zhero.emit("compiling")
    zhero.emit("a header is missing")
    raise RuntimeError("exit status 2")


@zhero.step
def clean_up() -> None:
    zhero.emit("cleaning")


def build() -> None:
    zhero.emit("start")
    try:
        compile_all()
    finally:
        clean_up()


@zhero.step
def import_rows() -> None:
    zhero.current().progress(3, 10, "rows")


def wait_twice() -> None:
    zhero.emit("hello")
    import_rows()
    go.receive_sync(key="first")
    go.receive_sync(key="second")


@zhero.task(name="build_in_thread", retries=0)
def build_in_thread() -> None:
    build()


@zhero.task(name="build_in_child", retries=0, executor="process")
def build_in_child() -> None:
    build()


@zhero.task(name="wait_in_thread")
def wait_in_thread() -> None:
    wait_twice()


@zhero.task(name="wait_in_child", executor="process")
def wait_in_child() -> None:
    wait_twice()


async def last_output(node: zhero.Hub, job_id: str, error: type[Exception]) -> list[object]:
    page = Page(node.stream(job_id))
    with pytest.raises(error):
        await page.end()
    return page.values


async def until_waiting(job: zhero.Job[object], attempt: int = 1) -> None:
    async def is_waiting() -> bool:
        view = await job.view()
        return view.state == "delayed" and view.attempt == attempt

    await until(is_waiting)


@pytest.mark.parametrize(
    "task", variants([build_in_thread, build_in_child], in_ci=[build_in_thread]), ids=["thread", "child"]
)
async def test_failed_job_keeps_the_last_try_of_its_failed_step(task):
    async with zhero.Node([task]) as node:
        job = await task.enqueue()
        for _ in "live", "later":
            lines = await last_output(node, job.id, zhero.JobFailed)
            assert lines == ["start", "compiling", "a header is missing", "cleaning"]


async def test_job_that_survives_a_failed_step_does_not_get_its_parts_back():
    @zhero.task
    def tolerant():
        with contextlib.suppress(RuntimeError):
            build()

    async with zhero.Node([tolerant]):
        assert await Page((await tolerant.enqueue()).stream()).end() == ["start", "cleaning"]


async def test_job_that_is_cancelled_inside_a_step_keeps_its_output():
    @zhero.step
    async def answer():
        zhero.emit("half")
        await asyncio.Event().wait()

    @zhero.task
    async def endless():
        await answer()

    async with zhero.Node([endless]) as node:
        await (page := Page((job := await endless.enqueue()).stream())).shows("half")
        await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await page.end()
        assert page.values == await last_output(node, job.id, zhero.JobCancelled) == ["half"]


async def test_job_that_is_cancelled_while_suspended_keeps_its_output():
    async with zhero.Node([wait_in_thread]) as node:
        await until_waiting(job := await wait_in_thread.enqueue())
        await job.cancel()
        assert await last_output(node, job.id, zhero.JobCancelled) == ["hello"]


@pytest.mark.parametrize("ending", variants(["cancelled", "expired"], in_ci=["cancelled"]))
async def test_job_that_ends_while_it_waits_for_a_retry_keeps_its_output(ending):
    @zhero.task(retries=1, backoff=3600, expires=60)
    async def flaky():
        zhero.emit("why it failed")
        raise OSError

    async with TestNode([flaky]) as node:
        job = await flaky.enqueue()
        await node.advance(1)
        await (job.cancel() if ending == "cancelled" else node.advance(7200))
        assert await last_output(node, job.id, zhero.JobFailed) == ["why it failed"]


async def test_full_node_keeps_no_output_of_failed_jobs():
    @zhero.task(retries=0)
    async def loud():
        zhero.emit("x" * 600_000)
        raise OSError

    gate = asyncio.Event()

    @zhero.task
    async def block():
        await gate.wait()

    async with zhero.Node([loud, block], max_bytes=2**20, workers=1) as node:
        await block.enqueue()
        jobs = [await loud.enqueue() for _ in range(4)]
        gate.set()
        lengths = [len(await last_output(node, job.id, zhero.JobFailed)) for job in jobs]
        assert (lengths[0], lengths[-1]) == (1, 0)


@pytest.mark.parametrize(
    "task", variants([wait_in_thread, wait_in_child], in_ci=[wait_in_thread]), ids=["thread", "child"]
)
async def test_suspended_job_keeps_its_progress_through_replays(task):
    async with zhero.Node([task]):
        await until_waiting(job := await task.enqueue())
        assert (await job.view()).progress == zhero.Progress(3, 10, "rows")
        await go.send(job.id, 1, key="first")
        await until_waiting(job, attempt=2)
        assert (await job.view()).progress == zhero.Progress(3, 10, "rows")


async def test_output_and_progress_survive_a_restart(tmp_path):
    tasks = [build_in_thread, wait_in_thread]
    async with zhero.Node(tasks, data_dir=tmp_path) as node:
        failed, cancelled = await build_in_thread.enqueue(), await wait_in_thread.enqueue()
        await until_waiting(waiting := await wait_in_thread.enqueue())
        await until_waiting(cancelled)
        await cancelled.cancel()
        lines = await last_output(node, failed.id, zhero.JobFailed)
    async with zhero.Node(tasks, data_dir=tmp_path) as node:
        assert await last_output(node, failed.id, zhero.JobFailed) == lines
        assert await last_output(node, cancelled.id, zhero.JobCancelled) == ["hello"]
        assert (await node.job(waiting.id)).progress == zhero.Progress(3, 10, "rows")
        for job, count in (failed, 4), (cancelled, 1):
            assert len(await current_parts(node._channel, job.id)) == count


async def test_waiting_readers_make_no_calls_until_their_job_changes(monkeypatch):
    calls, ask = Counter(), NodeChannel.ask

    def count(self, call):
        calls[type(call).__name__, bool(getattr(call, "seen", 0))] += 1
        return ask(self, call)

    async def follow(job):
        return [view.state async for view in job.follow()]

    async with zhero.Node([wait_in_thread]) as worker, zhero.Node([], workers=0) as other:
        await until_waiting(job := await worker.enqueue(wait_in_thread))
        monkeypatch.setattr(NodeChannel, "ask", count)
        pages, states = [Page(hub.stream(job.id)) for hub in (worker, other)], asyncio.create_task(follow(job))
        await until(lambda: calls["AwaitResult", True] == 3)
        before, quiet_until = calls.total(), time.monotonic() + 0.6  # Longer than any pause between two lookups.
        await until(lambda: time.monotonic() > quiet_until)
        assert calls.total() == before
        for key in "first", "second":
            await go.send(job.id, 1, key=key, hub=worker)
        assert [await page.end() for page in pages] == [["hello"]] * 2
        assert (await asyncio.wait_for(states, PATIENCE_S))[-1] == "succeeded"


async def test_reader_ends_with_its_job_although_the_run_that_it_follows_goes_on(monkeypatch):
    """After a partition, the job can have finished on another node. This test gives the reader that answer."""
    finished_elsewhere, ask = asyncio.Event(), NodeChannel.ask

    async def answer(self, call):
        if type(call) is not AwaitResult or call.seen or call.if_finished:
            return await ask(self, call)
        await finished_elsewhere.wait()
        return JobResult(call.job, Outcome(Status.CANCELLED))

    @zhero.task
    async def stale():
        zhero.emit("a")
        await asyncio.Event().wait()

    async with zhero.Node([stale], drain_timeout=0):
        job = await stale.enqueue()
        monkeypatch.setattr(NodeChannel, "ask", answer)
        await (page := Page(job.stream())).shows("a")
        finished_elsewhere.set()
        with pytest.raises(zhero.JobCancelled):
            await page.end()
