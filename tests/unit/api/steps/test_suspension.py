"""Tests of which code around a wait lets a job be suspended, and that every timeout still ends the wait."""

import asyncio
import contextlib
import contextvars
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import anyio
import pytest
from asgiref.sync import async_to_sync, sync_to_async

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, finished_after_days, job_task, recording_step, run_job
from tests.support.waiting import until
from zhero._api.steps import waits
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

approval = zhero.Message("approval", bool)


@pytest.fixture(params=["asyncio", "uvloop"])
def anyio_backend(request):
    pytest.importorskip(request.param)
    return "asyncio", {"use_uvloop": request.param == "uvloop"}


async def in_anyio_group(wait=approval.receive):
    async with anyio.create_task_group() as group:
        group.start_soon(wait)


async def in_anyio_thread():
    await anyio.to_thread.run_sync(approval.receive_sync)


async def in_asgiref_thread():
    await sync_to_async(approval.receive_sync, thread_sensitive=False)()


async def behind_anyio_limiter():
    async def branch(wait):
        async with limiter:
            await wait()

    limiter = anyio.CapacityLimiter(1)
    await asyncio.gather(branch(approval.receive), branch(lambda: zhero.sleep(0)))


async def in_generator():
    async def answers():
        with open(os.devnull), contextlib.suppress(OSError):
            yield await approval.receive()

    async for _ in answers():
        pass


async def in_tool_of_an_agent():
    module = {"__name__": "pydantic_ai.tools", "asyncio": asyncio}  # It awaits its tools together with its own events.
    exec("async def run(*tasks): await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)", module)
    async with asyncio.TaskGroup() as group:
        await module["run"](group.create_task(approval.receive()), event := group.create_task(asyncio.Event().wait()))
        event.cancel()


@pytest.mark.parametrize(
    "job",
    variants(
        [in_anyio_group, in_tool_of_an_agent, in_anyio_thread, in_asgiref_thread, behind_anyio_limiter, in_generator],
        in_ci=[in_anyio_group],
    ),
)
async def test_job_is_suspended_if_everything_is_understood(job):
    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        assert (await handle.view()).is_suspended
        await approval.send(handle.id, True)
        await handle.result(timeout=10)


async def test_plain_function_that_waits_through_async_to_sync_is_suspended():
    @zhero.task
    def job():
        return async_to_sync(approval.receive)()

    async with TestNode([job]) as node:
        handle = await job.enqueue()
        await node.advance()
        assert (await handle.view()).is_suspended
        await approval.send(handle.id, True)
        assert await handle.result(timeout=10)


class Unknown:
    def __enter__(self): ...
    def __exit__(self, *error): ...


async def in_unknown_manager():
    with contextlib.ExitStack() as stack:
        stack.enter_context(Unknown())
        await approval.receive()


async def with_own_timer():
    timer = asyncio.get_running_loop().call_later(DAY, print)
    try:
        await approval.receive()
    finally:
        timer.cancel()


async def beside_an_event():
    await asyncio.gather(approval.receive(), asyncio.Event().wait())


async def beside_a_foreign_lock():
    async def branch():
        async with asyncio.Semaphore(0):
            pass

    await asyncio.gather(approval.receive(), branch())


async def beside_a_future():
    await asyncio.gather(approval.receive(), asyncio.Future())


@pytest.mark.parametrize(
    ("job", "obstacle"),
    [
        (in_unknown_manager, f"in_unknown_manager is inside a context manager of the type {__name__}.Unknown"),
        (with_own_timer, "it has set a timer that calls"),
        (beside_an_event, "awaits something outside a step"),
        (beside_a_foreign_lock, "awaits something outside a step"),
        (beside_a_future, "beside_a_future awaits something outside a step"),
    ],
)
async def test_job_waits_in_memory_and_shows_what_is_not_understood(job, obstacle):
    async def shows_obstacle():
        view = await handle.view()
        assert not view.is_suspended
        return view.reason is not None and obstacle in view.reason.text

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await until(shows_obstacle)
        await handle.cancel()


