"""The executor with jobs that run in threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.thread_executor import TIMEOUT_S, Harness, task
from tests.support.waiting import until
from zhero._model.codec.values import decode
from zhero._model.schema.ids import format_job_id
from zhero._model.schema.values import Disposition, Status
from zhero._runtime.executor import threads as threads_module
from zhero._runtime.executor.context import current
from zhero._runtime.executor.executor import Executor
from zhero._runtime.executor.threads import JobThreadPool
from zhero._system.errors import Interrupted, Retry

COLOUR: ContextVar[str] = ContextVar("colour", default="none")


def zhero_threads() -> set[threading.Thread]:
    return {item for item in threading.enumerate() if item.name.startswith("zhero-")}


def test_function_runs_in_pool_thread_with_job_context() -> None:
    def where(params: dict[str, Any]) -> list[Any]:
        context = current()
        seen = [
            threading.current_thread().name,
            context.job_id,
            context.node,
            context.cancelled,
            params["x"],
            COLOUR.get(),
        ]
        COLOUR.set("the job's")
        return seen

    async def scenario() -> None:
        COLOUR.set("the opener's")
        async with Harness(task(where)) as harness:
            for _ in range(2):
                job = harness.submit(where, x=(1, 2))
                name, *seen = decode((await harness.wait_finished(job)).outcome.result)
                assert name.startswith("zhero-thread-")
                assert seen == [format_job_id(job), "the node", False, (1, 2), "the opener's"]

    asyncio.run(scenario())


def test_coroutine_returned_by_a_sync_function_keeps_the_context_variables() -> None:
    """A plain decorator around a coroutine function returns such an awaitable."""

    async def inner(x: int) -> list[Any]:
        name = threading.current_thread().name
        await asyncio.sleep(0)
        return [name, COLOUR.get(), current().job_id, x]

    def outer(params: dict[str, Any]) -> Any:
        COLOUR.set("the decorator's")
        return inner(**params)

    def outer_with_a_future(params: dict[str, Any]) -> Any:
        future: concurrent.futures.Future[int] = concurrent.futures.Future()
        future.set_result(params["x"])
        return wrapped(future)

    async def wrapped(future: concurrent.futures.Future[int]) -> int:
        return await asyncio.wrap_future(future)

    async def scenario() -> None:
        async with Harness(task(outer), task(outer_with_a_future)) as harness:
            job = harness.submit(outer, x=5)
            seen = decode((await harness.wait_finished(job)).outcome.result)
            assert seen == [threading.current_thread().name, "the decorator's", format_job_id(job), 5]
            assert decode((await harness.run(outer_with_a_future, x=5)).outcome.result) == 5

    asyncio.run(scenario())


def test_coroutine_returned_by_a_sync_function_can_be_cancelled() -> None:
    gate = threading.Event()
    inside: list[str] = []

    async def inner() -> None:
        inside.append("inner")
        await asyncio.sleep(TIMEOUT_S)

    def outer(params: dict[str, Any]) -> Any:
        inside.append("outer")
        gate.wait(TIMEOUT_S)
        return inner()

    def outer_in_time(params: dict[str, Any]) -> Any:
        return inner()

    async def scenario() -> None:
        async with Harness(task(outer), task(outer_in_time, timeout_ms=50)) as harness:
            early = harness.submit(outer)
            await until(lambda: inside == ["outer"])
            assert not harness.executor.cancel(early), "a thread cannot be interrupted"
            gate.set()
            assert (await harness.wait_finished(early)).disposition is Disposition.CANCELLED
            late = harness.submit(outer)
            await until(lambda: inside[-2:] == ["outer", "inner"])
            assert harness.executor.cancel(late)
            assert (await harness.wait_finished(late)).disposition is Disposition.CANCELLED
            assert (await harness.run(outer_in_time)).outcome.status is Status.TIMED_OUT

    asyncio.run(scenario())


def test_exceptions_in_threads_are_handled_as_in_coroutines() -> None:
    def fails(params: dict[str, Any]) -> None:
        raise ValueError("no")

    def exits(params: dict[str, Any]) -> None:
        raise SystemExit

    def asks(params: dict[str, Any]) -> None:
        raise Retry(run_in=2)

    def returns_badly(params: dict[str, Any]) -> object:
        return object()

    async def scenario() -> None:
        async with Harness(*(task(item, retries=1) for item in (fails, exits, asks, returns_badly))) as harness:
            assert [(await harness.run(item)).disposition for item in (fails, exits, asks, returns_badly)] == [
                Disposition.RETRY,
                Disposition.RETRY,
                Disposition.RETRY,
                Disposition.DONE,
            ]
            failure = harness.finished_jobs[1].outcome.failure
            assert failure is not None
            assert (failure.kind, failure.traceback.count("File ")) == ("ValueError", 1)
            assert harness.finished_jobs[3].delay_ms == 2000

    asyncio.run(scenario())


def test_pool_grows_on_demand_and_reuses_threads() -> None:
    gate = threading.Event()

    def stay(params: dict[str, Any]) -> None:
        assert gate.wait(TIMEOUT_S)

    async def scenario() -> None:
        async with Harness(task(stay), workers=3) as harness:
            before = zhero_threads()
            jobs = [harness.submit(stay) for _ in range(4)]
            await until(lambda: len(harness.started) == 3)
            await until(lambda: len(zhero_threads() - before) == 3)
            assert len(harness.started) == 3
            gate.set()
            for job in jobs:
                assert (await harness.wait_finished(job)).disposition is Disposition.DONE
            for _ in range(20):
                await harness.run(stay)
            assert len(zhero_threads() - before) == 3
        assert not zhero_threads() - before

    asyncio.run(scenario())


def test_jobs_that_run_one_at_a_time_use_one_of_the_idle_threads() -> None:
    """Each thread keeps the memory that its jobs have freed."""
    barrier = threading.Barrier(4, timeout=TIMEOUT_S)
    used: set[int] = set()

    def meet(params: dict[str, Any]) -> None:
        barrier.wait()

    def note(params: dict[str, Any]) -> None:
        used.add(threading.get_ident())

    async def scenario() -> None:
        async with Harness(task(meet), task(note), workers=4) as harness:
            for job in [harness.submit(meet) for _ in range(4)]:
                await harness.wait_finished(job)
            for _ in range(20):
                await harness.run(note)

    asyncio.run(scenario())
    assert len(used) == 1


def test_all_results_of_many_jobs_are_delivered() -> None:
    def double(params: dict[str, Any]) -> int:
        return int(params["x"]) * 2

    async def scenario() -> None:
        async with Harness(task(double), workers=8) as harness:
            jobs = [harness.submit(double, x=x) for x in range(1000)]
            results = [decode((await harness.wait_finished(job)).outcome.result) for job in jobs]
            assert results == [x * 2 for x in range(1000)]

    asyncio.run(scenario())


def test_timed_out_thread_is_abandoned_and_replaced(
    caplog: pytest.LogCaptureFixture,
) -> None:
    gate = threading.Event()
    finished = threading.Event()

    def stay(params: dict[str, Any]) -> str:
        current().set_timeout(0.02)  # The task's own timeout could pass before a thread has begun the function.
        try:
            assert gate.wait(TIMEOUT_S)
            return "late"
        finally:
            finished.set()

    def quick(params: dict[str, Any]) -> None:
        pass

    async def scenario() -> None:
        async with Harness(task(stay), task(quick), workers=1) as harness:
            before = zhero_threads()
            try:
                job = harness.submit(stay)
                assert (await harness.run(quick)).disposition is Disposition.DONE, "the slot is free again"
                assert any(format_job_id(job) in item.getMessage() for item in caplog.records)
                assert len(zhero_threads() - before) == 2, "the abandoned thread has been replaced"
            finally:
                gate.set()
            await until(finished.is_set)
            await until(lambda: len(zhero_threads() - before) == 1)
            assert (await harness.run(quick)).disposition is Disposition.DONE
            assert len(harness.finished_jobs) == 3

    asyncio.run(scenario())


@pytest.mark.parametrize("fails", [False, True])
def test_thread_job_that_returns_normally_succeeds_despite_a_cancel_request(fails: bool) -> None:
    def polls(params: dict[str, Any]) -> str:
        context = current()
        while not context.cancelled:
            pause.wait(0.001)
        if fails:
            raise InterruptedError("stopped")
        return "stopped"

    pause = threading.Event()

    async def scenario() -> None:
        async with Harness(task(polls, retries=5), workers=1) as harness:
            job = harness.submit(polls)
            await until(lambda: job in harness.started)
            assert not harness.executor.cancel(job)
            finished = await harness.wait_finished(job)
            assert finished.disposition is (Disposition.CANCELLED if fails else Disposition.DONE)

    asyncio.run(scenario())


def test_thread_job_can_wait_for_another_job_with_only_one_slot() -> None:
    def child(params: dict[str, Any]) -> int:
        return 1

    def parent(params: dict[str, Any]) -> int:
        children.put_nowait(None)
        with executor.waits.waiting_sync():
            assert answered.wait(TIMEOUT_S)
        return 2

    answered = threading.Event()

    async def scenario() -> None:
        nonlocal children, executor
        children = asyncio.Queue()
        async with Harness(task(child), task(parent), workers=1) as harness:
            executor = harness.executor
            job = harness.submit(parent)
            other = harness.submit(child)
            await harness.wait_finished(other)
            assert job not in harness.finished_jobs
            answered.set()
            assert decode((await harness.wait_finished(job)).outcome.result) == 2
            assert (await harness.run(child)).disposition is Disposition.DONE
            assert executor.pools.capacities()[0][1] == 1

    children: asyncio.Queue[None]
    executor: Executor
    asyncio.run(scenario())


def test_closing_the_executor_does_not_wait_for_a_busy_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads_module, "JOIN_MAX_S", 1000.0)
    started, gate = threading.Event(), threading.Event()

    def stay(params: dict[str, Any]) -> None:
        started.set()
        gate.wait(TIMEOUT_S)

    async def scenario() -> None:
        async with Harness(task(stay), workers=2) as harness:
            harness.submit(stay)
            await until(started.is_set)
        assert zhero_threads(), "close waited for the busy thread"

    try:
        asyncio.run(scenario())
    finally:
        gate.set()


def test_closing_the_executor_unblocks_a_thread_that_waits_for_a_slot() -> None:
    gate, waiting = threading.Event(), threading.Event()

    def parent(params: dict[str, Any]) -> None:
        with executor.waits.waiting_sync():
            waiting.set()
            gate.wait(TIMEOUT_S)

    def stay(params: dict[str, Any]) -> None:
        gate.wait(TIMEOUT_S)
        executor_closed.wait(TIMEOUT_S)

    executor_closed = threading.Event()

    async def scenario() -> None:
        nonlocal executor
        async with Harness(task(parent), task(stay), workers=1) as harness:
            executor = harness.executor
            harness.submit(parent)
            await until(waiting.is_set)
            harness.submit(stay)
            await until(lambda: len(harness.started) == 2)
            gate.set()  # the parent job resumes and finds the slot taken
        assert asyncio.all_tasks() == {asyncio.current_task()}
        executor_closed.set()
        await until(lambda: not zhero_threads())

    executor: Executor
    asyncio.run(scenario())


def test_waiting_thread_does_not_hang_after_the_executor_is_closed() -> None:
    gate, waiting, finished = threading.Event(), threading.Event(), threading.Event()

    def parent(params: dict[str, Any]) -> None:
        try:
            with executor.waits.waiting_sync():
                waiting.set()
                gate.wait(TIMEOUT_S)
        except Interrupted:
            finished.set()

    async def scenario() -> None:
        nonlocal executor
        async with Harness(task(parent), workers=1) as harness:
            executor = harness.executor
            harness.submit(parent)
            await until(waiting.is_set)
        gate.set()
        assert finished.wait(TIMEOUT_S)  # while this blocks the loop

    executor: Executor
    asyncio.run(scenario())


def test_abandoned_threads_exit_when_their_functions_return() -> None:
    gate = threading.Event()

    def stay(params: dict[str, Any]) -> None:
        current().set_timeout(0)
        gate.wait(TIMEOUT_S)

    def quick(params: dict[str, Any]) -> None:
        pass

    async def scenario() -> None:
        async with Harness(task(stay), task(quick), workers=1) as harness:
            before = zhero_threads()
            for _ in range(20):
                harness.submit(stay)
            await harness.run(quick)
            assert len(zhero_threads() - before) == 21
            gate.set()
            await until(lambda: len(zhero_threads() - before) == 1)

    try:
        asyncio.run(scenario())
    finally:
        gate.set()


def test_job_fails_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    def quick(params: dict[str, Any]) -> None:
        pass

    async def scenario() -> None:
        async with Harness(task(quick, retries=1), workers=1) as harness:
            with monkeypatch.context() as patch:
                patch.setattr(threading.Thread, "start", refuse)
                assert (await harness.run(quick)).disposition is Disposition.RETRY
            assert (await harness.run(quick)).disposition is Disposition.DONE

    asyncio.run(scenario())


@pytest.mark.parametrize(("start_s", "started_at_once"), [(0.0, 4), (0.2, 1)])
def test_slow_thread_starts_are_spread_over_loop_iterations(monkeypatch, start_s, started_at_once) -> None:
    started: list[threading.Thread] = []
    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda thread: (started.append(thread), start(thread)))
    monkeypatch.setattr(threads_module, "time", SimpleNamespace(monotonic=lambda: start_s * len(started)))
    barrier = threading.Barrier(4, timeout=TIMEOUT_S)

    async def scenario() -> None:
        results: list[int] = []
        pool = JobThreadPool(asyncio.get_running_loop(), threading.Barrier.wait, results.append)
        for _ in range(4):
            pool.submit(barrier)
        assert len(started) == started_at_once
        await until(lambda: sorted(results) == [0, 1, 2, 3])
        pool.close()

    asyncio.run(scenario())


def test_failed_thread_start_for_a_queued_call_is_repeated(monkeypatch) -> None:
    attempts: list[threading.Thread] = []
    start = threading.Thread.start

    def start_thread(thread: threading.Thread) -> None:
        attempts.append(thread)
        if len(attempts) == 2:
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_thread)
    monkeypatch.setattr(threads_module, "SLOW_START_S", 0.0)
    monkeypatch.setattr(threads_module, "START_RETRY_S", 0.01)
    barrier = threading.Barrier(2, timeout=TIMEOUT_S)

    async def scenario() -> None:
        results: list[int] = []
        pool = JobThreadPool(asyncio.get_running_loop(), threading.Barrier.wait, results.append)
        for _ in range(2):
            pool.submit(barrier)
        await until(lambda: sorted(results) == [0, 1])
        pool.close()

    asyncio.run(scenario())
    assert len(attempts) == 3
