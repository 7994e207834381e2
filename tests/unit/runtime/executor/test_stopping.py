"""Threads that are still running after their job's timeout."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from tests.support.thread_executor import TIMEOUT_S, Harness, task
from tests.support.waiting import until
from zhero._model.schema.values import Disposition, Status
from zhero._runtime.executor import stopping
from zhero._runtime.executor.context import current
from zhero._runtime.executor.threads import JobThreadPool
from zhero._system.errors import Discard, Skip


def quick(params: dict[str, Any]) -> None:
    pass


@pytest.mark.parametrize(
    ("error", "retries", "disposition", "status"),
    [
        (None, 0, Disposition.DONE, Status.SUCCEEDED),
        (None, 1, Disposition.DONE, Status.SUCCEEDED),
        (ValueError(), 0, Disposition.DEAD, Status.TIMED_OUT),
        (ValueError(), 1, Disposition.RETRY, Status.TIMED_OUT),
        (Discard(), 1, Disposition.DEAD, Status.DISCARDED),
        (Skip(), 1, Disposition.DONE, Status.SKIPPED),
    ],
)
def test_thread_decides_the_outcome_after_its_timeout(
    error: BaseException | None, retries: int, disposition: Disposition, status: Status
) -> None:
    gate = threading.Event()

    def hang(params: dict[str, Any]) -> None:
        assert gate.wait(TIMEOUT_S)
        if error is not None:
            raise error

    async def scenario() -> None:
        async with Harness(task(hang, timeout_ms=20, retries=retries), task(quick), workers=1) as harness:
            job = harness.submit(hang)
            await harness.run(quick)  # The only slot becomes free at the timeout.
            assert job not in harness.finished_jobs
            assert harness.executor.pools.capacities()[0][1] == 2
            gate.set()
            report = await harness.wait_finished(job)
            assert (report.disposition, report.outcome.status) == (disposition, status)
            assert harness.executor.pools.capacities()[0][1] == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("retries", [0, 1])
def test_number_of_abandoned_threads_is_bounded(
    retries: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stopping, "ABANDONED_MAX_COUNT", 3)
    gate = threading.Event()
    contexts: list[Any] = []

    def hang(params: dict[str, Any]) -> None:
        contexts.append(current())
        current().set_timeout(0.02)  # The task's own timeout could pass before a thread has begun the function.
        assert gate.wait(TIMEOUT_S)

    async def scenario() -> None:
        async with Harness(task(hang, retries=retries), task(quick), workers=2) as harness:
            jobs = [harness.submit(hang) for _ in range(10)]
            await until(lambda: len(contexts) >= 5 and all(context.cancelled for context in contexts))
            assert len(harness.started) == 5
            assert caplog.text.count("3 threads are still running after their timeouts") == 1
            gate.set()
            await until(lambda: harness.finished_jobs.keys() == set(jobs))
            assert (await harness.run(quick)).disposition is Disposition.DONE

    try:
        asyncio.run(scenario())
    finally:
        gate.set()


def test_thread_that_begins_after_its_timeout_counts_towards_the_bound(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stopping, "ABANDONED_MAX_COUNT", 3)
    gate = threading.Event()
    serve = JobThreadPool._serve
    monkeypatch.setattr(JobThreadPool, "_serve", lambda *arguments: gate.wait(TIMEOUT_S) and serve(*arguments))

    async def scenario() -> None:
        async with Harness(task(quick, timeout_ms=20, retries=1), workers=1) as harness:
            jobs = [harness.submit(quick) for _ in range(10)]
            await until(lambda: "3 threads are still running" in caplog.text or len(harness.started) > 4)
            assert len(harness.started) == 4
            gate.set()
            await until(lambda: harness.finished_jobs.keys() == set(jobs))

    try:
        asyncio.run(scenario())
    finally:
        gate.set()