async def test_timer_that_is_due_during_the_inspection_is_not_lost(monkeypatch):
    find_obstacle, delays_s = waits.find_obstacle, [0.3]

    async def find_on_a_blocked_loop(*arguments):
        time.sleep(delays_s.pop() if delays_s else 0)
        return await find_obstacle(*arguments)

    async def job():
        task = asyncio.create_task(approval.receive())
        asyncio.get_running_loop().call_later(0.3, lambda: task.cancel())
        await asyncio.wait([task])
        return zhero.current().attempt

    monkeypatch.setattr(waits, "find_obstacle", find_on_a_blocked_loop)
    assert await run_job(job) == 1


async def asyncio_timeout(wait, seconds):
    async with asyncio.timeout(seconds):
        await wait()


async def wait_for(wait, seconds):
    await asyncio.wait_for(wait(), seconds)


async def anyio_deadline(wait, seconds):
    with anyio.fail_after(seconds):
        await wait()


async def deadline_around_group(wait, seconds):
    with anyio.move_on_after(seconds):
        return await in_anyio_group(wait)
    raise TimeoutError


async def timeout_in_generator(wait, seconds):
    @contextlib.asynccontextmanager
    async def deadline():
        async with asyncio.timeout(seconds):
            yield

    async with deadline():
        await wait()


async def timeout_in_memory(wait, seconds):
    with Unknown():
        await anyio_deadline(wait, seconds)


LIMITS = [asyncio_timeout, wait_for, anyio_deadline, deadline_around_group, timeout_in_generator]


@pytest.mark.parametrize("limit", [*LIMITS, timeout_in_memory])
async def test_timeout_keeps_its_deadline_across_waits_and_is_replayed(limit):
    calls = []

    async def wait():
        await zhero.sleep(DAY)
        await recording_step(calls)("reminder")
        await approval.receive()

    async def job():
        with pytest.raises(TimeoutError):
            await limit(wait, 3 * DAY)
        await zhero.sleep(DAY)

    async with TestNode([job_task(job)], replay=True) as node:
        handle = await node.enqueue("job")
        await node.advance(2 * DAY)
        view = await handle.view()
        assert (view.is_suspended, [step.kind for step in view.steps]) == (
            limit in LIMITS,
            ["sleep", "step", "message"],
        )
        assert await finished_after_days(node, 5) == 2
        await handle.result(timeout=10)
    assert calls == ["reminder"]


@pytest.mark.parametrize(("sent_on", "expected"), variants([(1, True), (4, "expired")], in_ci=[(1, True)]))
async def test_job_that_resumes_late_gets_only_a_timely_message(sent_on, expected):
    async def job():
        with anyio.move_on_after(3 * DAY):
            return await approval.receive()
        return "expired"

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        await node.pause("job")
        await node.advance(sent_on * DAY)
        await approval.send(handle.id, True)
        await node.advance(5 * DAY)
        await node.resume("job")
        assert await handle.result(timeout=10) == expected


async def test_retry_of_the_job_gets_a_fresh_timeout():
    async def job():
        await asyncio_timeout(lambda: zhero.sleep(3 * DAY), 2 * DAY)
        return zhero.current().tries

    assert await run_job(job, retries=1) == 2


async def test_timeout_that_the_task_postpones_keeps_its_new_deadline():
    async def job():
        async with asyncio.timeout(2 * DAY) as timeout:
            await zhero.sleep(DAY)
            timeout.reschedule(asyncio.get_running_loop().time() + 2 * DAY)
            await approval.receive()

    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        assert await finished_after_days(node, 5) == 3


@pytest.mark.parametrize(("is_shared", "days"), variants([(True, 3), (False, 6)], in_ci=[(True, 3)]))
async def test_timeouts_in_a_loop_can_share_a_deadline(is_shared, days):
    async def job():
        end = asyncio.get_running_loop().time() + 3 * DAY
        for _ in range(3):
            async with asyncio.timeout_at(end) if is_shared else asyncio.timeout(3 * DAY):
                await zhero.sleep(2 * DAY)

    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        assert await finished_after_days(node, 8) == days


async def test_timely_message_ends_a_timeout_while_all_slots_are_busy():
    events, may_end = [], asyncio.Event()

    @zhero.task
    async def busy():
        events.append("busy")
        await may_end.wait()
        events.append("free")

    async def job():
        await timeout_in_memory(approval.receive, DAY)
        may_end.set()
        await recording_step(events)("step")

    async with TestNode([job_task(job), busy], workers=1) as node:
        handle = await node.enqueue("job")
        await busy.enqueue()
        await until(lambda: events)
        await approval.send(handle.id, True)
        await handle.result(timeout=10)
    assert events == ["busy", "free", "step"]


