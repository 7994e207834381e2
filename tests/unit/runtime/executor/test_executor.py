"""The executor with coroutine jobs. Threads and child processes are tested in separate files."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import threading
from collections.abc import Awaitable
from contextvars import ContextVar
from datetime import timedelta
from typing import Any

import pytest

from tests.support.executor import TIMEOUT_S, Function, Harness, nothing, task
from tests.support.waiting import until, until_sync
from zhero._model.codec.values import decode
from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.values import SUCCEEDED, Disposition, RunReport, Status
from zhero._runtime.executor import stopping
from zhero._runtime.executor.backoff import Backoff, retry_delay_ms
from zhero._runtime.executor.context import current, current_or_none
from zhero._runtime.executor.executor import Executor
from zhero._runtime.executor.failures import TRACEBACK_MAX_BYTES
from zhero._runtime.executor.handlers import Handler
from zhero._runtime.executor.results import delay_to_ms
from zhero._system.errors import Discard, NotRunning, Retry, Snooze


async def run_ready_callbacks() -> None:
    """Yield to the loop until all ready callbacks have run."""
    for _ in range(20):
        await asyncio.sleep(0)


def outcome_of(call: Function, *, tries: int = 1, retries: int = 0, backoff: Backoff | None = None) -> RunReport:
    """Run one job and return its report."""

    async def scenario() -> RunReport:
        async with Harness(task("it", call, retries=retries, backoff=backoff)) as harness:
            return await harness.run("it", tries=tries)

    return asyncio.run(scenario())


def raising(error: BaseException) -> Function:
    async def call(params: dict[str, Any]) -> None:
        raise error

    return call


async def echo(params: dict[str, Any]) -> dict[str, Any]:
    return params


# --- outcomes ---------------------------------------------------------------------------------------------------------


def test_job_receives_arguments_and_reports_encoded_result() -> None:
    async def scenario() -> None:
        async with Harness(task("echo", echo)) as harness:
            finished = await harness.run("echo", a=(1, 2), b=timedelta(days=1))
            assert (finished.disposition, finished.outcome.status) == (Disposition.DONE, Status.SUCCEEDED)
            assert decode(finished.outcome.result) == {"a": (1, 2), "b": timedelta(days=1)}
            assert harness.started == [finished.job]

    asyncio.run(scenario())


def test_job_that_returns_none_reuses_a_constant_outcome_object() -> None:
    assert outcome_of(nothing).outcome is SUCCEEDED


def test_future_returned_by_a_task_function_is_awaited() -> None:
    def call(params: dict[str, Any]) -> Awaitable[str]:
        return asyncio.ensure_future(asyncio.sleep(0, "late"))

    assert decode(outcome_of(call).outcome.result) == "late"


def test_failed_job_is_retried_with_backoff_until_retries_run_out() -> None:
    backoff = Backoff(first_ms=100, factor=3, jitter=0)
    fail = raising(ValueError("no"))
    reports = [outcome_of(fail, tries=tries, retries=2, backoff=backoff) for tries in (1, 2, 3)]
    assert [(item.disposition, item.delay_ms) for item in reports] == [
        (Disposition.RETRY, 100),
        (Disposition.RETRY, 300),
        (Disposition.DEAD, 0),
    ]
    failure = reports[2].outcome.failure
    assert failure is not None
    assert (reports[2].outcome.status, failure.kind, failure.message) == (Status.FAILED, "ValueError", "no")


def test_backoff_is_capped_and_jittered() -> None:
    backoff = Backoff(first_ms=1000, factor=2, max_ms=60_000, jitter=0.5)
    waits = [retry_delay_ms(backoff, tries, random.Random(seed)) for tries in (1, 10, 5000) for seed in range(50)]
    assert all(500 <= wait <= 1000 for wait in waits[:50])
    assert all(30_000 <= wait <= 60_000 for wait in waits[50:])
    assert len(set(waits)) > 50


@pytest.mark.parametrize(
    ("signal", "tries", "disposition", "status", "delay_ms"),
    [
        (Retry("later", run_in=1.5), 1, Disposition.RETRY, Status.FAILED, 1500),
        (Retry(run_in=timedelta(microseconds=1)), 1, Disposition.RETRY, Status.FAILED, 1),
        (Retry(), 1, Disposition.RETRY, Status.FAILED, 250),
        (Retry(run_in=1), 2, Disposition.DEAD, Status.FAILED, 0),
        (Snooze("busy", run_in=2), 1, Disposition.SNOOZE, Status.FAILED, 2000),
        (Snooze(run_in=0), 9, Disposition.SNOOZE, Status.FAILED, 0),
        (Discard("never"), 1, Disposition.DEAD, Status.DISCARDED, 0),
    ],
)
def test_job_can_raise_an_exception_to_be_retried_postponed_or_discarded(
    signal: Exception, tries: int, disposition: Disposition, status: Status, delay_ms: int
) -> None:
    backoff = Backoff(first_ms=250, jitter=0)
    finished = outcome_of(raising(signal), tries=tries, retries=1, backoff=backoff)
    assert (finished.disposition, finished.outcome.status, finished.delay_ms) == (disposition, status, delay_ms)
    assert finished.outcome.failure is not None
    assert finished.outcome.failure.message == str(signal)


@pytest.mark.parametrize("run_in", [-1, float("nan"), float("inf"), 1e300, True, "5", None, timedelta(days=9999)])
def test_job_that_requests_an_invalid_delay_becomes_a_failed_job(run_in: Any) -> None:
    finished = outcome_of(raising(Snooze(run_in=run_in)), retries=5)
    assert (finished.disposition, finished.outcome.status) == (Disposition.DEAD, Status.FAILED)
    assert finished.outcome.failure is not None
    assert "run_in=" in finished.outcome.failure.message


@pytest.mark.parametrize(("run_in", "ms"), [(0.0001, 1), (0.1, 100), (1.1, 1100), (2, 2000), (0, 0), (2.0005, 2001)])
def test_requested_delay_is_rounded_up_to_milliseconds(run_in: float, ms: int) -> None:
    assert delay_to_ms(run_in) == ms


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


@pytest.mark.parametrize(
    "error",
    [
        Unprintable(),
        ExceptionGroup("several", [ValueError("one"), Unprintable()]),
        ValueError("a lone surrogate \ud800"),
        ValueError("long " * 100_000),
        SystemExit(3),
        GeneratorExit(),
        asyncio.CancelledError(),
        StopAsyncIteration(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_executor_survives_unusual_exceptions(error: BaseException) -> None:
    async def scenario() -> None:
        async with Harness(task("bad", raising(error)), task("good", nothing), workers=1) as harness:
            finished = await harness.run("bad")
            assert (finished.disposition, finished.outcome.status) == (Disposition.DEAD, Status.FAILED)
            assert finished.outcome.failure is not None
            assert len(str(finished.outcome.failure).encode()) < 100_000
            assert (await harness.run("good")).disposition is Disposition.DONE

    asyncio.run(scenario())


def test_traceback_shows_only_task_frames_and_is_truncated_at_the_start() -> None:
    def deep(levels: int) -> None:
        if levels == 0:
            raise ValueError("down here " + "x" * 2 * TRACEBACK_MAX_BYTES + " the end")
        deep(levels - 1)

    async def call(params: dict[str, Any]) -> None:
        deep(20)

    failure = outcome_of(call).outcome.failure
    assert failure is not None
    assert len(failure.traceback.encode()) <= TRACEBACK_MAX_BYTES
    assert failure.traceback.rstrip().endswith("the end")
    failure = outcome_of(raising(ValueError("short"))).outcome.failure
    assert failure is not None
    assert failure.traceback.count("File ") == 1
    assert __file__ in failure.traceback


def test_job_with_unencodable_result_still_succeeds() -> None:
    async def call(params: dict[str, Any]) -> Any:
        return {"x": [1, object()]}

    finished = outcome_of(call, retries=5)
    assert (finished.disposition, finished.outcome.status) == (Disposition.DONE, Status.SUCCEEDED)
    assert finished.outcome.failure is not None
    assert finished.outcome.failure.kind == "ParamsInvalid"
    assert "result['x'][1]" in finished.outcome.failure.message


def test_job_with_oversized_result_still_succeeds() -> None:
    async def call(params: dict[str, Any]) -> str:
        return "x" * 1001

    finished = outcome_of(call, retries=5)
    assert (finished.disposition, finished.outcome.status) == (Disposition.DONE, Status.SUCCEEDED)
    assert finished.outcome.failure is not None
    assert "1000" in finished.outcome.failure.message


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x01", b"\x90"])
def test_job_with_undecodable_arguments_becomes_a_failed_job(data: bytes) -> None:
    async def scenario() -> None:
        async with Harness(task("echo", echo, retries=5)) as harness:
            finished = await harness.run("echo", data=data)
            assert (finished.disposition, finished.outcome.status) == (Disposition.DEAD, Status.FAILED)

    asyncio.run(scenario())


def test_job_of_a_removed_task_becomes_a_failed_job() -> None:
    async def scenario() -> None:
        async with Harness(workers=1) as harness:
            finished = await harness.run("gone")
            assert (finished.disposition, finished.outcome.status) == (Disposition.DEAD, Status.FAILED)
            assert finished.outcome.failure is not None
            assert finished.outcome.failure.kind == "TaskNotFound"
            harness.handlers["gone"] = task("gone", nothing)
            assert (await harness.run("gone")).disposition is Disposition.DONE

    asyncio.run(scenario())


def test_keyboard_interrupt_fails_the_job_and_is_raised_again() -> None:
    finished: list[RunReport] = []

    async def scenario() -> None:
        harness = Harness(task("it", raising(KeyboardInterrupt())))
        harness.submit("it")
        try:
            await asyncio.sleep(TIMEOUT_S)
        finally:
            finished.extend(harness.executor.reports.take_finished() or harness.finished_jobs.values())
            await harness.executor.close()

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(scenario())
    assert [item.outcome.status for item in finished] == [Status.FAILED]


# --- slots --------------------------------------------------------------------------------------------------------


class BlockingTask:
    """A task whose jobs block until the gate opens, and which records their peak concurrency."""

    def __init__(self) -> None:
        self.running_count = 0
        self.peak = 0
        self.gate = asyncio.Event()

    async def block(self, params: dict[str, Any]) -> None:
        self.running_count += 1
        self.peak = max(self.peak, self.running_count)
        await self.gate.wait()
        self.running_count -= 1


def test_concurrency_is_limited_to_the_worker_count() -> None:
    async def scenario() -> None:
        blocking = BlockingTask()
        async with Harness(task("stay", blocking.block), workers=3) as harness:
            jobs = [harness.submit("stay") for _ in range(4)]
            await until(lambda: blocking.running_count == 3)
            await run_ready_callbacks()
            assert (blocking.running_count, harness.started) == (3, jobs[:3])
            blocking.gate.set()
            for job in jobs:
                await harness.wait_finished(job)
            assert (blocking.peak, harness.started) == (3, jobs)

    asyncio.run(scenario())


def test_jobs_start_in_submission_order() -> None:
    async def scenario() -> None:
        async with Harness(task("it", nothing), workers=1) as harness:
            runs = [harness.make_run("it") for _ in range(100)]
            harness.executor.submit(runs)
            await harness.wait_finished(runs[-1].job)
            assert harness.started == harness.order == [run.job for run in runs]

    asyncio.run(scenario())


def test_executor_without_workers_has_no_capacity() -> None:
    async def scenario() -> None:
        async with Harness(task("it", nothing), workers=0) as harness:
            assert harness.executor.pools.capacities()[0][1] == 0

    asyncio.run(scenario())


def test_executor_notifies_the_node_once_per_batch_of_finished_jobs() -> None:
    async def scenario() -> None:
        woken: list[None] = []
        executor = Executor(
            {"": 2},
            {"it": task("it", nothing)},
            lambda: woken.append(None),
            node=None,
            rng=random.Random(),
            logger=logging.getLogger("zhero.test"),
        )
        harness = Harness()
        for round_ in (1, 2):
            executor.submit([harness.make_run("it") for _ in range(5)])
            await until(lambda: len(executor.reports.finished) == 5)
            assert len(woken) == round_
            assert (len(executor.reports.take_started()), len(executor.reports.take_finished())) == (0, 5)
        await executor.close()

    asyncio.run(scenario())


def test_job_start_is_reported_unless_the_job_has_already_succeeded() -> None:
    async def scenario() -> None:
        async def turn(params: dict[str, Any]) -> None:
            await asyncio.sleep(0)

        async def fail(params: dict[str, Any]) -> None:
            raise ValueError

        async def hang(params: dict[str, Any]) -> None:
            await asyncio.Event().wait()

        functions = {"it": nothing, "fail": fail, "turn": turn, "hang": hang}
        tasks = {name: task(name, function) for name, function in functions.items()}
        executor = Executor(
            {"": 3}, tasks, lambda: None, node=None, rng=random.Random(), logger=logging.getLogger("zhero.test")
        )
        harness = Harness()
        runs = [harness.make_run(name) for name in tasks]
        executor.submit(runs)
        await until(lambda: len(executor.reports.finished) == 3 and runs[3].job in executor.active)
        assert executor.reports.unreported_jobs() == {run.job for run in runs}
        assert executor.reports.take_started() == [runs[1].job, runs[3].job]
        executor.reports.take_finished()
        assert not executor.reports.unreported_jobs()
        await executor.close()

    asyncio.run(scenario())


def test_pool_with_prefetched_jobs_collects_its_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._runtime.executor.reports.REPORT_DELAY_S", 1000.0)
    monkeypatch.setattr("zhero._runtime.executor.slots.QUEUE_CHECK_S", 1000.0)
    monkeypatch.setattr("zhero._runtime.executor.prefetch.ROUND_TRIPS", 10**6)
    monkeypatch.setattr("zhero._runtime.executor.reports.CROWDED_COUNT", 0)
    ran: list[int] = []

    async def turn(params: dict[str, Any]) -> None:
        await asyncio.sleep(0)
        ran.append(1)

    async def scenario() -> None:
        async with Harness(task("it", turn), workers=1) as harness:
            for _ in range(20):
                await harness.wait_finished(harness.submit("it"))
            ((_, _, ahead),) = harness.executor.pools.capacities()
            runs = [harness.make_run("it") for _ in range(ahead)]
            harness.executor.submit(runs)
            await harness.wait_finished(runs[0].job)
            assert len(ran) - 20 >= ahead // 2 - 1 > 0  # The first report was held until the queue ran low.
            await harness.wait_finished(runs[-1].job)

    asyncio.run(scenario())


def test_executor_stops_prefetching_when_a_job_runs_for_a_long_time() -> None:
    async def scenario() -> None:
        blocking = BlockingTask()
        async with Harness(task("it", nothing), task("stay", blocking.block), workers=2) as harness:
            assert harness.executor.pools.capacities()[0][1] == 2
            runs = [harness.make_run("it") for _ in range(200)]
            harness.executor.submit(runs)
            await harness.wait_finished(runs[-1].job)
            assert harness.executor.pools.capacities()[0][1] > 10
            job = harness.submit("stay")
            await until(lambda: harness.executor.pools.capacities()[0][1] == 2)
            blocking.gate.set()
            await harness.wait_finished(job)

    asyncio.run(scenario())


def test_executor_yields_to_the_event_loop_between_jobs_that_never_await() -> None:
    async def scenario() -> None:
        iterations = 0
        burst_over = False

        def turn() -> None:
            nonlocal iterations
            iterations += 1
            if not burst_over:
                asyncio.get_running_loop().call_soon(turn)

        async def spin(params: dict[str, Any]) -> None:
            sum(range(20_000))

        async with Harness(task("spin", spin), workers=1) as harness:
            runs = [harness.make_run("spin") for _ in range(100)]
            turn()
            harness.executor.submit(runs)
            await harness.wait_finished(runs[-1].job)
            burst_over = True
        assert iterations > 10

    asyncio.run(scenario())


# --- context ------------------------------------------------------------------------------------------------------

COLOUR: ContextVar[str] = ContextVar("colour", default="none")


def test_context_variables_do_not_outlive_their_job() -> None:
    async def scenario() -> None:
        async def paint(params: dict[str, Any]) -> list[str]:
            seen = [COLOUR.get()]
            COLOUR.set(params["colour"])
            await asyncio.sleep(0)
            return [*seen, COLOUR.get()]

        COLOUR.set("the opener's")
        async with Harness(task("paint", paint), workers=1) as harness:
            for colour in ("red", "blue"):
                finished = await harness.run("paint", colour=colour)
                assert decode(finished.outcome.result) == ["the opener's", colour]
            assert COLOUR.get() == "the opener's"

    asyncio.run(scenario())


def test_concurrent_jobs_have_separate_context_variables() -> None:
    async def scenario() -> None:
        async def paint(params: dict[str, Any]) -> bool:
            COLOUR.set(params["colour"])
            for _ in range(5):
                await asyncio.sleep(0)
                if COLOUR.get() != params["colour"]:
                    return False
            return True

        async with Harness(task("paint", paint), workers=4) as harness:
            jobs = [harness.submit("paint", colour=str(number)) for number in range(8)]
            assert all([decode((await harness.wait_finished(job)).outcome.result) for job in jobs])

    asyncio.run(scenario())


def test_current_job_is_available_in_subtasks_but_not_outside_jobs() -> None:
    async def scenario() -> None:
        async def name_of_current() -> str:
            return current().job_id

        async def call(params: dict[str, Any]) -> None:
            context = current()
            assert (context.task, context.attempt, context.tries, context.node) == ("it", 3, 3, "the node")
            assert (context.token, context.enqueued_at_ms, context.number) == ((7, 3), 5, 0)
            assert await asyncio.create_task(name_of_current()) == context.job_id == format_job_id(JobId(1))

        async with Harness(task("it", call)) as harness:
            assert (await harness.run("it", tries=3)).disposition is Disposition.DONE

    asyncio.run(scenario())
    assert current_or_none() is None
    with pytest.raises(NotRunning, match="outside a job"):
        current()


def test_executor_has_no_current_job_while_the_job_is_suspended() -> None:
    async def scenario() -> None:
        seen: list[str | None] = []
        gate = asyncio.Event()

        async def call(params: dict[str, Any]) -> None:
            seen.append(harness.executor.describe_current_job())
            await gate.wait()
            seen.append(harness.executor.describe_current_job())

        async with Harness(task("it", call)) as harness:
            job = harness.submit("it")
            await until(lambda: len(seen) == 1)
            assert harness.executor.describe_current_job() is None
            gate.set()
            await harness.wait_finished(job)
            assert seen == [f"job {format_job_id(job)} (it)"] * 2

    asyncio.run(scenario())


# --- timeouts and cancellation ----------------------------------------------------------------------------------------


async def sleep_long(params: dict[str, Any]) -> None:
    await asyncio.sleep(1000)


def test_job_is_cancelled_at_its_timeout() -> None:
    async def scenario() -> None:
        handler = task("long", sleep_long, timeout_ms=30, retries=1, backoff=Backoff(first_ms=100, jitter=0))
        async with Harness(handler, workers=1) as harness:
            started = asyncio.get_running_loop().time()
            finished = await harness.run("long")
            assert asyncio.get_running_loop().time() - started >= 0.03
            assert (finished.disposition, finished.delay_ms) == (Disposition.RETRY, 100)
            finished = await harness.run("long", tries=2)
            assert (finished.disposition, finished.outcome.status) == (Disposition.DEAD, Status.TIMED_OUT)
            assert finished.outcome.failure is not None
            assert "0.03 s" in finished.outcome.failure.message
            assert "sleep_long" in finished.outcome.failure.traceback

    asyncio.run(scenario())


def test_short_timeout_fires_while_a_longer_one_is_pending() -> None:
    async def scenario() -> None:
        handlers = [task("slow", sleep_long, timeout_ms=60_000), task("quick", sleep_long, timeout_ms=20)]
        async with Harness(*handlers) as harness:
            harness.submit("slow")
            assert (await harness.run("quick")).outcome.status is Status.TIMED_OUT
            assert (await harness.run("quick")).outcome.status is Status.TIMED_OUT

    asyncio.run(scenario())


def test_job_that_swallows_cancellation_is_cancelled_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopping, "CANCEL_RETRY_S", 0.01)

    async def scenario() -> None:
        async def stubborn(params: dict[str, Any]) -> str:
            for _ in range(3):
                try:
                    await asyncio.sleep(1000)
                except asyncio.CancelledError:
                    pass
            return "at last"

        handlers = [task("stubborn", stubborn), task("limited", stubborn, timeout_ms=10), task("next", echo)]
        async with Harness(*handlers, workers=1) as harness:
            assert (await harness.run("limited")).outcome.status is Status.SUCCEEDED, "a late result counts"
            job = harness.submit("stubborn")
            await until(lambda: job in harness.started)
            assert harness.executor.cancel(job)
            finished = await harness.wait_finished(job)
            assert finished.disposition is Disposition.DONE, "a cancelled job that returns has succeeded"
            assert decode(finished.outcome.result) == "at last"
            assert (await harness.run("next")).disposition is Disposition.DONE

    asyncio.run(scenario())


def test_cancelled_running_job_is_not_retried() -> None:
    async def scenario() -> None:
        async def cleans_up_badly(params: dict[str, Any]) -> None:
            try:
                await asyncio.sleep(1000)
            finally:
                raise ValueError("while cleaning up")

        handlers = [task("long", sleep_long, retries=5), task("bad", cleans_up_badly, retries=5), task("it", nothing)]
        async with Harness(*handlers, workers=1) as harness:
            for name, failure_kind in (("long", None), ("bad", "ValueError")):
                job = harness.submit(name)
                await until(lambda job=job: job in harness.started)  # type: ignore[misc]
                assert harness.executor.cancel(job)
                finished = await harness.wait_finished(job)
                assert (finished.disposition, finished.outcome.status) == (Disposition.CANCELLED, Status.CANCELLED)
                failure = finished.outcome.failure
                assert (failure and failure.kind) == failure_kind
            assert (await harness.run("it")).disposition is Disposition.DONE

    asyncio.run(scenario())


def test_cancelled_queued_job_never_starts() -> None:
    async def scenario() -> None:
        blocking = BlockingTask()
        async with Harness(task("stay", blocking.block), workers=1) as harness:
            first, second, third = (harness.submit("stay") for _ in range(3))
            await until(lambda: first in harness.started)
            assert harness.executor.cancel(second)
            assert (await harness.wait_finished(second)).disposition is Disposition.CANCELLED
            blocking.gate.set()
            await harness.wait_finished(third)
            assert harness.started == [first, third]
            assert harness.executor.cancel(first), "cancelling a finished job must succeed"
            assert harness.finished_jobs[first].disposition is Disposition.DONE

    asyncio.run(scenario())


@pytest.mark.parametrize("suspends", [True, False])
def test_job_that_cancels_its_own_asyncio_task_does_not_affect_other_jobs(suspends: bool) -> None:
    async def scenario() -> None:
        async def call(params: dict[str, Any]) -> None:
            worker = asyncio.current_task()
            assert worker is not None
            worker.cancel()
            if suspends:
                await asyncio.sleep(0)

        async def suspend(params: dict[str, Any]) -> None:
            await asyncio.sleep(0)

        async with Harness(task("self", call), task("next", suspend), workers=1) as harness:
            runs = [harness.make_run(name) for name in ("self", "next", "self", "next")]
            harness.executor.submit(runs)
            finished_jobs = [await harness.wait_finished(run.job) for run in runs]
            own_status = Status.FAILED if suspends else Status.SUCCEEDED
            assert [item.outcome.status for item in finished_jobs] == [own_status, Status.SUCCEEDED] * 2

    asyncio.run(scenario())


@pytest.mark.parametrize("has_been_given_a_job", [False, True])
def test_cancelling_an_idle_worker_loses_no_job(has_been_given_a_job: bool) -> None:
    async def scenario() -> None:
        async with Harness(task("it", nothing), workers=1) as harness:
            await harness.run("it")
            await run_ready_callbacks()
            job = harness.submit("it") if has_been_given_a_job else None
            for worker in asyncio.all_tasks():
                if worker.get_name() == "zhero-worker":
                    worker.cancel()
            job = job or harness.submit("it")
            assert (await harness.wait_finished(job)).disposition is Disposition.DONE
            assert (await harness.run("it")).disposition is Disposition.DONE

    asyncio.run(scenario())


def test_cancelling_a_worker_before_it_starts_loses_no_job() -> None:
    async def scenario() -> None:
        async with Harness(task("it", nothing), workers=1) as harness:
            job = harness.submit("it")
            (worker,) = (worker for worker in asyncio.all_tasks() if worker.get_name() == "zhero-worker")
            worker.cancel()
            assert (await harness.wait_finished(job)).disposition is Disposition.DONE
            assert harness.slot_count() == 1

    asyncio.run(scenario())


def test_asyncio_timeouts_and_task_groups_work_in_jobs() -> None:
    async def scenario() -> None:
        async def call(params: dict[str, Any]) -> list[str]:
            seen: list[str] = []
            try:
                async with asyncio.timeout(0.001):
                    await asyncio.sleep(1000)
            except TimeoutError:
                seen.append("timeout")
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(asyncio.sleep(1000))
                    group.create_task(raising(ValueError("in group"))({}))
            except* ValueError:
                seen.append("group")
            child = asyncio.create_task(asyncio.sleep(1000))
            child.cancel()
            try:
                await child
            except asyncio.CancelledError:
                seen.append("child")
            return seen

        async with Harness(task("it", call), workers=1) as harness:
            for _ in range(3):
                assert decode((await harness.run("it")).outcome.result) == ["timeout", "group", "child"]

    asyncio.run(scenario())


# --- waiting for other jobs ---------------------------------------------------------------------------------------


def test_job_can_wait_for_another_job_even_with_only_one_slot() -> None:
    async def scenario() -> None:
        async def parent(params: dict[str, Any]) -> Any:
            child = harness.submit("echo", x=1)
            async with harness.executor.waits.waiting():
                assert harness.executor.pools.capacities()[0][1] == 2
                return decode((await harness.wait_finished(child)).outcome.result)

        async with Harness(task("parent", parent), task("echo", echo), workers=1) as harness:
            assert decode((await harness.run("parent")).outcome.result) == {"x": 1}
            assert harness.executor.pools.capacities()[0][1] == 1

    asyncio.run(scenario())


def test_job_can_wait_for_several_jobs_at_once() -> None:
    async def scenario() -> None:
        async def result_of(job: JobId) -> Any:
            async with harness.executor.waits.waiting():
                return decode((await harness.wait_finished(job)).outcome.result)

        async def parent(params: dict[str, Any]) -> Any:
            if not params["depth"]:
                return 1
            children = [harness.submit("parent", depth=params["depth"] - 1) for _ in range(3)]
            return sum(await asyncio.gather(*(result_of(child) for child in children)))

        async with Harness(task("parent", parent), workers=1) as harness:
            assert decode((await harness.run("parent", depth=3)).outcome.result) == 27
            assert harness.slot_count() == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("wait_count", [2, 3])
def test_job_needs_only_one_slot_if_several_of_its_waits_end_while_all_workers_are_busy(wait_count: int) -> None:
    async def scenario() -> None:
        blocking = BlockingTask()
        gates = [asyncio.Event() for _ in range(wait_count)]
        resumed: list[int] = []

        async def wait(number: int) -> None:
            if number:  # Each later wait begins after the previous one has ended.
                await gates[number].wait()
            async with harness.executor.waits.waiting():
                await gates[number].wait()
            resumed.append(number)

        async def parent(params: dict[str, Any]) -> None:
            await asyncio.gather(*(wait(number) for number in range(wait_count)))

        async with Harness(task("parent", parent), task("stay", blocking.block), workers=1) as harness:
            job = harness.submit("parent")
            harness.submit("stay")
            await until(lambda: blocking.running_count == 1)
            for gate in gates:
                gate.set()
                await run_ready_callbacks()
            assert resumed == []
            blocking.gate.set()
            assert (await harness.wait_finished(job)).disposition is Disposition.DONE
            assert sorted(resumed) == list(range(wait_count))
            assert harness.slot_count() == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_jobs_finish_and_no_slot_is_lost_however_their_waits_overlap(workers: int) -> None:
    rng = random.Random(workers)

    async def scenario() -> None:
        async def yield_to_the_loop() -> None:
            for _ in range(rng.randrange(8)):
                await asyncio.sleep(0)

        async def wait_twice() -> None:
            for _ in range(2):
                await yield_to_the_loop()
                async with harness.executor.waits.waiting():
                    await yield_to_the_loop()

        async def call(params: dict[str, Any]) -> None:
            await asyncio.gather(*(wait_twice() for _ in range(params["branches"])))

        async with Harness(task("it", call), workers=workers) as harness:
            for job in [harness.submit("it", branches=rng.randrange(1, 5)) for _ in range(200)]:
                assert (await harness.wait_finished(job)).disposition is Disposition.DONE
            await run_ready_callbacks()
            assert (harness.slot_count(), harness.executor.pools.by_name[""].free) == (workers, workers)

    asyncio.run(scenario())


def test_job_that_has_finished_waiting_continues_before_new_jobs_start() -> None:
    async def scenario() -> None:
        blocking = BlockingTask()
        wait_over = asyncio.Event()
        trace: list[str] = []

        async def parent(params: dict[str, Any]) -> None:
            async with harness.executor.waits.waiting():
                await wait_over.wait()
                trace.append("wants to come back")
            trace.append("is back")

        async def other(params: dict[str, Any]) -> None:
            trace.append("other")

        handlers = [task("parent", parent), task("stay", blocking.block), task("other", other)]
        async with Harness(*handlers, workers=1) as harness:
            harness.submit("parent")
            harness.submit("stay")
            await until(lambda: blocking.running_count == 1)
            others = [harness.submit("other") for _ in range(3)]
            wait_over.set()
            await until(lambda: len(trace) == 1)
            blocking.gate.set()
            await harness.wait_finished(others[-1])
            assert trace == ["wants to come back", "is back", "other", "other", "other"]

    asyncio.run(scenario())


def test_concurrency_limit_holds_while_jobs_wait_and_resume() -> None:
    rng = random.Random(5)
    working = peak = 0

    async def scenario() -> None:
        async def work() -> None:
            nonlocal working, peak
            working += 1
            peak = max(peak, working)
            await asyncio.sleep(rng.random() / 1000)
            working -= 1

        async def call(params: dict[str, Any]) -> None:
            await work()
            for _ in range(params["waits"]):
                async with harness.executor.waits.waiting():
                    await asyncio.sleep(rng.random() / 1000)
                await work()

        async with Harness(task("it", call), workers=3) as harness:
            jobs = [harness.submit("it", waits=rng.randrange(4)) for _ in range(200)]
            for job in jobs:
                assert (await harness.wait_finished(job)).disposition is Disposition.DONE
            assert harness.started == jobs
            assert harness.slot_count() == 3

    asyncio.run(scenario())
    assert peak == 3


@pytest.mark.parametrize("phase", ["while it waits", "while it resumes"])
def test_job_whose_wait_times_out_continues_only_when_a_worker_is_free(phase: str) -> None:
    async def scenario() -> None:
        blocking = BlockingTask()
        gave_up = asyncio.Event()
        wait_over = asyncio.Event()
        limit = asyncio.timeout(None)

        async def parent(params: dict[str, Any]) -> str:
            try:
                async with limit, harness.executor.waits.waiting():
                    await wait_over.wait()
            except TimeoutError:
                gave_up.set()
            return "gave up" if gave_up.is_set() and blocking.running_count == 0 else "went on beside the other"

        async with Harness(task("parent", parent), task("stay", blocking.block), workers=1) as harness:
            job = harness.submit("parent")
            harness.submit("stay")
            await until(lambda: blocking.running_count == 1)
            if phase == "while it resumes":
                wait_over.set()
                await run_ready_callbacks()
            limit.reschedule(asyncio.get_running_loop().time())
            await run_ready_callbacks()
            assert not gave_up.is_set(), "the job must wait for a slot"
            blocking.gate.set()
            assert decode((await harness.wait_finished(job)).outcome.result) == "gave up"

    asyncio.run(scenario())


@pytest.mark.parametrize("phase", ["while it waits", "while it resumes"])
@pytest.mark.parametrize("stop_method", ["cancel", "timeout"])
def test_suspended_job_can_be_stopped_while_all_workers_are_busy(stop_method: str, phase: str) -> None:
    async def scenario() -> None:
        blocking = BlockingTask()
        wait_over = asyncio.Event()

        async def parent(params: dict[str, Any]) -> None:
            async with harness.executor.waits.waiting():
                await wait_over.wait()

        limit_ms = 50 if stop_method == "timeout" else None
        handlers = [task("parent", parent, timeout_ms=limit_ms), task("stay", blocking.block)]
        async with Harness(*handlers, workers=1) as harness:
            job = harness.submit("parent")
            harness.submit("stay")
            await until(lambda: blocking.running_count == 1)
            if phase == "while it resumes":
                wait_over.set()
                await run_ready_callbacks()
            if stop_method == "cancel":
                harness.executor.cancel(job)
            finished = await harness.wait_finished(job)
            assert finished.outcome.status is (Status.CANCELLED if stop_method == "cancel" else Status.TIMED_OUT)
            assert (blocking.running_count, harness.executor.pools.capacities()[0][1]) == (1, 1)
            blocking.gate.set()
            await until(lambda: len(harness.finished_jobs) == 2)

    asyncio.run(scenario())


def test_subtask_that_outlives_its_job_takes_no_slot() -> None:
    async def scenario() -> None:
        leftover_tasks: list[asyncio.Task[None]] = []
        gate = asyncio.Event()
        blocking = BlockingTask()

        async def part() -> None:
            async with harness.executor.waits.waiting():
                await gate.wait()

        async def call(params: dict[str, Any]) -> None:
            leftover_tasks.append(asyncio.create_task(part()))
            await asyncio.sleep(0)

        async with Harness(task("leaves", call), task("stay", blocking.block), workers=1) as harness:
            assert (await harness.run("leaves")).disposition is Disposition.DONE
            jobs = [harness.submit("stay") for _ in range(2)]
            await until(lambda: blocking.running_count == 1)
            gate.set()
            await leftover_tasks[0]
            blocking.gate.set()
            for job in jobs:
                assert (await harness.wait_finished(job)).disposition is Disposition.DONE
            assert (blocking.peak, harness.executor.pools.capacities()[0][1]) == (1, 1)

    asyncio.run(scenario())


def test_executor_capacity_is_unchanged_when_code_outside_a_job_waits() -> None:
    async def scenario() -> None:
        async with Harness() as harness, harness.executor.waits.waiting():
            assert harness.executor.pools.capacities()[0][1] == 2

    asyncio.run(scenario())


# --- shutdown ---------------------------------------------------------------------------------------------------------


def test_clearing_the_queue_drops_queued_jobs_but_not_running_jobs() -> None:
    started: list[str] = []

    async def work() -> None:
        has_left = asyncio.Event()

        async def call(params: dict[str, Any]) -> None:
            started.append(params["who"])
            await has_left.wait()

        async with Harness(task("it", call), workers=1) as harness:
            first = harness.submit("it", who="first")
            harness.submit("it", who="second")
            await until(lambda: bool(started))
            harness.executor.pools.clear()
            has_left.set()
            await harness.wait_finished(first)
            await run_ready_callbacks()

    asyncio.run(work())
    assert started == ["first"]


def test_closing_the_executor_cancels_running_jobs_and_starts_no_others() -> None:
    async def scenario() -> None:
        cleaned: list[str] = []

        async def call(params: dict[str, Any]) -> None:
            try:
                await asyncio.sleep(1000)
            finally:
                await asyncio.sleep(0)
                cleaned.append("up")

        async with Harness(task("it", call), workers=2) as harness:
            for _ in range(5):
                harness.submit("it")
            await until(lambda: len(harness.started) == 2)
        assert (cleaned, len(harness.started)) == (["up", "up"], 2)
        assert not harness.finished_jobs
        assert not harness.executor.reports.take_finished()

    asyncio.run(scenario())


@pytest.mark.parametrize("ignores", [asyncio.CancelledError, BaseException])
def test_closing_the_executor_abandons_a_job_that_ignores_cancellation(
    ignores: type[BaseException], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stopping, "CANCEL_RETRY_S", 0.01)

    async def scenario() -> None:
        async def stubborn(params: dict[str, Any]) -> None:
            for _ in range(5):  # it must stop eventually, or the garbage collector warns
                try:
                    await asyncio.sleep(1000)
                except ignores:
                    pass

        async with Harness(task("stubborn", stubborn)) as harness:
            job = harness.submit("stubborn")
            await until(lambda: job in harness.started)

    asyncio.run(scenario())
    assert any("stubborn" in record.getMessage() for record in caplog.records)


def test_unclosed_executor_does_not_block_loop_shutdown() -> None:
    async def scenario() -> None:
        harness = Harness(task("it", sleep_long), workers=2)
        job = harness.submit("it")
        await until(lambda: job in harness.started)

    asyncio.run(scenario())


def test_creating_executors_repeatedly_leaks_no_threads_or_descriptors() -> None:
    async def scenario() -> None:
        function = Handler("thread", "thread", lambda params: None, 1000, 0, Backoff(), None)
        async with Harness(task("it", nothing), function) as harness:
            assert (await harness.run("it")).disposition is Disposition.DONE
            assert (await harness.run("thread")).disposition is Disposition.DONE

    asyncio.run(scenario())
    descriptors, threads = len(os.listdir("/dev/fd")), threading.active_count()
    for _ in range(200):
        asyncio.run(scenario())
    # A thread that is still ending can be part of either count.
    until_sync(lambda: threading.active_count() <= threads, "a thread has leaked")
    until_sync(lambda: len(os.listdir("/dev/fd")) <= descriptors, "a descriptor has leaked")
