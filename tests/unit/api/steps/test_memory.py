"""Tests of jobs that cannot be suspended, and wait in memory."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime

import pytest

import zhero
from tests.support import memory_app as app
from tests.support.memory_app import approval, in_memory, quick, waits_in_memory
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task, recording_step, run_job
from tests.support.waiting import until
from zhero._runtime.executor import memory_waits
from zhero._runtime.executor.reports import Reports
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

each_executor = pytest.mark.parametrize(
    "task",
    [app.on_loop, app.in_thread, app.in_own_thread, pytest.param(app.in_child, marks=pytest.mark.slow)],
    ids=lambda task: task.name,
)


@pytest.fixture(autouse=True)
def every_obstacle_is_lasting(monkeypatch):
    monkeypatch.setattr(memory_waits, "LASTING_S", 0)


@each_executor
async def test_job_waits_without_a_slot_and_follows_the_virtual_clock(task):
    async with TestNode([task, quick], workers=1) as node:
        job = await task.enqueue(DAY)
        await node.advance(DAY / 2)
        assert (await job.view()).reason.kind == "sleep"
        assert await (await quick.enqueue()).result(timeout=10) == "done"
        await node.advance(DAY / 2)
        assert (await job.view()).reason.kind == "message"
        await approval.send(job.id, 7)
        assert [event.kind for event in await node.advance()] == ["succeeded"]
        assert await job.result() == [7, 1, 1]


@each_executor
async def test_waiting_job_can_be_cancelled(task):
    async with TestNode([task, quick], workers=1) as node:
        job = await task.enqueue()
        await node.advance()
        assert await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await job.result(timeout=10)
        assert await (await quick.enqueue()).result(timeout=10) == "done"


async def test_virtual_clock_ends_sleeps_timeouts_and_retry_delays_in_order():
    ended = []

    @zhero.step(retries=1, backoff=60)
    async def flaky():
        ended.append("try")
        assert len(ended) > 1

    async def branch(name, wait):
        with suppress(TimeoutError):
            await wait
        ended.append(name)

    async def job():
        waits = {"sleep": zhero.sleep(2 * DAY), "receive": approval.receive(timeout=DAY), "retry": flaky()}
        await in_memory(asyncio.gather(*map(branch, waits, waits.values(), strict=False)))
        return zhero.current().attempt

    assert (await run_job(job), ended) == (1, ["try", "try", "retry", "receive", "sleep"])


@pytest.mark.parametrize("cause", variants(["message", "cancellation", "step"], in_ci=["message"]))
async def test_job_continues_only_with_a_slot(cause):
    calls, branches, go, release = [], [], asyncio.Event(), asyncio.Event()

    async def receive():
        with suppress(asyncio.CancelledError):
            await approval.receive()
        calls.append("continued")

    async def step():
        await go.wait()
        await recording_step(calls)("continued")

    async def job():
        branches.extend([asyncio.create_task(receive()), asyncio.create_task(step())])
        await in_memory(asyncio.wait(branches))

    @zhero.task
    async def occupy():
        calls.append("occupied")
        await release.wait()
        calls.append("released")

    async with TestNode([job_task(job), occupy], workers=1) as node:
        handle = await node.enqueue("job")
        await node.advance()
        await occupy.enqueue()
        await until(lambda: calls)
        if cause == "message":
            await approval.send(handle.id, 1)
        else:
            go.set() if cause == "step" else branches[0].cancel()
        with pytest.raises(TimeoutError):
            await handle.result(timeout=0.15)
        release.set()
        await until(lambda: "continued" in calls)
        assert calls == ["occupied", "released", "continued"]
        await handle.cancel()


@pytest.mark.slow
async def test_timeout_is_paused_during_the_wait():
    contexts = []

    async def job():
        contexts.append(zhero.current())
        contexts.append(await in_memory(approval.receive()))
        await asyncio.Event().wait()

    async with TestNode([job_task(job, timeout=1, retries=0)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        with pytest.raises(TimeoutError):
            await handle.result(timeout=1.1)
        await approval.send(handle.id, 7)
        with pytest.raises(zhero.JobTimedOut):
            await handle.result(timeout=10)
        assert contexts[1:] == [7]


@pytest.mark.slow
async def test_timeout_starts_again_after_each_wait(monkeypatch):
    monkeypatch.setattr(memory_waits, "LASTING_S", 0)

    async def job():
        for _ in range(8):
            await asyncio.sleep(0.3)
            await in_memory(zhero.sleep(DAY))
        return zhero.current().attempt

    async with TestNode([job_task(job, timeout=2, retries=0)]) as node:
        handle = await node.enqueue("job")
        await node.advance(9 * DAY)
        assert await handle.result(timeout=10) == 1


async def test_timeout_that_is_set_during_the_wait_starts_after_it():
    go = asyncio.Event()

    async def job():
        waiting = asyncio.create_task(in_memory(zhero.sleep(DAY)))
        await go.wait()
        zhero.current().set_timeout(0)
        await waiting
        await asyncio.Event().wait()

    async with TestNode([job_task(job, retries=0)]) as node:
        await node.enqueue("job")
        await node.advance()
        go.set()
        assert await node.advance(DAY / 2) == []
        assert [event.kind for event in await node.advance(DAY)] == ["timed_out"]


@pytest.mark.parametrize("progress", variants([None, zhero.Progress(1, 2)], in_ci=[None]))
async def test_view_shows_the_wait_beside_the_progress(progress):
    @zhero.task(sensitive=("token",))
    async def confirm(token: str):
        if progress:
            zhero.current().progress(1, 2)
        await in_memory(approval.receive(key=token, timeout=DAY))
        await asyncio.Event().wait()

    async def works():
        return not await waits_in_memory(job)

    async with TestNode([confirm], now=datetime(2030, 1, 1, tzinfo=UTC)) as node:
        job = await confirm.enqueue("confidential")
        await node.advance()
        view = await job.view()
        assert (view.stage, view.is_suspended, view.progress) == ("running", False, progress)
        assert view.reason.text.startswith("waiting for approval[(hidden)] (not suspended, because poll_status awaits")
        assert view.reason.until.day == 2
        await approval.send(job.id, 1, key="confidential")
        await until(works)
        assert (await job.view()).progress == progress
        await job.cancel()


@pytest.fixture
def bounds_of_two(monkeypatch):
    for kind in ("COROUTINES", "THREADS", "CHILDREN"):
        monkeypatch.setattr(memory_waits, f"{kind}_MAX_COUNT", 2)


async def waiting_among(jobs):
    return [job for job in jobs if await waits_in_memory(job)]


@pytest.mark.usefixtures("bounds_of_two")
@pytest.mark.parametrize(
    "task", [app.on_loop, app.in_thread, pytest.param(app.in_child, marks=pytest.mark.release)], ids=lambda it: it.name
)
async def test_node_at_the_bound_starts_only_other_tasks_until_there_is_room(task, caplog):
    async with TestNode([task, quick], workers=1) as node:
        jobs = [await task.enqueue() for _ in range(5)]
        await node.advance()
        assert await waiting_among(jobs) == jobs[:2]
        assert "too many jobs wait in memory" in (await jobs[2].view()).reason.text
        assert await (await quick.enqueue()).result(timeout=10) == "done"
        await jobs[1].cancel()
        await node.advance()
        assert await waiting_among(jobs) == [jobs[0], jobs[2]]
        for job in (jobs[0], *jobs[2:]):
            await approval.send(job.id, 7)
            assert await job.result(timeout=30) == [7, 1, 1]
    assert caplog.text.count(f"starts no further job of the task {task.name}") == 1


@pytest.mark.usefixtures("bounds_of_two")
async def test_prefetched_jobs_return_in_order_at_the_bound():
    started = []

    @zhero.task
    async def confirm(number: int):
        started.append(number)
        await in_memory(approval.receive())

    async with TestNode([confirm, quick], workers=1) as node:
        await quick.enqueue_many([{}] * 200)  # The pool prefetches after many short jobs.
        await node.advance()
        jobs = await confirm.enqueue_many({"number": number} for number in range(6))
        for number, job in enumerate(jobs):
            await node.advance()
            assert started == [*range(6)][: number + 2]
            await approval.send(job.id, 7)


@pytest.mark.usefixtures("bounds_of_two")
@pytest.mark.parametrize(
    "task",
    [
        app.parent_on_loop,
        app.parent_in_thread,
        app.parent_with_pool,
        pytest.param(app.parent_in_child, marks=pytest.mark.release),
    ],
    ids=lambda task: task.name,
)
@pytest.mark.parametrize("levels", variants([0, 2], in_ci=[2]), ids=["other task", "own task"])
async def test_parents_beyond_the_bound_get_their_children(task, levels):
    async with TestNode([task, quick], workers=1):
        jobs = [await task.enqueue(levels) for _ in range(3)]
        assert [await job.result(timeout=60) for job in jobs] == ["done"] * 3


@pytest.mark.usefixtures("bounds_of_two")
async def test_suspended_descendant_continues_at_the_bound():
    @zhero.task
    async def top(is_root: bool):
        if is_root:
            return await in_memory(middle.invoke())
        await zhero.sleep(DAY)
        return zhero.current().attempt, zhero.current().headers

    @zhero.task
    async def middle():
        return await top.invoke(False)

    async with TestNode([top, middle], workers=1) as node:
        jobs = [await top.enqueue(True) for _ in range(3)]
        await node.advance(3 * DAY)
        assert [await job.result(timeout=10) for job in jobs] == [(2, {})] * 3


@pytest.mark.usefixtures("bounds_of_two")
async def test_bound_applies_to_the_children_of_one_parent():
    started = []

    @zhero.task
    async def child(number: int):
        started.append(number)
        await in_memory(zhero.sleep(DAY))

    async def job():
        await asyncio.gather(*map(child.invoke, range(5)))

    async with TestNode([job_task(job), child], workers=1) as node:
        handle = await node.enqueue("job")
        await node.advance()
        assert len(started) == 2
        await node.advance(4 * DAY)
        await handle.result(timeout=10)


async def test_job_is_suspended_once_the_obstacle_has_gone():
    siblings = []

    async def job():
        siblings.append(asyncio.create_task(app.poll_status()))
        await approval.receive()

    async def is_suspended():
        return (await handle.view()).is_suspended

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        siblings[0].cancel()
        await until(is_suspended)


def test_job_in_the_thread_of_a_test_does_not_block_that_test():
    with zhero.testing.override_node([app.in_thread]) as node:
        job = app.in_thread.enqueue_sync(DAY)
        node.advance_sync(DAY)
        approval.send_sync(job.id, 7)
        node.advance_sync()  # It reports no event if the job has already finished during `send_sync`.
        assert job.view_sync().status == "succeeded"


class Session:
    def __enter__(self): ...
    def __exit__(self, *error): ...


async def wait_in_branches():
    async with asyncio.timeout(DAY):
        await asyncio.gather(approval.receive(), zhero.sleep(2 * DAY))


async def wait_with_a_timer():
    timer = asyncio.get_running_loop().call_later(DAY, print)
    try:
        await approval.receive()
    finally:
        timer.cancel()


@pytest.mark.parametrize(
    ("wait", "after_s", "is_harmless"),
    variants(
        [
            (approval.receive, DAY, True),
            (wait_in_branches, DAY, True),
            (wait_with_a_timer, DAY, False),
            (lambda: in_memory(approval.receive()), DAY, False),
            (lambda: in_memory(approval.receive()), 0, True),
        ],
        in_ci=[(approval.receive, DAY, True)],
    ),
)
async def test_wait_is_harmless_if_nothing_else_runs_or_it_has_lasted(wait, after_s, is_harmless, monkeypatch):
    reported, add_wait = [], Reports.add_wait
    monkeypatch.setattr(memory_waits, "HARMLESS_AFTER_S", after_s)
    monkeypatch.setattr(Reports, "add_wait", lambda *args: reported.append(args[-1]) or add_wait(*args))

    @zhero.task
    async def waits():
        await zhero.sleep(60)
        with Session():
            await wait()

    async with TestNode([waits]) as node:
        job = await waits.enqueue()
        await node.advance(61)
        assert bool(reported[-1].harmless_ms) is is_harmless
        await job.cancel()