def in_nested_try():
    with Unknown():
        try:
            approval.receive_sync()
        except OSError:
            raise AssertionError from None


def in_helper_of_a_handler():
    with contextlib.ExitStack() as stack:
        stack.enter_context(Unknown())
        try:
            raise OSError
        except OSError:
            after_a_block()


@contextlib.contextmanager
def unknown_generator():
    yield


@unknown_generator()
def in_decorator():
    approval.receive_sync()


def in_transaction():
    engine = import_module("sqlalchemy").create_engine("sqlite://", poolclass=import_module("sqlalchemy").NullPool)
    with import_module("sqlalchemy.orm").Session(engine) as session:
        session.connection().exec_driver_sql("create table orders (number int)")
        approval.receive_sync()


def in_idle_session():
    with import_module("sqlalchemy.orm").Session() as session:
        approval.receive_sync()
        session.flush()


def in_file():
    with open(os.devnull) as file:
        approval.receive_sync()
        file.read()


def after_a_block():
    with Unknown():
        pass
    try:
        approval.receive_sync()
    finally:
        time.sleep(0)


@pytest.mark.parametrize("is_branch", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize(
    ("function", "is_suspended"),
    [
        *[(function, False) for function in (in_nested_try, in_helper_of_a_handler, in_decorator, in_transaction)],
        *[(function, True) for function in (in_idle_session, in_file, after_a_block)],
    ],
)
async def test_plain_function_is_suspended_only_in_harmless_blocks(function, is_suspended, is_branch):
    if function in (in_transaction, in_idle_session):
        pytest.importorskip("sqlalchemy")
    job = job_task(lambda: asyncio.to_thread(function)) if is_branch else zhero.task(name="job")(lambda: function())
    async with TestNode([job]) as node:
        handle = await job.enqueue()
        await node.advance()
        view = await handle.view()
        assert view.is_suspended is is_suspended
        assert is_suspended or "is inside a `with` block" in view.reason.text
        await approval.send(handle.id, True)
        await handle.result(timeout=10)


async def test_job_is_not_suspended_after_a_timeout_that_no_call_records():
    async def job():
        ready = asyncio.Event()

        async def prepare():
            await approval.receive()
            ready.set()

        async def decide():
            with contextlib.suppress(TimeoutError):
                return await asyncio.wait_for(ready.wait(), 1)
            expiries.append(zhero.current().attempt)
            return False

        return (await asyncio.gather(prepare(), decide()))[1]

    async def is_decided_and_idle():
        view = await handle.view()
        return view.is_suspended or (view.reason is not None and "a timeout has expired" in view.reason.text)

    expiries = []
    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await until(is_decided_and_idle)
        await approval.send(handle.id, True)
        assert (await handle.result(timeout=10), expiries) == (False, [1])


async def test_snooze_keeps_a_deadline_until_it_has_expired():
    @zhero.step
    async def poll():
        polls.append(zhero.current().attempt)
        if not expiries:
            raise zhero.Snooze(run_in=DAY)

    async def job():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(3.5 * DAY):
                await zhero.sleep(DAY)
                await poll()
        expiries.append(len(polls))
        if len(expiries) == 1:
            raise zhero.Snooze(run_in=DAY)

    polls, expiries = [], []
    await run_job(job)
    assert expiries == [3, 4]  # The snooze after the expiry gets a fresh timeout.


def with_timer():
    timer = threading.Timer(DAY, print)
    timer.start()
    try:
        approval.receive_sync()
    finally:
        timer.cancel()


def after_a_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(contextvars.copy_context().run, zhero.step(name="work")(lambda: None)).result(timeout=DAY)
    approval.receive_sync()


@pytest.mark.parametrize(
    ("function", "obstacle"),
    variants(
        [(with_timer, "threading.Timer"), (after_a_pool, "several threads")], in_ci=[(with_timer, "threading.Timer")]
    ),
)
async def test_plain_function_with_other_threads_waits_in_memory(function, obstacle):
    job = zhero.task(name="job")(lambda: function())
    async with TestNode([job]) as node:
        handle = await job.enqueue()
        await node.advance()
        assert obstacle in (await handle.view()).reason.text
        await approval.send(handle.id, True)
        await handle.result(timeout=10)
